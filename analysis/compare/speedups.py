"""How much sooner a method reaches the baseline's final score, seed by seed.

Curves are compared by their fits, at a score short of their noise. The first touch of the baseline's best evaluation
would measure luck: on a plateau, the noisier or more often evaluated method gets there first, whatever its pace.
"""

import math
from collections.abc import Sequence
from dataclasses import dataclass
from functools import cached_property
from typing import TYPE_CHECKING, Final

import numpy as np

from structlearn.analysis.compare.curve_fit import cut_after_peak, estimate_noise, fit_rising, interpolate_cubic

if TYPE_CHECKING:
    from structlearn.analysis.compare.mean_estimates import BySeed

_NOISE_MARGIN: Final = 3


@dataclass(frozen=True)
class CostCurve:
    """A run's finite scores in the order of their costs, and its final score. Higher is better, so negate a loss."""

    costs: np.ndarray
    scores: np.ndarray
    final: float

    @cached_property
    def margin(self) -> float:
        """The difference of scores that its noise can explain."""
        return _NOISE_MARGIN * estimate_noise(self.scores)

    @cached_property
    def fitted(self) -> np.ndarray:
        """The rising fit of the scores. If they fall for good, it ends at the last one that is near their best."""
        return fit_rising(cut_after_peak(self.scores, self.margin))

    @property
    def top(self) -> float:
        """The score at which the fit ends."""
        return float(self.fitted[-1])

    def cost_to(self, target: float, *, cubic: bool = False) -> float:
        """Return the cost at which the fit first reaches a score; infinite if it never does.

        The baseline's final score may lie on an evaluation. Taking the next one would round up only the others' costs.
        """
        reached = np.flatnonzero(self.fitted >= target - 1e-7 * abs(target))  # scores may have single precision
        if not len(reached):
            return math.inf
        if cubic and reached[0] > 0:
            return interpolate_cubic(target, self.fitted, self.costs, int(reached[0]))
        around = slice(max(reached[0] - 1, 0), reached[0] + 1)
        return float(np.interp(target, self.fitted[around], self.costs[around]))


@dataclass(frozen=True)
class SeedSpeedup:
    """One run against the baseline's run with the same seed.

    Attributes:
        seed: The seed of both.
        ratio: The baseline's cost over the run's, at the score `shared`; NaN if the run has failed to learn.
        arrived: Whether the run has reached the baseline's final score, less the margin.
        unresolved: Whether one of them was there at its first evaluation, and so at an unknown time before it.
        shared: The score at which the two were compared, which both have reached.
        target: The same score if the run has arrived, and else the one that it has missed.
        margin: The larger margin of the two curves.
        lead: The run's top minus the baseline's.
    """

    seed: int
    ratio: float = math.nan
    arrived: bool = False
    unresolved: bool = False
    shared: float = math.nan
    target: float = math.nan
    margin: float = 0.0
    lead: float = math.nan

    @property
    def counted_ratio(self) -> float:
        """The ratio, but at most 1 for a run that has not arrived.

        Of two equal methods with smooth curves, half of the seeds never arrive. Leaving those out would make the
        method look faster, and a ratio of 0 would halve its speed.
        """
        return self.ratio if self.arrived else min(self.ratio, 1)


def compare_curves(seed: int, own: CostCurve, baseline: CostCurve) -> SeedSpeedup | None:
    """Return a run's speed-up; None if a cost is zero."""
    margin = max(own.margin, baseline.margin)
    # A last model that has overfitted or collapsed may be worse than the first evaluation.
    final = max(baseline.final, float(baseline.fitted[0]))
    required = min(final, baseline.top - margin)
    arrived = math.isfinite(own.cost_to(required))
    # Both curves stop short of their noise, but not before their first evaluations, where the cost is unknown.
    later_start = float(max(own.fitted[0], baseline.fitted[0]))
    shared = min(max(min(required, own.top - margin), later_start), final, baseline.top, own.top)
    # Curves that never fall have no margin, and are interpolated by straight lines.
    own_cost, baseline_cost = own.cost_to(shared, cubic=margin > 0), baseline.cost_to(shared, cubic=margin > 0)
    if min(own_cost, baseline_cost) <= 0:
        return None if arrived else SeedSpeedup(seed)
    return SeedSpeedup(
        seed,
        ratio=baseline_cost / own_cost,
        arrived=arrived,
        unresolved=bool(own_cost == own.costs[0] or baseline_cost == baseline.costs[0]),
        shared=shared,
        target=shared if arrived else required,
        margin=margin,
        lead=own.top - baseline.top,
    )


def log_speedups(pairs: Sequence[SeedSpeedup]) -> "BySeed":
    """Return the logarithm of each seed's speed-up; nothing unless most arrive, as the median cost is then infinite.

    A run that has failed to learn counts as the slowest of the others, and with at most 1.
    """
    if 2 * sum(pair.arrived for pair in pairs) <= len(pairs):
        return {}
    slowest = min(1, *(pair.ratio for pair in pairs if not math.isnan(pair.ratio)))
    logs: dict[int, list[float]] = {}
    for pair in pairs:
        logs.setdefault(pair.seed, []).append(math.log(slowest if math.isnan(pair.ratio) else pair.counted_ratio))
    return {seed: sum(values) / len(values) for seed, values in logs.items()}
