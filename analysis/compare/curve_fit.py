"""The noise of a learning curve, and the rising curve that fits it. Higher scores are better."""

import heapq
from typing import Final

import numpy as np

_LARGEST_FALL: Final = 4  # in typical changes between two evaluations
_SHARES: Final = np.linspace(0, 1, 65)  # of the cost between two evaluations, at which a cubic is tabulated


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


def cut_after_peak(scores: np.ndarray, margin: float) -> np.ndarray:
    """Return the scores up to the last one that is within the margin of the best.

    One lucky outlier must not end a curve, so the best median of three neighbors is good enough, too.
    """
    padded = np.concatenate([scores[:1], scores, scores[-1:]])
    medians = np.sort([padded[:-2], scores, padded[2:]], axis=0)[1]
    near_peak = scores >= min(scores.max() - margin, medians.max())
    return scores[: np.flatnonzero(near_peak)[-1] + 1]


def interpolate_cubic(target: float, scores: np.ndarray, costs: np.ndarray, end: int) -> float:
    """Return the cost of a score between the points `end - 1` and `end` of a rising curve, on a monotone cubic.

    A straight line lies below a curve that flattens, which would count against a run with fewer evaluations.
    The slope at each point is the harmonic mean of the slopes on its two sides.
    """
    rise, width = scores[end] - scores[end - 1], costs[end] - costs[end - 1]
    if width <= 0:
        return float(costs[end])

    def relative_slope(neighbor: int) -> float | None:
        if not 0 < neighbor < len(scores) or costs[neighbor] <= costs[neighbor - 1]:
            return None
        slope = (scores[neighbor] - scores[neighbor - 1]) / (costs[neighbor] - costs[neighbor - 1])
        return float(2 * slope / (slope + rise / width))

    first, last = relative_slope(end - 1), relative_slope(end + 1)
    if first is None:  # with one neighbor the cubic is a parabola, and with none a line
        first = 1 if last is None else 2 - last
    if last is None:
        last = 2 - first
    bend = _SHARES * (1 - _SHARES) * ((first - 1) * (1 - _SHARES) - (last - 1) * _SHARES)
    return float(costs[end - 1] + width * np.interp((target - scores[end - 1]) / rise, _SHARES + bend, _SHARES))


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
