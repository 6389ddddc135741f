"""The ``command`` of a sweep file: split it into words once, then fill the placeholders within each word.

No shell is involved, and a filled word is never split or searched for placeholders again, so a value is only ever data.
"""

import json
import os
import re
import shlex
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from itertools import dropwhile, takewhile
from pathlib import PurePath
from typing import Any, Final, Literal, Self

from structlearn.hpc.runtime.errors import ConfigError
from structlearn.jobs.scripts.process_tree import SHELLS

_KEY: Final = r"[^\W\d][\w.-]*"
_PLACEHOLDER: Final = re.compile(rf"\{{(?P<escaped>\{{(?:--)?{_KEY}\}})\}}|(?<!\$)\{{(?P<flag>--)?(?P<key>{_KEY})\}}")
"""{lr} and {--lr}; {{lr}} is the text {lr}. Other braces, as in JSON and in ${HOME}, are ordinary characters."""
_ASSIGNMENT: Final = re.compile(r"[A-Za-z_]\w*=")
_QUOTED: Final = re.compile(r"""\\.|'[^']*'|"(?:\\.|[^"\\])*\"""", re.DOTALL)
_OPERATOR: Final = re.compile(r"[|&;<>]+|\n(?=[\w./][^\s=]*(?:\s|$))")
"""A shell's operators, and a line that begins like another command."""
_EXPANSION: Final = re.compile(r"\$(?:\w+|\{[^}]*\}|\()|`")
_FLAG: Final = re.compile(r"--?[^\W\d][\w.-]*")
_NAMED_VALUE: Final = re.compile(rf"(?P<name>[^=\s{{}}]+)=\{{(?P<key>{_KEY})\}}")
_SHELL_ADVICE: Final = """sh -c 'python train.py --lr "$1" | tee "$2"/out.txt' sh {lr} {run_dir}"""


@dataclass(frozen=True)
class Argument:
    """A part of a command with a run's values.

    Attributes:
        words: its words for a script of which nothing is known.
        form: `flag` for ``{--x}``, `separate` for ``--x {x}``, `joined` for ``--x={x}``, `assignment` for ``x={x}``,
            `positional` for ``{x}``, and `text` for anything else.
        key: the key of its value.
        value: that value.
        flag: the option that gets the value; empty if there is none.
    """

    words: list[str]
    form: Literal["flag", "separate", "joined", "assignment", "positional", "text"] = "text"
    key: str = ""
    value: Any = None
    flag: str = ""


@dataclass(frozen=True)
class CommandTemplate:
    """A command with placeholders.

    Attributes:
        assignments: its leading words of the form NAME=VALUE, which set environment variables.
        words: the program and its arguments.
    """

    assignments: tuple[str, ...]
    words: tuple[str, ...]

    @classmethod
    def parse(cls, command: Any) -> Self:
        """Parse a command line, or a list of words. Raises ConfigError."""
        if not isinstance(command, str | list):
            raise ConfigError(f"command: got {command!r}; give a command line, such as python train.py --lr {{lr}}")
        words = _split_line(command) if isinstance(command, str) else [_list_word(each) for each in command]
        template = cls(tuple(takewhile(_ASSIGNMENT.match, words)), tuple(dropwhile(_ASSIGNMENT.match, words)))
        if not template.words or not template.words[0]:
            raise ConfigError(f"command: got {command!r}, which names no program; write python train.py --lr {{lr}}")
        for word in words:
            if not _PLACEHOLDER.fullmatch(word) and (flag := next((m for m in _matches(word) if m["flag"]), None)):
                raise ConfigError(f"command: {flag[0]} is part of the word {word}; put spaces around it")
        if found := next((match for code in _shell_code(template.words) for match in _matches(code)), None):
            raise ConfigError(
                f"command: {found[0]} is inside the code of a shell, which would interpret its value; pass it as an "
                f"argument, as in {_SHELL_ADVICE}"
            )
        return template

    @property
    def keys(self) -> list[str]:
        """The keys that its placeholders name."""
        return list({match["key"]: None for word in (*self.assignments, *self.words) for match in _matches(word)})

    def fill(self, values: Mapping[str, Any]) -> tuple[dict[str, str], list[str]]:
        """Return (the environment variables, the program and its arguments), given a value for each of `keys`."""
        pairs = (each.split("=", 1) for each in self.assignments)
        variables = {name: _fill_text(text, values) for name, text in pairs}
        return variables, [word for argument in self.arguments(values) for word in argument.words]

    def arguments(self, values: Mapping[str, Any]) -> list[Argument]:
        """Return the program and its arguments in parts, so that an option and its value are one."""
        arguments: list[Argument] = []
        for previous, word in zip(("", *self.words), self.words, strict=False):
            argument = _fill_argument(word, values)
            if argument.form == "positional" and _FLAG.fullmatch(previous):
                arguments[-1] = replace(argument, words=[previous, *argument.words], form="separate", flag=previous)
            else:
                arguments.append(argument)
        return arguments


def escape_placeholders(text: str) -> str:
    """Return what a command must hold to stand for exactly this text."""
    return _PLACEHOLDER.sub(lambda match: f"{{{match[0]}}}", text)


def format_value(value: Any) -> str:
    """Return a value as an argument: a string as it is, anything else as JSON (0.001, true, null, [64,64])."""
    return str(value) if isinstance(value, str) else json.dumps(value, separators=(",", ":"), ensure_ascii=False)


def _matches(word: str) -> list[re.Match[str]]:
    return [match for match in _PLACEHOLDER.finditer(word) if match["key"]]


def _fill_text(text: str, values: Mapping[str, Any]) -> str:
    home = os.path.expanduser(text) if text.startswith("~/") else text  # noqa: PTH111 - the rest stays as it was typed
    return _PLACEHOLDER.sub(lambda match: match["escaped"] or format_value(values[match["key"]]), home)


def _fill_argument(word: str, values: Mapping[str, Any]) -> Argument:
    words = _fill_word(word, values)
    if (match := _PLACEHOLDER.fullmatch(word)) and match["key"]:
        key = match["key"]
        if match["flag"]:
            return Argument(words, "flag", key, values[key], f"--{key}")
        return Argument(words, "positional", key, values[key])
    if match := _NAMED_VALUE.fullmatch(word):
        key = match["key"]
        if _FLAG.fullmatch(match["name"]):
            return Argument(words, "joined", key, values[key], match["name"])
        return Argument(words, "assignment", key, values[key])
    return Argument(words)


def _fill_word(word: str, values: Mapping[str, Any]) -> list[str]:
    """Return the arguments that a word stands for."""
    match = _PLACEHOLDER.fullmatch(word)
    if not match or not match["key"]:
        return [_fill_text(word, values)]
    value, option = values[match["key"]], f"--{match['key']}"
    arguments = [format_value(each) for each in (value if isinstance(value, list) else [value])]
    if not match["flag"]:
        return arguments
    if value is None or isinstance(value, bool):
        return [option] if value else []
    if isinstance(value, list) or not arguments[0].startswith("-"):
        return [option, *arguments]
    return [f"{option}={arguments[0]}"]  # argparse takes -1e-05 for an option


def _split_line(line: str) -> list[str]:
    """Split a command line as a shell would. Raises ConfigError for anything else that a shell would do with it."""
    line = line.replace("\\\n", "").strip()
    try:
        words = shlex.split(line)
    except ValueError as error:
        raise ConfigError(f"command: {str(error).lower()} in {line!r}; fix it, or give a list of words") from None
    expandable = _QUOTED.sub(lambda quoted: re.sub(r"\\.", "", quoted[0]) if quoted[0][0] == '"' else "''", line)
    if found := _OPERATOR.search(_QUOTED.sub("''", line)) or _EXPANSION.search(expandable):
        raise ConfigError(
            f"command: {found[0].strip() or 'a second command'} needs a shell, and the command runs without one. If "
            f"it is an argument, put it in single quotes. Otherwise move it into a shell script, or write "
            f"{_SHELL_ADVICE}"
        )
    return words


def _list_word(item: Any) -> str:
    """Return an element of a command that is given as a list. YAML reads an unquoted {lr} as a mapping."""
    if isinstance(item, Mapping) and list(item.values()) == [None]:
        return f"{{{next(iter(item))}}}"
    if isinstance(item, str | int | float):
        return format_value(item)
    raise ConfigError(f"command: got {item!r} in its list, which is not one word; put it in quotes")


def _shell_code(words: Sequence[str]) -> Iterator[str]:
    """Yield the words that a shell in the command runs as code: the first operand after its option -c."""
    for index, word in enumerate(words):
        runs_code = takes_value = False
        for argument in words[index + 1 :] if PurePath(word).name in SHELLS else ():
            if not (takes_value or argument.startswith(("-", "+"))):
                yield from [argument] if runs_code else []
                break
            runs_code |= bool(re.fullmatch(r"-[A-Za-z]*c[A-Za-z]*|--command", argument))
            takes_value = bool(re.fullmatch(r"[-+][A-Za-z]*[oO][A-Za-z]*|--rcfile|--init-file", argument))
