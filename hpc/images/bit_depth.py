"""Images with more than 8 bits per channel: which of their values count as black and white.

Cameras and scanners use only a part of a file's 16 bits, and floating-point files have no fixed range at all. The range
is therefore measured. This is done once per dataset, which preserves the relative brightness of the images.
"""

from collections.abc import Mapping, Sequence
from typing import Any, Final

import numpy as np
import numpy.typing as npt

PixelRanges = Mapping[str, Sequence[float]]
"""The values of black and white for each pixel dtype, such as {"uint16": [0, 4095]}."""

MIN_FILL: Final = 0.25
"""Fraction of a standard range (0 to 1, 255, 4095, ...) that the values must span for it to be used."""
NO_DATA: Final = 1e30
"""Floating-point values beyond this, and NaN, mark missing pixels."""


def valid_min_max(values: npt.NDArray[Any]) -> tuple[float, float]:
    """Return the minimum and maximum of the values that are not missing; infinities if all are missing."""
    known = values[np.abs(values) < NO_DATA] if values.dtype.kind == "f" else values
    return (float(known.min()), float(known.max())) if known.size else (np.inf, -np.inf)


def black_and_white(least: float, most: float, dtype: npt.DTypeLike) -> list[float]:
    """Choose black and white: 0 and the next of 1, 255, 511, ... if the values span enough of that range."""
    floating = np.dtype(dtype).kind == "f"
    if least > most:
        return [0.0, 1.0]
    white = 1.0 if floating and most <= 1 else float(2 ** max(8, int(np.ceil(most)).bit_length()) - 1)
    if least == most:
        return [min(least, 0.0), white if floating or most <= 0 else float(np.iinfo(np.dtype(dtype).name).max)]
    return [0.0, white] if least >= 0 and most - least >= MIN_FILL * white else [least, most]


def range_fits(known: Sequence[float], measured: Sequence[float]) -> bool:
    """Return whether a known range fits a measured one, which must not exceed it much and must span enough of it."""
    width = known[1] - known[0]
    inside = known[0] - width <= measured[0] and measured[1] <= known[1] + width
    return inside and measured[1] - measured[0] >= MIN_FILL**2 * width


def rescale_to_255(values: npt.NDArray[Any], ranges: PixelRanges) -> npt.NDArray[np.float32]:
    """Map black to 0 and white to 255, without rounding or clipping. Missing pixels become black.

    For a dtype without a range, the range of these values is used.
    """
    black, white = ranges.get(values.dtype.name) or black_and_white(*valid_min_max(values), values.dtype)
    if values.dtype.kind == "f":
        values = np.where(np.abs(values) < NO_DATA, values, black)
    exact: npt.NDArray[Any] = values.astype(np.float32 if values.itemsize <= 2 else np.float64)
    exact -= black
    exact *= 255 / (white - black)
    return exact.astype(np.float32, copy=False)


def describe_ranges(ranges: PixelRanges) -> str:
    """Return a clause such as "16-bit values are scaled with 0 as black and 4095 as white"."""
    return "; ".join(
        f"{8 * np.dtype(name).itemsize}-bit {'floating-point ' if 'float' in name else ''}values are scaled with "
        f"{black:g} as black and {white:g} as white"
        for name, (black, white) in ranges.items()
    )
