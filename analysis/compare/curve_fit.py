"""The noise of a learning curve, and the rising curve that fits it. Higher scores are better."""

from __future__ import annotations

import heapq
from typing import Final

import numpy as np

_LARGEST_FALL: Final = 4  # in typical changes between two evaluations


def estimate_noise(scores: np.ndarray) -> float:
    """Return the noise in a curve's second half, or that around its best evaluation if that is larger.

    A run that overfits has its best score early, and a decaying rate makes its end much quieter than that.
    """
    best = int(scores.argmax())
    return max(_noise_of_falls(scores[(len(scores) - 1) // 2 :]), _noise_of_falls(scores[best // 2 : 2 * best + 2]))


def _noise_of_falls(scores: np.ndarray) -> float:
    """Return the root mean square of the falls between neighboring evaluations, where a rise counts as 0.

    On a plateau with independent noise, that is its standard deviation. The steady fall of a curve that overfits is
    no noise, and a single collapse counts only as a large ordinary fall.
    """
    changes = np.diff(scores)
    if not (changes < 0).any():
        return 0.0
    changes = changes - min(np.median(changes), 0)
    if not changes.any():
        return 0.0
    typical = np.median(np.abs(changes[changes != 0]))
    falls = np.clip(-changes, 0, _LARGEST_FALL * typical)
    return float(np.sqrt(np.mean(falls**2)))


def fit_rising(scores: np.ndarray) -> np.ndarray:
    """Return the isotonic regression by least absolute deviations, which an outlier does not move.

    Where several curves fit equally well, this is the middle between the lowest and the highest.
    """
    highest = -_lowest_fit(-scores[::-1])[::-1]
    middle: np.ndarray = (_lowest_fit(scores) + highest) / 2
    return middle


def _lowest_fit(scores: np.ndarray) -> np.ndarray:
    # The least error so far is convex and piecewise linear in the last fitted value. The heap has the breakpoints of
    # its falling part, negated, so the top is the best value with which the fit could end here.
    breakpoints: list[float] = []
    best_ends = []
    for score in scores.tolist():
        heapq.heappush(breakpoints, -score)
        heapq.heappushpop(breakpoints, -score)
        best_ends.append(-breakpoints[0])
    return np.minimum.accumulate(best_ends[::-1])[::-1]
