"""How long a baseline must train to end with a score, judged from its finished runs of several lengths."""

from __future__ import annotations

import math
from dataclasses import dataclass
from itertools import pairwise
from typing import TYPE_CHECKING, Final, Literal, NamedTuple

if TYPE_CHECKING:
    from collections.abc import Sequence

Bound = Literal["", ">", "<"]
_PRECISION: Final = 1e-7  # scores may have single precision


class NeededLength(NamedTuple):
    """A length. With a `bound`, the baseline needs more or less than that, and nothing tells how much."""

    length: float
    bound: Bound = ""


@dataclass(frozen=True)
class FinishedRuns:
    """The length and the final score of each run, the shortest first. Higher is better, so negate a loss."""

    points: Sequence[tuple[float, float]]

    @property
    def improves(self) -> bool:
        """Whether each run ends better than all shorter ones."""
        return all(before[1] < after[1] for before, after in pairwise(self.points))

    def length_to(self, score: float) -> NeededLength:
        """Return the least length with that score, which is taken as linear in the logarithm of the length."""
        tolerance = _PRECISION * abs(score)
        first_length, first_score = self.points[0]
        if score <= first_score + tolerance:
            return NeededLength(first_length, "<" if score < first_score - tolerance else "")
        for (shorter, worse), (longer, better) in pairwise(self.points):
            if score <= better + tolerance:
                share = min(1, (score - worse) / (better - worse))
                return NeededLength(shorter * math.pow(longer / shorter, share))
        return NeededLength(self.points[-1][0], ">")
