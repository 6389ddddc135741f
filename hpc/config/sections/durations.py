"""Durations in SLURM's notation, for keys that hold minutes or seconds."""

import re
from typing import Any, Final

from pydantic import BeforeValidator
from pydantic_core import PydanticCustomError

_TIME: Final = re.compile(r"(\d+)-(\d+)(?::(\d+)(?::(\d+))?)?|(?:(\d+):)?(\d+):(\d+)")


def parse_seconds(time: Any) -> Any:
    """Convert mm:ss, h:mm:ss, d-hh, d-hh:mm or d-hh:mm:ss to seconds. Values that are not strings pass through."""
    if not isinstance(time, str):
        return time
    if (found := _TIME.fullmatch(time)) is None:
        raise PydanticCustomError("time", "give a number without quotes, or a time: mm:ss, h:mm:ss or d-hh:mm:ss")
    days, hours, minutes, rest, *short = (int(each or 0) for each in found.groups())
    return ((24 * days + hours + short[0]) * 60 + minutes + short[1]) * 60 + rest + short[2]


def parse_minutes(time: Any) -> Any:
    """Convert such a duration to minutes, rounding up as SLURM does."""
    return -(-parse_seconds(time) // 60) if isinstance(time, str) else time


IN_SECONDS: Final = BeforeValidator(parse_seconds)
IN_MINUTES: Final = BeforeValidator(parse_minutes)
