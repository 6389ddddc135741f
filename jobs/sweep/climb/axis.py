"""The values that a climb can give to one key. They name run folders, so they must stay the same across releases."""

import math
import re
from dataclasses import dataclass, field
from functools import cached_property
from typing import Any, Final, Literal

from structlearn.arguments.tuning_messages import describe_fraction_scale
from structlearn.hpc.runtime.errors import ConfigError

STEP: Final = 2
"""Positions between a value and its neighbor. An odd position lies half a step between two others."""
_MAX_STEPS: Final = 200
_MAX_RATIO: Final = 1e9
"""Without a bound, an axis ends this many steps from its start, or at this multiple of it."""
_MIN_GAP: Final = 1e-6
"""A fraction stays this far from 0 and from 1."""
_MIN_FACTOR: Final = 1.001
_MAX_FACTOR: Final = 1000
_MAX_MAGNITUDE: Final = 1e100
_RATE_NAME: Final = re.compile(r"(^|[._-])(lr|wd|learning[_-]?rate|weight[_-]?decay)$", re.IGNORECASE)
_MOMENTUM_NAME: Final = re.compile(r"(^|[._-])(momentum|beta[_-]?[123]|betas\.\d)$", re.IGNORECASE)

Scale = Literal["plain", "integer", "fraction"]


@dataclass(frozen=True)
class Axis:
    """One key of a climb. `make_axis` checks its options.

    Attributes:
        key: the dotted key.
        start: the value at position 0.
        factor: the ratio of two neighbors.
        low, high: the user's bounds, which are values of the axis themselves; None where there is none.
        scale: a `fraction` stays within (0, 1). Above 0.5, the factor applies to its distance from 1.
        assumption: a sentence on what was concluded from the start, and how to change that; empty if nothing was.
    """

    key: str
    start: float
    factor: float = 2
    low: float | None = None
    high: float | None = None
    scale: Scale = "plain"
    assumption: str = field(default="", compare=False)

    def value_at(self, position: int) -> float:
        """Return the value at a position within the ends."""
        return self._values[position]

    def clamp(self, position: int) -> int:
        """Return the nearest position within the ends."""
        first, last = self._ends
        return min(max(position, first), last)

    def positions_for(self, ratio: float) -> int:
        """Return the distance, in whole steps and at least one, over which values change by about this ratio."""
        return STEP * max(1, round(math.log(ratio) / math.log(self.factor)))

    @cached_property
    def _ends(self) -> tuple[int, int]:
        return min(self._values), max(self._values)

    @cached_property
    def _values(self) -> dict[int, float]:
        values = {0: self.start}
        for side in (-1, 1):
            previous = self.start
            for steps, value in enumerate(self._list_steps(side), start=1):
                values[side * (STEP * steps - 1)] = self._between(previous, value)
                values[side * STEP * steps] = value
                previous = value
        return values

    def _list_steps(self, side: int) -> list[float]:
        """Return the values at whole steps below (-1) or above (1) the start, the nearest first."""
        bound = self.high if side > 0 else self.low
        values = [self.start]
        for steps in range(1, _MAX_STEPS + 1):
            if values[-1] == bound or (not bound and self.factor ** (steps - 1) >= _MAX_RATIO):
                break
            if steps * math.log(self.factor) > math.log(_MAX_MAGNITUDE):
                break
            value = self._from_magnitude(self._to_magnitude(self.start) * self.factor ** (side * steps))
            if self.scale == "integer" and side * (value - values[-1]) < 1:
                value = values[-1] + side
            if bound is not None and side * (value - bound) > 0:
                value = bound
            if value <= 0 or (self.scale == "fraction" and not _MIN_GAP <= value <= 1 - _MIN_GAP):
                break
            values.append(value)
        return values[1:]

    def _between(self, inner: float, outer: float) -> float:
        if self.scale == "integer" and max(inner, outer) <= 2 * min(inner, outer):
            return (inner + outer) // 2  # 96 and not 91, as widths and batch sizes are often divided further
        middle = self._from_magnitude(math.sqrt(self._to_magnitude(inner) * self._to_magnitude(outer)))
        return middle if min(inner, outer) < middle < max(inner, outer) else inner

    def _to_magnitude(self, value: float) -> float:
        """Return the rising function of a value that a step multiplies by the factor."""
        if self.scale == "fraction" and value > 0.5:
            return 0.25 / (1 - value)
        return value

    def _from_magnitude(self, magnitude: float) -> float:
        if self.scale == "integer":
            return round(float(f"{magnitude:.14g}"))
        if self.scale == "fraction" and magnitude > 0.5:
            return round(1 - self._round(0.25 / magnitude), 14)
        return self._round(magnitude)

    def _round(self, number: float) -> float:
        """Round to three digits, or as many as a small factor needs."""
        digits = max(3, 2 - math.floor(math.log10(self.factor - 1)))
        portable = float(f"{number:.12g}")  # machines differ in the last bit of a power
        return float(f"{portable:.{digits}g}")


def make_axis(where: str, key: str, start: Any, factor: Any = None, low: Any = None, high: Any = None) -> Axis:
    """Return the axis of a key. A start of type int means whole numbers.

    Args:
        where: the section that names the key, for messages.
        key: the dotted key.
        start: the first value to try.
        factor: the ratio of two neighbors; None: 2.
        low: the option `min`.
        high: the option `max`.

    Raises:
        ConfigError: one message for each option that is invalid.
    """
    problems = _find_problems(start, factor, low, high)
    if problems:
        raise ConfigError([f"{where}: {key}: {problem}" for problem in problems])
    scale, assumption = _choose_scale(key, start, high)
    if low is not None:
        low = math.ceil(low) if scale == "integer" else float(low)
    if high is not None:
        high = math.floor(high) if scale == "integer" else float(high)
    start = int(start) if scale == "integer" else float(start)
    return Axis(key, start, 2.0 if factor is None else float(factor), low, high, scale, assumption)


def _is_number(value: Any) -> bool:
    return isinstance(value, int | float) and not isinstance(value, bool) and abs(value) <= _MAX_MAGNITUDE


def _find_problems(start: Any, factor: Any, low: Any, high: Any) -> list[str]:
    problems = []
    if start is None:
        problems.append("it has no value to start from; give one, as in {start: 0.01}")
    elif not _is_number(start):
        problems.append(f"its start is {start!r:.80}; give a finite number, as in {{start: 0.01}}, or a list of values")
    elif start < 1 / _MAX_MAGNITUDE:
        problems.append(
            f"its start is {start:g}, but the search moves by factors; give a start above 0, as in {{start: 0.01}}, "
            f"or a list of values"
        )
    if factor is not None and not (_is_number(factor) and _MIN_FACTOR <= factor <= _MAX_FACTOR):
        problems.append(f"factor: got {factor!r:.80}; give a number from {_MIN_FACTOR} to {_MAX_FACTOR}, such as 2")
    for name, bound in (("min", low), ("max", high)):
        if bound is not None and not (_is_number(bound) and bound >= 0):
            problems.append(f"{name}: got {bound!r:.80}; give a finite number that is not negative, or leave it out")
    return problems or _find_order_problems(start, low, high)


def _find_order_problems(start: float, low: float | None, high: float | None) -> list[str]:
    if low is not None and high is not None and low >= high:
        return [f"min is {low:g} and max is {high:g}; give a min below the max"]
    if low is not None and start < low:
        return [f"its start, {start:g}, is below its min, {low:g}; give a higher start or a lower min"]
    if high is not None and start > high:
        return [f"its start, {start:g}, is above its max, {high:g}; give a lower start or a higher max"]
    return []


def _choose_scale(key: str, start: float, high: float | None) -> tuple[Scale, str]:
    """Return the scale, and a sentence if that is an assumption.

    A start of 0.9 may be a momentum, which must stay below 1, or a strength, whose best value may be 3. No trial
    can tell, as a momentum above 1 makes many optimizers fail. So the key's name decides, then `max`, then the start.
    """
    if isinstance(start, int):
        return "integer", f"{key} takes whole numbers, as it starts at {start}; for fractions, give start: {start}.0"
    if start >= 1 or _RATE_NAME.search(key) or (high is not None and high > 1):
        return "plain", ""
    is_momentum = _MOMENTUM_NAME.search(key) is not None
    if is_momentum or start >= 0.9 or (start > 0.5 and high is not None):
        return "fraction", describe_fraction_scale(key)
    if start > 0.5:
        return "plain", f"{key} may climb above 1; to climb in its distance from 1, as for a momentum, give max: 1"
    return "plain", ""
