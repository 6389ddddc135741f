"""The syntax of ``--only``, which selects runs both for ``submit`` and for tables."""

import math
import operator
import re
from fnmatch import fnmatchcase
from typing import Any, Final, NamedTuple

COMPARISONS: Final = {"<": operator.lt, "<=": operator.le, ">": operator.gt, ">=": operator.ge}


class Condition(NamedTuple):
    """A condition on one key. Its `sign` is `=`, `==`, `!=` or one of `COMPARISONS`."""

    key: str
    sign: str
    text: str


def parse_condition(condition: str) -> Condition:
    """Split a condition into its parts. Raises ValueError with what to write instead."""
    parts = re.fullmatch(r"([^=!<>]+)(!=|<=|>=|==?|<|>)(.+)", condition)
    if not parts:
        raise ValueError(f"got {condition!r}; write KEY=VALUE, KEY=A,B, KEY!=VALUE or 'KEY<=NUMBER'")
    key, sign, text = (part.strip() for part in parts.groups())
    if sign in COMPARISONS and math.isnan(to_number(text)):
        raise ValueError(f"got {condition!r}; give a number after {sign}, such as 0.01")
    return Condition(key, sign, text)


def split_items(text: str) -> list[str]:
    """Return the items of "A,B". Commas within brackets separate none."""
    return re.split(r",(?![^\[]*\])", text)


def matches_item(value: str, item: str) -> bool:
    """Return whether a value matches an item: as a pattern with `*`, or as a number, also as tables round it."""
    number = to_number(item)
    near = (number,) if item.strip().isdecimal() else (number, to_number(f"{number:g}"))
    pattern = normalize_text(item).replace("[", "[[]")
    return fnmatchcase(normalize_text(value), pattern) or any(to_number(value) == each for each in near)


def normalize_text(text: str) -> str:
    """Return a text in lower case and without spaces."""
    return "".join(text.lower().split())


def to_number(value: Any) -> float:
    """Return a value as a number; NaN if it is none."""
    try:
        return float(value)
    except TypeError, ValueError:
        return math.nan
