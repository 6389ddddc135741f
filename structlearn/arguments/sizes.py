"""Model sizes as users write them: a fraction of the uncut model, or a number with a unit.

The kinds of units that pruning removes are named here, too, because a configuration is read without torch.
"""

import math
import re
from collections.abc import Sequence
from contextlib import suppress
from typing import Final, Literal, NamedTuple

UnitKind = Literal["channels", "heads", "width", "blocks"]
ALL_UNITS: Final[tuple[UnitKind, ...]] = ("channels", "heads", "width", "blocks")
MeasureName = Literal["flops", "parameters", "latency"]
_PREFIXES: Final = {"": 1.0, "k": 1e3, "m": 1e6, "g": 1e9, "b": 1e9, "t": 1e12}
_UNITS: Final[dict[MeasureName, dict[str, float]]] = {
    "flops": {prefix + word: factor for prefix, factor in _PREFIXES.items() for word in ("", "flop", "flops")},
    "parameters": {
        prefix + word: factor for prefix, factor in _PREFIXES.items() for word in ("", "params", "parameters")
    },
    "latency": {"s": 1.0, "ms": 1e-3, "us": 1e-6, "μs": 1e-6},
}
_EXAMPLES: Final = {"flops": "20M or 1.5G", "parameters": "50K or 7M", "latency": "2ms or 500us"}
_NUMBER_AND_UNIT: Final = re.compile(
    r"([1-9]\d{0,2}(?:,\d{3}){1,6}|(?:\d{1,20}(?:\.\d*)?|\.\d+)(?:e[+-]?\d{1,2})?)([^\d,]*)"
)
"""A number, with commas between thousands as messages print it or in any form of Python's, and a unit."""


class Size(NamedTuple):
    """A limit on the size of a model."""

    measure: MeasureName
    value: float
    """A fraction if `relative`; otherwise FLOPs for one sample, parameters, or seconds for one batch."""
    relative: bool

    def __str__(self) -> str:
        return f"{self.value:g}" if self.relative else format_size(self.measure, self.value)

    @property
    def as_option(self) -> float | str:
        """A short value that :func:`parse_size` reads as this size: a fraction, or an amount such as 20M."""
        if self.relative:
            return self.value
        if self.measure == "latency":
            return f"{self.value * 1e3:.12g}ms"
        prefix = next((each for each in "gmk" if self.value >= _PREFIXES[each]), "")
        return f"{self.value / _PREFIXES[prefix]:.12g}{prefix.upper()}"


def parse_size(measure: MeasureName, given: float | str) -> Size:
    """Return the size that a number or a text names. Numbers up to 1 without a unit are fractions.

    Raises:
        ValueError: it is neither a fraction nor a positive amount of the measure.
    """
    found = _NUMBER_AND_UNIT.fullmatch(re.sub(r"[\s_]", "", str(given)).casefold())
    value, unit = (float(found[1].replace(",", "")), found[2]) if found else (0.0, "")
    if unit == "%":
        value, unit = (value / 100 if value <= 100 else 0.0), ""
    if not unit and 0 < value <= 1:
        return Size(measure, value, relative=True)
    if value > 0 and unit in _UNITS[measure]:
        return Size(measure, value * _UNITS[measure][unit], relative=False)
    raise ValueError(
        f"give a fraction of the uncut model above 0 and up to 1, such as 0.25, or an amount such as "
        f"{_EXAMPLES[measure]}"
    )


def find_size(sizes: Sequence[Size], given: float | str) -> int:
    """Return the index of the size that a number or a text names, in any spelling.

    Raises:
        ValueError: it is none of them.
    """
    with suppress(ValueError):
        wanted = parse_size(sizes[0].measure, given)
        for index, each in enumerate(sizes):
            if each.relative == wanted.relative and math.isclose(each.value, wanted.value):
                return index
    raise ValueError(f"got the size {given}; give one of {', '.join(str(each.as_option) for each in sizes)}")


def format_size(measure: MeasureName, amount: float) -> str:
    """Return an amount of a measure with its unit."""
    if measure == "latency":
        return f"{amount * 1e3:.3g} ms"
    return f"{round(amount):,} {'FLOPs' if measure == 'flops' else measure}"
