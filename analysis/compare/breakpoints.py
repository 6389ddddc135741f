"""Breakpoint search for segmented regression: where a score jumps or bends as a key grows.

Rejected: scikit-learn's random forest, which shrinks a cliff's share in a small search: with 20 settings from 92 % to
53 %, where this gives 90 %. It errs less where keys interact (``benchmarks/sweeps/key_shares.py --forest``).
"""

from __future__ import annotations

import math
from typing import Final

import numpy as np

MIN_SEGMENT: Final = 2
"""Fewest settings on either side of a breakpoint."""
_MIN_DEGREES_OF_FREEDOM: Final = 6


def best_breakpoint(ranks: np.ndarray, span: np.ndarray, residuals: np.ndarray) -> tuple[float, np.ndarray]:
    """Find the rank above which a separate level and slope improve a least-squares fit most.

    All positions are tried at once, by cumulative sums, in time proportional to the size of `span`.

    Args:
        ranks: The rank of each setting's value of the key, from 1; 0 where the setting has no such number.
        span: Orthonormal columns that span the fit so far, (settings, coefficients).
        residuals: The residuals of that fit.

    Returns:
        The logarithm of the F test's p-value, times the number of positions (Bonferroni), and the two columns to add
        to the fit, (settings, 2). The logarithm is infinite if there is no room for a breakpoint.
    """
    order = np.argsort(-ranks, kind="stable")[: np.count_nonzero(ranks)]
    position = ranks / ranks.max()
    above = np.arange(1, len(order))
    allowed = (np.diff(ranks[order]) < 0) & (np.minimum(above, len(order) - above) >= MIN_SEGMENT)
    freedom = len(ranks) - span.shape[1] - 2
    if freedom < _MIN_DEGREES_OF_FREEDOM or not allowed.any():
        return math.inf, np.empty((len(ranks), 0))
    # Products of each candidate's level (1 above the cut) and slope (position - 1 there) with all that is needed.
    offset = position[order, None] - 1
    columns = np.column_stack([span[order], residuals[order], np.ones(len(order)), offset])
    level, slope = (np.cumsum(each, axis=0)[:-1][allowed] for each in (columns, offset * columns))
    level_norm = _zero_to_infinity(level[:, -2] - (level[:, :-3] ** 2).sum(axis=1))
    overlap = level[:, -1] - (level[:, :-3] * slope[:, :-3]).sum(axis=1)
    slope_norm = _zero_to_infinity(slope[:, -1] - (slope[:, :-3] ** 2).sum(axis=1) - overlap**2 / level_norm)
    gains = level[:, -3] ** 2 / level_norm + (slope[:, -3] - level[:, -3] * overlap / level_norm) ** 2 / slope_norm
    best = gains.argmax()
    remaining = max(1 - gains[best] / (residuals @ residuals), 1e-15)
    step = ranks >= ranks[order[:-1]][allowed][best]
    return freedom / 2 * math.log(remaining) + math.log(len(gains)), np.column_stack([step, step * position])


def _zero_to_infinity(norms: np.ndarray) -> np.ndarray:
    """Return squared norms, infinite for columns that the fit has already, so that these gain nothing."""
    return np.where(norms > 1e-9, norms, np.inf)
