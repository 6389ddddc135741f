"""How long a baseline must train to end with a score, judged from its finished runs of several lengths.

If the loss is a power law with an exponent of 0.3, the error of the interpolation is at most 0.03 % for lengths that
double, and 0.3 % for lengths that are four times apart. With only two lengths, the cubic is a straight line, which
overstates a speed-up by up to 2 % or 7 %.
"""

import math
from collections.abc import Sequence
from dataclasses import dataclass
from itertools import pairwise
from typing import Final, Literal, NamedTuple

import numpy as np

from structlearn.analysis.compare.curve_fit import interpolate_cubic

Bound = Literal["", ">", "<"]
_PRECISION: Final = 1e-7  # scores may have single precision
_EXPONENTS: Final = np.linspace(-1, 1.5, 400)  # of the power laws that are tried; 0 is not among them


class NeededLength(NamedTuple):
    """A length. With a `bound`, the baseline needs more or less than that, and nothing tells how much.

    A power law through the same runs gives a length that is `error` times as large.
    """

    length: float
    bound: Bound = ""
    error: float = 1


@dataclass(frozen=True)
class FinishedRuns:
    """The length and the final score of each run, the shortest first. Higher is better, so negate a loss."""

    points: Sequence[tuple[float, float]]

    @property
    def improves(self) -> bool:
        """Whether each run ends better than all shorter ones."""
        return all(before[1] < after[1] for before, after in pairwise(self.points))

    def length_to(self, score: float) -> NeededLength:
        """Return the least length with that score, on a monotone cubic in the logarithm of the length."""
        tolerance = _PRECISION * abs(score)
        lengths, scores = np.array(self.points).T
        if score <= scores[0] + tolerance:
            return NeededLength(lengths[0], "<" if score < scores[0] - tolerance else "")
        if score > scores.max() + tolerance:
            return NeededLength(lengths[-1], ">")
        end = int(np.argmax(score <= scores + tolerance))
        # A neighbor bends the cubic only if the scores rise through it.
        first = end - 2 if end > 1 and scores[end - 2] < scores[end - 1] else end - 1
        last = end + 1 if end + 1 < len(scores) and scores[end + 1] > scores[end] else end
        near = scores[first : last + 1], np.log(lengths[first : last + 1]), end - first
        on_cubic = interpolate_cubic(score, *near)
        return NeededLength(math.exp(on_cubic), "", math.exp(_interpolate_power_law(score, *near) - on_cubic))


def _interpolate_power_law(target: float, scores: np.ndarray, logs: np.ndarray, end: int) -> float:
    """Return the log length of a score between the points `end - 1` and `end`, on a curve `a - b * length ** -c`.

    Three points fix the exponent. With two, the cubic is a straight line, which is the limit of small exponents, so
    this takes 1, the rate of SGD on a strongly convex loss.
    """
    exponent = 1.0
    if len(scores) > 2 and (np.diff(logs) > 0).all():
        falls = np.diff(np.exp(-np.outer(_EXPONENTS, logs[:3] - logs[0])))
        ratio = (scores[1] - scores[0]) / (scores[2] - scores[1])
        exponent = float(np.interp(math.log(ratio), np.log(falls[:, 0] / falls[:, 1]), _EXPONENTS)) or 1e-9
    share = min(1, (target - scores[end - 1]) / (scores[end] - scores[end - 1]))
    return float(logs[end - 1] - math.log1p(share * math.expm1(-exponent * (logs[end] - logs[end - 1]))) / exponent)
