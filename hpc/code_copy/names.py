"""The names by which a configuration, a command or a text refers to the user's code.

A name is a module with a colon after it, the path of a file, or ``PYTHONPATH=FOLDERS``. It need not exist.
``>FILE`` says that a shell writes a file of that name, whose copy must therefore not be used.
``>FILE<PATH`` excepts the file of the same name from which it is made.
"""

import re
from collections.abc import Iterator, Sequence
from dataclasses import is_dataclass
from typing import Any, Final

SEARCH_PATH: Final = "PYTHONPATH="
GENERATED: Final = ">"
MADE_FROM: Final = "<"
YAML_SUFFIXES: Final = (".yaml", ".yml")
SETTINGS_SUFFIXES: Final = (*YAML_SUFFIXES, ".json", ".jsonnet", ".toml", ".ini", ".cfg", ".conf", ".gin", ".args")
_FILE_SUFFIXES: Final = (".py", ".sh", ".bash", ".R", ".jl", *SETTINGS_SUFFIXES)
_IMPORT_PATH: Final = re.compile(r"([A-Za-z_][\w.]*:)[A-Za-z_][\w.]*")
_CLASS_PATH: Final = re.compile(r"((?:[A-Za-z_]\w*\.)+)[A-Z]\w*")
_SETTINGS_OPTION: Final = re.compile(r"(config|cfg|conf|settings|params|flagfile)([-_]?(file|path))?$")
_OUTPUT_OPTION: Final = re.compile(r"(?<![a-z])(o|out|output|outfile|save|dump|log|results?|report)(?![a-z])")
_SHELL_TARGET: Final = re.compile(
    r"> *([^\s;|&)]+)|\b(?:cp|mv|ln|tee|(?:sed|yq|perl)(?= [^\n]*-\w*i))(?: [^\n;|&>]*)? ([^\s;|&)>]+)"
)
_DATA_OPTION: Final = re.compile(r"data|train|val|test|input|label|annot|vocab|metrics")


def names_in_values(values: Any) -> tuple[str, ...]:
    """Return the modules and Python files anywhere in a configuration, and the settings files of custom sections."""
    return tuple(sorted(set(_walk_values(values, "", is_option=False))))


def _walk_values(value: Any, key: str, *, is_option: bool) -> Iterator[str]:
    if isinstance(value, str):
        if is_option or ":" in value or value.endswith(".py"):
            yield from _names_in_word(value, key)
    elif isinstance(value, list | tuple):
        for item in value:
            yield from _walk_values(item, key, is_option=is_option)
    elif isinstance(value, dict) or is_dataclass(value):
        for name, item in (value if isinstance(value, dict) else vars(value)).items():
            if item and not isinstance(item, int | float):
                yield from _walk_values(item, f"{key}.{name}", is_option=is_option or name == "options")


def names_in_words(words: Sequence[str]) -> Iterator[str]:
    """Yield the names in a command's words, also in ``--config=FILE`` and in the code after ``-c``."""
    for before, word in zip(["", *words], words, strict=False):
        if word.startswith(SEARCH_PATH):
            yield word
        elif before in {"-m", "--module"}:
            yield f"{word}.__main__:"
        elif before in {"import", "from"}:
            yield f"{word}:"
        elif re.fullmatch(r"-[a-z]*c", before) and " " in word:
            yield from names_in_text(word)
        elif "=" in word:
            option, _, value = word.partition("=")
            yield from _names_in_word(value, option)
        else:
            yield from _names_in_word(word, before if before.startswith(("-", ">")) or before.endswith(":") else "")


def names_in_text(text: str) -> Iterator[str]:
    """Yield the names in a shell script or a settings file."""
    without_comments = re.sub(r"(?m)(^|\s)#.*", "", text)
    yield from _shell_targets(without_comments)
    yield from names_in_words(re.findall(r""">|[^\s"'`;|&<>()\[\],\\]+""", without_comments))


def _shell_targets(text: str) -> Iterator[str]:
    """Yield the files that a shell script redirects into, copies onto or edits in place."""
    unquoted = re.sub(r"""(["'])(.*?)\1""", lambda match: re.sub(r"[;|&>]", "_", match[2]), text.replace("\\\n", " "))
    variables = dict(re.findall(r"\b(\w+)=([^\s;]+)", unquoted))
    for match in _SHELL_TARGET.finditer(unquoted):
        target: str = match[1] or match[2]
        target = variables.get(target.strip("${}"), target)
        name = target.rpartition("/")[2]
        before = unquoted[: match.start(1 if match[1] else 2)].rstrip("> ").rpartition(" ")[2]
        source = variables.get(before.strip("${}"), before)
        is_saved_elsewhere = source != target and source.rpartition("/")[2] == name  # cp a.yaml $OUT/a.yaml
        yield GENERATED + name + (MADE_FROM + source if is_saved_elsewhere else "")


def _names_in_word(word: str, option: str) -> Iterator[str]:
    """Yield what a word names, unless its option shows that it is an output or data."""
    if word.startswith("@"):  # argparse reads further arguments from it
        yield word[1:]
    elif ".py:" in word:
        yield word.rpartition(":")[0]
    elif match := _IMPORT_PATH.fullmatch(word):
        yield match[1]
    elif option == ">" or _OUTPUT_OPTION.search(option):
        return
    elif _SETTINGS_OPTION.search(option) and word.endswith((".json", ".txt", ".xml")):
        yield word
    elif word.endswith(_FILE_SUFFIXES):
        if not (word.endswith(".json") and _DATA_OPTION.search(option)):
            yield word
    elif match := _CLASS_PATH.fullmatch(word):
        yield f"{match[1][:-1]}:"
