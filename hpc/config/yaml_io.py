"""Read YAML with line numbers in error messages, and write it with a stable key order."""

import json
import re
from pathlib import Path
from typing import Any, Final

import yaml

from structlearn.hpc.config.yaml_limits import MAX_BYTES, TOO_DEEP, YamlStructureError, verify_structure
from structlearn.hpc.runtime.errors import ConfigError


class UnquotedWord(str):
    """Unquoted text whose meaning depends on the type of its key: 042, yes, None, 1:30, 0,5.

    YAML 1.1, which PyYAML implements, would read these as 34, true, a string, 90 and a string, whatever the key.
    """

    __slots__ = ()


# PyYAML's classes in C, where it was built with them: a sweep of a thousand runs reads and writes as many files.
_FastLoader: Any = getattr(yaml, "CSafeLoader", yaml.SafeLoader)
_FastDumper: Any = getattr(yaml, "CSafeDumper", yaml.SafeDumper)


class _Loader(_FastLoader):  # type: ignore[misc]
    """YAML's safe loader, except that ``1e-3`` is a number, a date is a string, and ambiguous words are marked."""


class _Dumper(_FastDumper):  # type: ignore[misc]
    """YAML's safe dumper, which escapes text with unusual line breaks: PyYAML writes it, but cannot read it back."""


_WORD: Final = "!word"
_WORDS: Final = re.compile(
    r"""^(?:[-+]?0[0-9_]+
    |yes|Yes|YES|no|No|NO|on|On|ON|off|Off|OFF|None
    |[-+]?[0-9][0-9_]*(?::[0-5]?[0-9])+(?:\.[0-9_]*)?
    |[-+]?[0-9.]+,[0-9]+(?:[eE][-+]?[0-9]+)?)$""",
    re.VERBOSE,
)
_Loader.yaml_implicit_resolvers = {
    first: [(_WORD, _WORDS), *(each for each in known if each[0] != "tag:yaml.org,2002:timestamp")]
    for first, known in yaml.SafeLoader.yaml_implicit_resolvers.items()
}
_Loader.add_constructor(_WORD, lambda loader, node: UnquotedWord(loader.construct_scalar(node)))
_Dumper.add_implicit_resolver(_WORD, _WORDS, list("-+0123456789yYnNoO"))  # text that looks like a Word is quoted

# YAML 1.1 takes 1e-3 for text because it has no dot. This is the float of YAML 1.2, for both: the writer must know what
# the reader takes for a number, to quote text that looks like one.
for _kind in (_Loader, _Dumper):
    _kind.add_implicit_resolver(
        "tag:yaml.org,2002:float",
        re.compile(r"^[-+]?(\.[0-9]+|[0-9]+(\.[0-9]*)?)([eE][-+]?[0-9]+)$"),
        list("-+0123456789."),
    )


def parse_yaml(text: str, source: str) -> Any:
    """Parse YAML text. ``source`` names the text in error messages. Raises ConfigError with the line number."""
    try:
        verify_structure(text, _Loader)
        return yaml.load(text, _Loader)  # noqa: S506 - a safe one
    except YamlStructureError as error:
        raise ConfigError(f"{source}, line {error.line}: {error}") from None
    except yaml.YAMLError as error:
        mark = getattr(error, "problem_mark", None)
        where = f"{source}, line {mark.line + 1}, column {mark.column + 1}" if mark else source
        problem = getattr(error, "problem", None) or str(error)
        if mark and problem == "exceeded maximum nesting depth":  # libyaml reads ahead, up to its own limit
            raise ConfigError(f"{source}, line {mark.line + 1}: {TOO_DEEP}") from None
        if mark and (slip := _diagnose_mistake(text, mark.line)):
            raise ConfigError(f"{source}, {slip}") from None
        raise ConfigError(f"{where}: not valid YAML ({problem})") from None
    except LookupError, AttributeError:  # PyYAML trusts a tag: !!bool x
        raise ConfigError(f"{source}: a value is not what its tag (!!) says; leave the tag out") from None
    except (ValueError, RecursionError) as error:  # a number of 5000 digits
        raise ConfigError(f"{source}: not understood ({error})") from None


_COMMON_MISTAKES: Final = {
    r" *\t\s*\S": "it begins with a tab; use spaces",
    r" *(-|[^#'\"]*:)?\xa0": "it has a no-break space, as text from a web page may; type its spaces again",
    r"```": "it is a fence of Markdown; remove the lines with ```",
}
"""Patterns of faulty lines for which PyYAML's message does not help, and the advice for each."""


def _diagnose_mistake(text: str, line: int) -> str | None:
    """Return advice for the first common mistake up to a 0-based line; None if there is none."""
    for number, each in enumerate(text.splitlines()[: line + 1], 1):
        for start, advice in _COMMON_MISTAKES.items():
            if re.match(start, each[:200]):
                return f"line {number}: not valid YAML: {advice}"
    return None


def load_yaml(path: Path) -> Any:
    """Load a YAML file. Raises ConfigError with the line number, and OSError if the file cannot be read."""
    with path.open("rb") as file:
        content = file.read(MAX_BYTES + 1)
    if len(content) > MAX_BYTES:
        raise ConfigError(f"{path}: larger than {MAX_BYTES // 10**6} MB, which no configuration is; give another file")
    encoding = json.detect_encoding(content)  # UTF-8, -16 or -32, with or without a mark, as YAML allows
    try:
        text = content.decode(encoding)
    except UnicodeDecodeError as error:
        line = content[: error.start].count(b"\n") + 1
        raise ConfigError(
            f"{path}: cannot be read (line {line} is not text in UTF-8); save it as a text file in UTF-8"
        ) from None
    return parse_yaml(text, str(path))


def _represent_text(dumper: _Dumper, value: str) -> yaml.ScalarNode:
    style = '"' if any(mark in value for mark in "\x85\u2028\u2029") else None
    node: yaml.ScalarNode = dumper.represent_scalar("tag:yaml.org,2002:str", str(value), style=style)
    return node


_Dumper.add_representer(str, _represent_text)
_Dumper.add_representer(UnquotedWord, _represent_text)


class _InputDumper(_Dumper):
    """The same dumper for what a user has written, where quotes would change the meaning of a word."""


_InputDumper.add_representer(UnquotedWord, lambda dumper, word: dumper.represent_scalar(_WORD, str(word)))


def dump_yaml(values: Any, *, keeps_words: bool = False) -> str:
    """Serialize plain values as YAML, keeping the order of keys. `keeps_words` leaves an `UnquotedWord` unquoted."""
    dumper = _InputDumper if keeps_words else _Dumper
    return yaml.dump(values, Dumper=dumper, sort_keys=False, allow_unicode=True, width=100)
