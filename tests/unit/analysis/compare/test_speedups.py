"""Speed-ups of made-up curves, whose pace is known."""

import itertools
import math

import numpy as np
import pytest

from benchmarks.methods.speedup_rule import CASES, Case, simulate
from structlearn.analysis.compare.curve_fit import estimate_noise, fit_rising, interpolate_cubic
from structlearn.analysis.compare.mean_estimates import estimate_mean
from structlearn.analysis.compare.speedups import CostCurve, compare_curves, log_speedups


def curve(*scores, every=10.0, final=None) -> CostCurve:
    costs = every * np.arange(1, len(scores) + 1)
    return CostCurve(costs, np.array(scores, dtype=float), max(scores) if final is None else final)


def test_the_fit_has_the_least_absolute_error_of_all_rising_curves() -> None:
    rng = np.random.default_rng(0)
    for _ in range(50):
        scores = rng.integers(0, 6, 6).astype(float)
        candidates = np.array(list(itertools.combinations_with_replacement(np.unique(scores), len(scores))))
        fit = fit_rising(scores)
        assert (np.diff(fit) >= 0).all()
        assert abs(fit - scores).sum() == abs(candidates - scores).sum(axis=1).min()
        assert (fit_rising(-scores[::-1]) == -fit[::-1]).all()


def test_noise_is_the_spread_on_a_plateau_whatever_the_trend_or_one_collapse() -> None:
    noise = np.random.default_rng(0).normal(0, 0.01, 2000)
    collapsed = noise - 10 * (np.arange(2000) == 1500)
    for scores in (noise, collapsed, noise - 0.1 * np.arange(2000)):
        assert estimate_noise(scores) == pytest.approx(0.01, rel=0.1)
    for scores in ([1], [1, 1, 1], [1, 2, 2, 5], [4, 3, 2, 1]):
        assert estimate_noise(np.array(scores, dtype=float)) == 0


@pytest.mark.parametrize(
    ("scores", "ratio", "arrived", "unresolved"),
    [
        ((1, 2, 3, 4), 1, True, False),
        ((1, 3, 5, 5, 6), 40 / 25, True, False),
        ((5, 6), 4, True, True),
        ((0, 1, 1.5, 2), 20 / 40, False, False),
        ((1, 3.9, 3.9, 3.9), 1, False, False),
    ],
)
def test_curves_that_never_fall_are_compared_at_their_first_arrivals(scores, ratio, arrived, unresolved) -> None:
    pair = compare_curves(0, curve(*scores), curve(1, 2, 3, 4, 4))
    assert (pair.counted_ratio, pair.arrived, pair.unresolved, pair.target) == (ratio, arrived, unresolved, 4)


def test_a_lucky_peak_before_a_quiet_end_is_not_the_top() -> None:
    steps, rng = np.arange(1, 201), np.random.default_rng(0)
    scores = -(np.log(steps / 40) ** 2) + rng.normal(0, 0.1, 200) * (steps < 100)
    assert scores.max() > 0.1
    assert curve(*scores).top < 0.05


def test_a_lucky_outlier_does_not_end_a_curve() -> None:
    scores = np.log(np.arange(1.0, 101)) + np.random.default_rng(0).normal(0, 0.02, 100)
    scores[30] = 10
    assert curve(*scores).top == pytest.approx(math.log(100), abs=0.05)


def test_a_last_model_below_the_first_evaluation_does_not_reward_frequent_evaluations() -> None:
    scores = np.minimum(np.arange(1.0, 41), 100 - 3 * np.arange(1.0, 41))
    pair = compare_curves(0, curve(*scores, every=1, final=-20), curve(*scores[4::5], every=5, final=-20))
    assert pair.ratio == 1


@pytest.mark.parametrize(
    ("scores", "costs", "end", "cost"),
    [
        ((0, 2), (10, 20), 1, 15),
        ((-2, 0, 2, 4), (0, 10, 20, 30), 2, 15),
        ((0, 2, 2), (10, 20, 30), 1, 20 - 10 * 0.5**0.5),  # a parabola with its vertex at 20
        ((0, 0, 2), (0, 10, 20), 2, 10 + 10 * 0.5**0.5),
        ((0, 0, 2, 2), (10, 10, 20, 20), 2, 15),
        ((0, 2, 3), (10, 10, 20), 1, 10),
    ],
)
def test_a_cubic_follows_the_bend_of_a_curve_also_where_costs_repeat(scores, costs, end, cost) -> None:
    assert interpolate_cubic(1, np.array(scores), np.array(costs), end) == pytest.approx(cost, rel=1e-3)


def test_a_baseline_with_few_evaluations_is_not_slower() -> None:
    found = simulate(Case("plateau", 1, evaluations=(50, 5)), seeds=5, tables=60)
    assert found.median == pytest.approx(1, abs=0.035)


def test_the_target_is_no_better_than_the_baselines_selected_model() -> None:
    pair = compare_curves(0, curve(1, 3, 5), curve(1, 2, 3, 4, final=3))
    assert (pair.target, pair.ratio) == (3, 1.5)


def test_halved_costs_give_two_and_swapped_sides_the_inverse_on_any_curves() -> None:
    rng = np.random.default_rng(0)
    for _ in range(200):
        first, second = (np.cumsum(rng.normal(0.3, 1, rng.integers(1, 30))) for _ in range(2))
        same = compare_curves(0, curve(*first, every=5), curve(*first))
        assert (same.arrived, same.ratio) == (True, pytest.approx(2))
        there, back = compare_curves(0, curve(*first), curve(*second)), compare_curves(0, curve(*second), curve(*first))
        assert there.ratio * back.ratio == pytest.approx(1)


def test_noise_larger_than_the_rise_does_not_compare_the_times_of_the_first_evaluations() -> None:
    steps = np.arange(1, 101)
    scores = 1 - 0.5**steps + np.random.default_rng(0).normal(0, 0.2, 100) * (steps > 50)
    assert compare_curves(0, curve(*scores, every=1), curve(*scores[2::3], every=3)).ratio == pytest.approx(1, rel=0.1)


@pytest.mark.parametrize("case", CASES, ids=str)
def test_noise_a_plateau_overfitting_and_evaluations_favor_neither_side(case) -> None:
    found = simulate(case, seeds=3, tables=100)
    assert found.with_number >= 0.9
    assert found.median == pytest.approx(case.pace, rel=0.1)
    assert case.pace > 1 or found.above_one <= 0.06


@pytest.mark.parametrize("factor", [1, 1.2, 2])
@pytest.mark.parametrize("seeds", [3, 10])
def test_the_interval_of_a_speedup_rarely_excludes_the_true_factor(factor, seeds) -> None:
    rng, steps, missed = np.random.default_rng(0), np.arange(1.0, 21), 0

    def draw(speed: float) -> CostCurve:
        scores = np.log(speed * steps) + rng.normal(0, 0.1) + rng.normal(0, 0.01, len(steps))
        return CostCurve(steps, scores, scores.max())

    pairs = [compare_curves(seed, draw(factor), draw(1)) for seed in range(1000)]
    for _ in range(2000):
        logs = log_speedups([pairs[seed] for seed in rng.choice(len(pairs), seeds, replace=False)])
        if logs:
            low, high = estimate_mean([logs]).interval
            missed += not low < math.log(factor) < high
    assert 0.01 < missed / 2000 < 0.065  # three standard errors above 5 %
