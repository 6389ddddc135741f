"""Checksums of the modules that define custom functions, computed without importing them."""

import codecs
import io
import sys
import tokenize
import zlib
from collections.abc import Iterable, Iterator
from importlib.machinery import PathFinder
from pathlib import Path
from typing import Final

from structlearn.hpc.code_copy.overlay.files import is_installed
from structlearn.hpc.config.run_config import Config

_IGNORED_TOKENS: Final = frozenset({tokenize.COMMENT, tokenize.NL})
"""Tokens that do not affect a program: comments, and line breaks within or between statements."""


def custom_source_checksums(configs: Iterable[Config]) -> dict[str, str]:
    """Return a checksum, ignoring comments, of each custom module that the configurations name.

    Installed packages and modules that cannot be found are skipped.
    """
    named = {path.partition(":")[0]: None for config in configs for path in _import_paths(config)}
    files = {module: find_source_file(module) for module in named}
    return {module: source_checksum(path) for module, path in files.items() if path is not None}


def _import_paths(config: Config) -> list[str]:
    others = [
        *config.data.user_functions.values(),
        *(str(getattr(each, "teacher", "")) for each in config.regularizers),
    ]
    return [each.name for each in config.custom_sections.values()] + [each for each in others if ":" in each]


def find_source_file(module: str, *, installed: bool = False) -> Path | None:
    """Return the source file of a module as it would be imported, also from the current folder.

    Without `installed`, that of an installed package is not returned.
    """
    places: list[str] | None = [*sys.path, str(Path.cwd())]
    origin = None
    for word in module.split("."):  # not by the dotted name: a folder without __init__.py would need its parent loaded
        spec = PathFinder.find_spec(word, places) if places is not None else None
        if spec is None:
            return None
        places, origin = spec.submodule_search_locations, spec.origin
    if origin is None or not origin.endswith(".py") or (not installed and is_installed(origin)):
        return None
    return Path(origin)


def source_checksum(path: Path) -> str:
    """Return a checksum of a file; that of a Python file ignores its comments."""
    content = path.read_bytes()
    if path.suffix != ".py":
        return f"{zlib.crc32(content):08x}"
    try:
        tokens = list(tokenize.tokenize(io.BytesIO(content).readline))
    except tokenize.TokenError, SyntaxError:  # the import will report it
        return f"{zlib.crc32(content):08x}"
    encoding = tokens[0].string
    lines = [line.decode(encoding) for line in io.BytesIO(content.removeprefix(codecs.BOM_UTF8))]
    text = "".join(_token_texts(tokens, lines))
    return f"{zlib.crc32(text.encode()):08x}"


def _token_texts(tokens: Iterable[tokenize.TokenInfo], lines: list[str]) -> Iterator[str]:
    """Yield the text of the tokens that count, and each f-string or t-string whole.

    Its parts would lack spaces and doubled braces. Both can change the string, and stored checksums include them.
    """
    open_strings = []
    for token in tokens:
        if token.type in {tokenize.FSTRING_START, tokenize.TSTRING_START}:
            open_strings.append(token.start)
        elif token.type in {tokenize.FSTRING_END, tokenize.TSTRING_END}:
            (first_row, first_column), (last_row, last_column) = open_strings.pop(), token.end
            if not open_strings:
                text = "".join(lines[first_row - 1 : last_row - 1]) + lines[last_row - 1][:last_column]
                yield text[first_column:]
        elif not open_strings and token.type not in _IGNORED_TOKENS:
            yield token.string
