"""Images of more than 8 bits a channel: which of their values are black and white.

Cameras and scanners fill only a part of the 16 bits of a file, and floating-point files have no fixed range at all.
So the range is measured, once for a data set: the brightness of one image against another is kept.
"""

from collections.abc import Mapping, Sequence
from typing import Any, Final

import numpy as np
import numpy.typing as npt

Ranges = Mapping[str, Sequence[float]]
"""The values of black and white for each type of pixels, such as {"uint16": [0, 4095]}."""

MIN_FILL: Final = 0.25
"""Share of a usual range (0 to 1, 255, 4095, ...) that values must span for it to be taken."""
NO_DATA: Final = 1e30
"""Floating-point values beyond this, and NaN, mark missing pixels."""


def extremes(values: npt.NDArray[Any]) -> tuple[float, float]:
    """Return the least and the largest value that is not missing; infinities if there is none."""
    known = values[np.abs(values) < NO_DATA] if values.dtype.kind == "f" else values
    return (float(known.min()), float(known.max())) if known.size else (np.inf, -np.inf)


def value_range(least: float, most: float, dtype: npt.DTypeLike) -> list[float]:
    """Return black and white for values: 0 and the next of 1, 255, 511, ... if they fill enough of that."""
    floating = np.dtype(dtype).kind == "f"
    if least > most:
        return [0.0, 1.0]
    white = 1.0 if floating and most <= 1 else float(2 ** max(8, int(np.ceil(most)).bit_length()) - 1)
    if least == most:
        return [min(least, 0.0), white if floating or most <= 0 else float(np.iinfo(np.dtype(dtype)).max)]
    return [0.0, white] if least >= 0 and most - least >= MIN_FILL * white else [least, most]


def suits(known: Sequence[float], measured: Sequence[float]) -> bool:
    """Return whether a known range serves images of a measured one: they exceed it little, and fill enough of it."""
    width = known[1] - known[0]
    inside = known[0] - width <= measured[0] and measured[1] <= known[1] + width
    return inside and measured[1] - measured[0] >= MIN_FILL**2 * width


def rescale(values: npt.NDArray[Any], ranges: Ranges) -> npt.NDArray[np.float32]:
    """Return values with black at 0 and white at 255, neither rounded nor clipped. Missing pixels are black.

    A type without a range gets that of these values.
    """
    black, white = ranges.get(values.dtype.name) or value_range(*extremes(values), values.dtype)
    if values.dtype.kind == "f":
        values = np.where(np.abs(values) < NO_DATA, values, black)
    exact: npt.NDArray[Any] = values.astype(np.float32 if values.itemsize <= 2 else np.float64)
    exact -= black
    exact *= 255 / (white - black)
    return exact.astype(np.float32, copy=False)


def describe_ranges(ranges: Ranges) -> str:
    """Return a clause such as "16-bit values are scaled with 0 as black and 4095 as white"."""
    return "; ".join(
        f"{8 * np.dtype(name).itemsize}-bit {'floating-point ' if 'float' in name else ''}values are scaled with "
        f"{black:g} as black and {white:g} as white"
        for name, (black, white) in ranges.items()
    )
