"""Student's interval and test for a mean over seeds, and Holm's correction for a table of such tests."""

import math
from collections import defaultdict
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Final

import numpy as np

from structlearn.analysis.seed_statistics import t_critical_value, t_tail_probability

ERROR_RATE: Final = 0.05
BySeed = dict[int, float]


@dataclass(frozen=True)
class MeanEstimate:
    """A mean with its standard error, which is NaN for a single seed."""

    mean: float
    error: float
    seeds: int

    @property
    def has_spread(self) -> bool:
        """Whether the seeds differ. Accuracies on few samples can agree at each seed, which proves nothing."""
        return self.error > 1e-9 * abs(self.mean)

    @property
    def interval(self) -> tuple[float, float]:
        """The 95 % interval."""
        half = t_critical_value(self.seeds - 1) * self.error if self.seeds > 1 else math.nan
        return self.mean - half, self.mean + half

    @property
    def p_value(self) -> float:
        """That of the two-sided test of a mean of zero; NaN without a spread."""
        return t_tail_probability(self.mean / self.error, self.seeds - 1) if self.has_spread else math.nan


def estimate_mean(samples: Sequence[BySeed]) -> MeanEstimate:
    """Estimate the mean of the means of some samples, such as one for each data set. None may be empty.

    A seed's deviations are summed before they are squared, as its runs may share their initial weights or their data.
    If all samples have the same seeds, this is Student's exact interval for the seeds' averages. Otherwise the smallest
    sample gives the degrees of freedom. Rejected: the percentile bootstrap, which cannot reach beyond the range of
    three seeds, and that holds the truth in only 75 % of the cases.
    """
    means = [sum(sample.values()) / len(sample) for sample in samples]
    mean, seeds = sum(means) / len(means), min(map(len, samples))
    if seeds == 1:
        return MeanEstimate(mean, math.nan, seeds)
    deviations: BySeed = defaultdict(float)
    for sample, center in zip(samples, means, strict=True):
        for seed, value in sample.items():
            deviations[seed] += (value - center) / math.sqrt(len(sample) * (len(sample) - 1))
    return MeanEstimate(mean, math.hypot(*deviations.values()) / len(samples), seeds)


def mean_and_limits(estimate: MeanEstimate) -> list[float]:
    """Return a mean and the ends of its interval, which are NaN if the seeds show no spread."""
    return [estimate.mean, *(estimate.interval if estimate.has_spread else (math.nan, math.nan))]


def adjust_p_values(p_values: Sequence[float]) -> np.ndarray:
    """Return the p-values of Holm 1979, which hold for any dependence. NaN stays, and counts as a comparison."""
    values = np.array(p_values, dtype="float64")
    order = np.argsort(values)  # NaN comes last
    values[order] = np.maximum.accumulate(values[order] * np.arange(len(values), 0, -1))
    return values.clip(max=1)
