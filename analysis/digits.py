"""Choose how many digits a column needs to tell its rows apart."""

import math
from collections.abc import Sequence
from typing import Final

import numpy as np

_RESOLUTION: Final = 1e-5
"""Numbers that differ by less than this share count as equal. Rounding in float32 causes such differences."""


def hides_difference(texts: Sequence[str], means: np.ndarray, spreads: np.ndarray) -> bool:
    """Return whether two rows have the same text, although their means differ by more than their average spread.

    A spread of NaN, as that of a single seed, counts as 0.
    """
    margins = np.fmax(spreads, _RESOLUTION * np.abs(means)) / 2
    rows_of: dict[str, list[int]] = {}
    for row, text in enumerate(texts):
        if math.isfinite(means[row]):
            rows_of.setdefault(text, []).append(row)
    return any((means[rows] - margins[rows]).max() > (means[rows] + margins[rows]).min() for rows in rows_of.values())


def format_difference(values: np.ndarray, style: str) -> list[str]:
    """Format a difference and the limits of its interval, with their signs.

    A number that `style` would round to zero gets its first digit, unless it is a rounding error beside the others.
    """
    texts = []
    for value in values:
        text = format(value, f"+z{style}")
        if float(text.replace(",", "")) == 0 and abs(value) > _RESOLUTION * np.nanmax(np.abs(values)):
            text = f"{value:+.1g}"
        texts.append(text.replace("-", "−"))
    return texts
