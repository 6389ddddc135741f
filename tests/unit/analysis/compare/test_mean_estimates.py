"""Intervals, tests and speed-ups against scipy, closed forms and seeded simulations."""

import math

import numpy as np
import pytest
from scipy import stats

from structlearn.analysis.compare.mean_estimates import adjust_p_values, estimate_mean


def estimate(*samples):
    return estimate_mean([dict(enumerate(sample)) for sample in samples])


@pytest.mark.parametrize("shape", [(1, 2), (1, 3), (4, 3), (3, 30)], ids=str)
def test_an_estimate_is_students_for_the_averages_of_the_seeds(shape) -> None:
    samples = np.random.default_rng(0).normal(0.3, 1, shape)
    expected, found = stats.ttest_1samp(samples.mean(axis=0), 0), estimate(*samples)
    assert found.interval == pytest.approx(tuple(expected.confidence_interval()))
    assert found.p_value == pytest.approx(expected.pvalue)


def test_holms_p_values_rise_and_count_the_untestable_comparisons() -> None:
    adjusted = adjust_p_values([0.03, math.nan, 0.01, 0.011, 0.6])
    assert adjusted == pytest.approx([0.09, math.nan, 0.05, 0.05, 1], nan_ok=True)


@pytest.mark.parametrize(
    ("seeds", "shared", "most"),
    [((3,), 0, 0.96), ((3, 3, 3, 3), 0, 0.96), ((3, 3, 3, 3), 5, 0.96), ((5, 8, 3), 0, 1), ((3, 5, 4), 5, 1)],
    ids=str,
)
def test_intervals_cover_with_few_unequal_and_correlated_seeds(seeds, shared, most) -> None:
    rng, covered = np.random.default_rng(0), []
    for _ in range(4000):
        common = shared * rng.normal(size=max(seeds))
        samples = [common[:count] + rng.normal(1, 2**place, count) for place, count in enumerate(seeds)]
        low, high = estimate(*samples).interval
        covered.append(low < 1 < high)
    assert 0.94 < np.mean(covered) < most


def test_equal_methods_get_a_mark_in_at_most_one_table_of_twenty() -> None:
    marked = []
    for baseline, *methods in np.random.default_rng(0).normal(size=(10000, 5, 4, 3)):
        p_values = []
        for differences in (methods - baseline).tolist():
            p_values += [estimate(*differences).p_value, *(estimate(column).p_value for column in differences)]
        marked.append(adjust_p_values(p_values).min() < 0.05)
    assert 0.03 < np.mean(marked) <= 0.05
