"""Check YAML text before constructing its values: size limits, duplicate keys, numbers with a decimal comma.

The limits also hold for what the text stands for, with its aliases expanded and its dotted keys nested.
"""

import re
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any, Final

import yaml

from structlearn.hpc.runtime.errors import ConfigError

MAX_BYTES: Final = 5_000_000
MAX_DEPTH: Final = 100
MAX_VALUES: Final = 200_000
"""Limits on a file's size, nesting depth and number of values. What is behind an alias counts each time it is used."""
MAX_KEY_LENGTH: Final = 1024
"""Characters of a key together with the keys above it. YAML has this limit for a single key in its usual form."""
TOO_DEEP: Final = f"more than {MAX_DEPTH} levels of lists and mappings; write it flatter"


class YamlStructureError(Exception):
    """The text is rejected. ``line`` is the 1-based line of the problem."""

    def __init__(self, message: str, event: Any) -> None:
        super().__init__(message)
        self.line = event.start_mark.line + 1


@dataclass
class _OpenCollection:
    """A list or mapping whose end has not been parsed yet."""

    event: Any
    size: int = 1
    depth: int = 0
    """Nesting depth below it."""
    characters: int = 0
    """The length of all keys and values in it."""
    entries: int = 0
    keys: set[str] = field(default_factory=set)
    in_brackets: list[Any] = field(default_factory=list)
    """Entries of a list or mapping in brackets."""

    def add(self, inner: _OpenCollection) -> None:
        """Account for a nested list or mapping."""
        self.size += inner.size
        self.characters += inner.characters
        self.depth = max(self.depth, inner.depth + 1)


def verify_structure(text: str, loader: Any) -> None:
    """Raise YamlStructureError, or one of PyYAML's errors, if the text is not acceptable.

    This works on the parser's event stream. When PyYAML constructs values it recurses for each level, and aliases of
    aliases multiply, so a few lines could exhaust the memory.
    """
    anchors: dict[str | None, _OpenCollection] = {}
    levels = [_OpenCollection(None)]
    for event in yaml.parse(text, loader):
        if isinstance(event, yaml.NodeEvent):
            _add_entry(levels[-1], event)
        if isinstance(event, yaml.CollectionStartEvent):
            levels.append(_OpenCollection(event))
        elif isinstance(event, yaml.CollectionEndEvent):
            ended = levels.pop()
            _close_collection(ended)
            anchors[ended.event.anchor] = ended
            levels[-1].add(ended)
        elif isinstance(event, yaml.AliasEvent):
            if any(level.event.anchor == event.anchor for level in levels[1:]):
                raise YamlStructureError(
                    f"*{event.anchor} is a part of &{event.anchor} itself; write its value out", event
                )
            levels[-1].add(anchors.get(event.anchor) or _OpenCollection(event, depth=-1))  # else PyYAML refuses it
        elif isinstance(event, yaml.ScalarEvent):
            levels[-1].size += 1
            levels[-1].characters += len(event.value)
            if event.anchor:
                anchors[event.anchor] = _OpenCollection(event, depth=-1, characters=len(event.value))
        _verify_size(levels, event)


def _verify_size(levels: list[_OpenCollection], event: Any) -> None:
    """Raise YamlStructureError if the innermost of the open collections exceeds a limit."""
    innermost = levels[-1]
    if len(levels) + innermost.depth > MAX_DEPTH + 1:
        raise YamlStructureError(TOO_DEEP, event)
    if innermost.size > MAX_VALUES:
        raise YamlStructureError(
            f"more than {MAX_VALUES:,} values, each alias as many as it stands for; use fewer", event
        )
    if innermost.characters > MAX_BYTES:
        raise YamlStructureError(
            f"more than {MAX_BYTES:,} characters, each alias as many as it stands for; put long texts into files", event
        )


def verify_keys(values: Any, prefix: str = "") -> None:
    """Raise ConfigError if a key in nested values is too long or too deep. Each dot in a key is a further level."""
    if isinstance(values, list | tuple):
        for value in values:
            verify_keys(value, prefix)
    elif isinstance(values, Mapping):
        for key, value in values.items():
            dotted = f"{prefix}{key}"
            if (levels := dotted.count(".") + 1) > MAX_DEPTH:
                raise ConfigError(
                    f"{dotted[:60]!r}...: a key of {levels:,} levels, and {MAX_DEPTH} are allowed; write it flatter"
                )
            if len(dotted) > MAX_KEY_LENGTH:
                raise ConfigError(
                    f"{dotted[:60]!r}...: a key of {len(dotted):,} characters, and {MAX_KEY_LENGTH:,} are allowed; "
                    f"shorten it"
                )
            verify_keys(value, f"{dotted}.")


def _add_entry(level: _OpenCollection, event: Any) -> None:
    """Register an entry of a list or mapping. Raise YamlStructureError for an invalid key or a number split in two."""
    level.entries += 1
    if level.event is None:
        return
    entries = level.in_brackets
    if level.event.flow_style:
        entries.append(event)
    if not isinstance(level.event, yaml.MappingStartEvent):
        return
    if level.entries % 2:
        _verify_key(level.keys, event)
    elif (
        len(entries) >= 3 and _unquoted_digits(event) == "" and _is_split_number(*entries[-3:-1])
    ):  # {lr: 0,02} is {lr: 0, 02: null}
        raise _comma_error(*entries[-3:-1])


def _verify_key(keys: set[str], event: Any) -> None:
    if isinstance(event, yaml.CollectionStartEvent):
        kind = "mapping" if isinstance(event, yaml.MappingStartEvent) else "list"
        raise YamlStructureError(f"got a {kind} as a key; a key is a word", event)
    key = getattr(event, "value", f"*{event.anchor}")
    if key in keys:
        advice = "write <<: [*ONE, *OTHER]" if key == "<<" else "keep one"
        raise YamlStructureError(f"{key} is given for the second time; {advice}", event)
    keys.add(key)


def _close_collection(level: _OpenCollection) -> None:
    """Raise YamlStructureError for [0,1, 0,01], which YAML reads as four integers."""
    firsts, seconds = level.in_brackets[::2], level.in_brackets[1::2]
    if isinstance(level.event, yaml.MappingStartEvent) or not firsts or len(firsts) != len(seconds):
        return
    pairs = all(map(_is_split_number, firsts, seconds, strict=False)) and not any(
        map(_is_split_number, seconds, firsts[1:], strict=False)
    )
    below_one = (
        pairs
        and all(_unquoted_digits(first) == "0" for first in firsts)
        and all(each.value.isdecimal() for each in seconds)
    )
    if below_one and (len(firsts) > 1 or re.match(r"0\d", seconds[0].value)):  # [0,1] may well be two numbers
        raise _comma_error(firsts[0], seconds[0])


def _unquoted_digits(event: Any) -> str | None:
    """Return unquoted digits with their exponent as written, "" for an empty value, and None for anything else."""
    if not isinstance(event, yaml.ScalarEvent) or event.style:
        return None
    text = event.value.lstrip("+-")
    return text if re.fullmatch(r"\d+([eE][-+]?\d+)?", text) or not event.value else None


def _is_split_number(first: Any, second: Any) -> bool:
    """Return whether two entries are digits with only a comma between them."""
    return (
        bool(_unquoted_digits(first) and _unquoted_digits(second))
        and second.start_mark.index == first.end_mark.index + 1
    )


def _comma_error(first: Any, second: Any) -> YamlStructureError:
    number = f"{first.value},{second.value}"
    return YamlStructureError(
        f"got {number}; a number has a point and no comma: write {decimal_comma_advice(number)}", first
    )


def decimal_comma_advice(number: str) -> str:
    """Return what to write instead of a number with a decimal comma."""
    whole, _, rest = number.partition(",")
    plain = f"{whole.replace('.', '')}.{rest}"
    thousands = f"{whole}{rest}, or " if len(rest) == 3 and whole.strip("+-0") else ""
    return f"{thousands}{plain}"
