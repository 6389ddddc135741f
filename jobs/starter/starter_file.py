"""A starting file, and the pieces of commented YAML that it is written from."""

import json
import re
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any, Final, Literal

from structlearn.hpc.config.yaml_io import parse_yaml

_COMMENT_COLUMN: Final = 32
_PLAIN_TEXT: Final = re.compile(r"[\w/.][\w/.-]*")


@dataclass(frozen=True)
class StarterFile:
    """A configuration for something that a user has, without its `run_dir`.

    Attributes:
        found: one line on what the path holds.
        lines: commented YAML.
        command: the subcommand that takes the file.
        to_do: what the user must fill in, because it cannot be known.
        has_few_photos: whether to propose a pretrained model.
    """

    found: str
    lines: list[str]
    command: Literal["train", "submit"] = "train"
    to_do: str = ""
    has_few_photos: bool = False


def yaml_value(value: Any) -> str:
    """Return a value as YAML on one line. Text is quoted unless it would be read back as the same text."""
    if isinstance(value, Mapping):
        return "{" + ", ".join(f"{yaml_value(key)}: {yaml_value(each)}" for key, each in value.items()) + "}"
    if isinstance(value, list | tuple):
        return f"[{', '.join(map(yaml_value, value))}]"
    if not isinstance(value, str):
        return json.dumps(value)
    if _PLAIN_TEXT.fullmatch(value) and type(parse_yaml(value, "a value")) is str:
        return str(value)
    quoted = json.dumps(value, ensure_ascii=False)
    return "".join(each if each.isprintable() else f"\\U{ord(each):08x}" for each in quoted)


def comment(text: str) -> str:
    """Return a text as a comment of one line, whatever it holds."""
    return "# " + "".join(each if each.isprintable() else " " for each in text)


def entry(key: str, value: Any, about: str = "") -> str:
    """Return the line for a key, which may be indented, with a comment at its end."""
    line = f"{key}: {yaml_value(value)}"
    return f"{line:<{_COMMENT_COLUMN - 2}}  {comment(about)}" if about else line
