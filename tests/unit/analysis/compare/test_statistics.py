"""Fronts against brute force, paired differences against SciPy, and effects of keys on known functions."""

import numpy as np
import pandas as pd
import pytest
from scipy import stats

from structlearn.analysis.compare.importance import (
    MIN_SEGMENT,
    _key_basis,
    _numeric_ranks,
    _orthonormal_span,
    _residual_variances,
    best_breakpoint,
    key_importance,
    varying_factors,
)
from structlearn.analysis.compare.paired_differences import format_differences, paired_differences
from structlearn.analysis.compare.search_results import SearchResults, effect_figure
from structlearn.analysis.plots.pareto import front
from structlearn.analysis.seed_statistics import t_critical_value


@pytest.fixture
def rng():
    return np.random.default_rng(0)


def test_the_front_is_what_nothing_dominates(rng) -> None:
    for count in range(60):
        cost, score = rng.choice([0, 1, 2, 3, 4, 5, np.nan, np.inf], (2, count))
        real = [point for point in zip(cost, score, strict=True) if np.isfinite(point).all()]
        expected = [
            point in real
            and not any(other != point and other[0] <= point[0] and other[1] >= point[1] for other in real)
            for point in zip(cost, score, strict=True)
        ]
        assert front(cost, score).tolist() == front(cost, -score, high=False).tolist() == expected


@pytest.mark.parametrize("freedom", [1, 2, 3, 4, 9, 30, 1001])
def test_students_t_is_that_of_scipy(freedom) -> None:
    assert t_critical_value(freedom) == pytest.approx(stats.t.ppf(0.975, freedom), rel=1e-8)


def runs_of(**settings):
    rows = [(group, seed, value) for group, values in settings.items() for seed, value in enumerate(values)]
    runs = pd.DataFrame(rows, columns=["group", "seed", "test_loss"])
    return runs.assign(state="done", failed="", averaged=True, test_accuracy=runs["test_loss"])


@pytest.mark.parametrize("seeds", [2, 3, 10])
def test_differences_are_scipys_paired_test_on_the_seeds_that_both_have_finished(rng, seeds) -> None:
    base, other = rng.normal(size=seeds + 2), rng.normal(size=seeds + 1)
    runs = runs_of(base=base, other=other)
    runs.loc[0, "state"] = "stopped"
    shuffled = pd.concat([runs, runs[-1:]]).sample(frac=1, random_state=0, ignore_index=True)  # one seed twice
    (row,) = paired_differences(shuffled, "base", "test_loss").itertuples()
    assert row.pairs == seeds
    assert (row.low, row.high) == pytest.approx(tuple(stats.ttest_rel(other[1:], base[1:-1]).confidence_interval()))


def test_a_verdict_needs_an_interval_beside_zero() -> None:
    runs = runs_of(base=[1, 5, 9], up=[2, 6.1, 10], mixed=[2, 4, 10], single=[7], same_step=[2, 6], none=[np.inf])
    assert paired_differences(runs, "base", "test_loss")["verdict"].tolist() == [
        "worse",
        "unclear",
        "one seed",
        "unclear",
    ]
    assert paired_differences(runs, "base", "test_accuracy")["verdict"][0] == "better"


def test_the_page_says_why_a_difference_is_unclear() -> None:
    runs = runs_of(base=[0.99, 0.98, 0.99, 0.98], far=[0.88, 0.8], near=[0.98, 0.99] * 2, same_step=[0.89, 0.88])
    table = paired_differences(runs, "base", "test_accuracy")
    assert set(table["verdict"]) == {"unclear"}
    reasons = ["needs more than 2 seeds", "not significant", "same gap at each seed: no interval"]
    assert format_differences(table)["verdict"].tolist() == reasons


def draws(rng, count):
    return pd.DataFrame(rng.uniform(-1, 1, (count, 3)), columns=list("abc"))


def by_key(values, score):
    return key_importance(values, score).set_index("key").sort_index()


def test_shares_are_the_sobol_indices_of_the_ishigami_function(rng) -> None:
    x = np.pi * draws(rng, 4000)
    score = np.sin(x.a) + 7 * np.sin(x.b) ** 2 + 0.1 * x.c**4 * np.sin(x.a)
    first, second, joint = (1 + np.pi**4 / 50) ** 2 / 2, 49 / 8, 0.08 * np.pi**8 / 225
    found = by_key(x.assign(a=10**x.a), score)  # the scale of a key does not matter
    assert found["share"].to_numpy() == pytest.approx(np.array([first, second, 0]) / (first + second + joint), abs=0.03)
    assert found["verdict"].tolist() == ["matters", "matters", "little"]


@pytest.mark.parametrize(("count", "error"), [(20, 0.2), (81, 0.08)])
def test_shares_of_smooth_keys_are_near_the_truth(rng, count, error) -> None:
    truth = np.array([4 / 3, 16 / 45, 0]) / (4 / 3 + 16 / 45 + 0.25)
    searches = [draws(rng, count) for _ in range(30)]
    found = [by_key(x, 2 * x.a + 2 * x.b**2 + rng.normal(0, 0.5, count))["share"] for x in searches]
    assert (np.mean(abs(np.array(found) - truth), axis=0) <= error).all()


@pytest.mark.parametrize("edge", [-0.6, 0.6])
@pytest.mark.parametrize("failed", [np.nan, -2.0])
@pytest.mark.parametrize("count", [27, 81])
def test_a_key_with_a_cliff_gets_its_whole_share(rng, count, failed, edge) -> None:
    """The score rises towards the cliff, and the other keys have no effect: the true share is 1, but for the noise."""
    shares = []
    for _ in range(15):
        x = draws(rng, count)
        towards = np.sign(edge) * x.a
        scores = np.where(towards < abs(edge), towards + rng.normal(0, 0.001, count), failed)
        shares.append(SearchResults(x, scores, "valid_accuracy", None).effects.set_index("key")["share"].sort_index())
    assert np.median(shares, axis=0) == pytest.approx([1, 0, 0], abs=0.01)
    assert (np.argmax(shares, axis=1) == 0).all()


def test_a_cliff_and_a_categorical_key_get_their_sobol_indices(rng) -> None:
    x = (draws(rng, 3000) + 1) / 2
    score = x.a.where(x.a < 0.8, 0) + 0.3 * (x.b > 0.5) + rng.normal(0, 0.1, 3000)
    variances = np.array([0.8**3 / 3 - 0.32**2, 0.15**2, 0, 0.1**2])
    found = by_key(x.assign(b=np.where(x.b > 0.5, "adam", "sgd")), score)
    assert found["share"].to_numpy() == pytest.approx(variances[:3] / variances.sum(), abs=0.02)


def test_the_columns_of_the_interval_are_empty(rng) -> None:
    x = draws(rng, 30)
    found = key_importance(x, x.a + x.b)
    assert list(found) == ["key", "share", "low", "high", "verdict"]
    assert found[["low", "high"]].isna().all(axis=None)


def test_the_breakpoint_is_the_best_of_all_least_squares_fits(rng) -> None:
    values = [np.nan] * 5 + rng.integers(0, 25, 35).tolist()
    ranks, base, score = _numeric_ranks(values), _key_basis(values, 2), rng.normal(size=40)

    def unexplained(columns):
        design = np.column_stack([np.ones(40), base, columns])
        return ((score - design @ np.linalg.lstsq(design, score, rcond=1e-9)[0]) ** 2).sum()

    span = _orthonormal_span([base], 40)
    _, found = best_breakpoint(ranks, span, score - span @ (span.T @ score))
    steps = [ranks > cut for cut in set(ranks) if 2 <= (ranks > cut).sum() <= 33]
    assert unexplained(found) == pytest.approx(min(unexplained(np.column_stack([up, up * ranks])) for up in steps))


def test_a_cliff_has_the_p_value_of_its_f_test_times_the_number_of_positions(rng) -> None:
    ranks = np.arange(1.0, 21)
    score, span = (ranks > 12) + rng.normal(0, 0.05, 20), _orthonormal_span([ranks], 20)
    residuals = score - span @ (span.T @ score)
    log_p, columns = best_breakpoint(ranks, span, residuals)
    assert columns[:, 0].tolist() == (ranks > 12).tolist()
    (unexplained,) = np.linalg.lstsq(np.column_stack([span, columns]), score, rcond=None)[1]
    statistic = (residuals @ residuals - unexplained) / 2 / (unexplained / 16)
    positions = len(ranks) - 2 * MIN_SEGMENT + 1
    assert log_p == pytest.approx(np.log(positions * stats.f.sf(statistic, 2, 16)))


def test_a_strong_key_is_found_among_many_idle_ones_in_a_small_search(rng) -> None:
    said = []
    for _ in range(30):
        x = pd.DataFrame(rng.uniform(-1, 1, (24, 7)), columns=list("abcdefg"))
        said.append(by_key(x, (x.a + rng.normal(0, 0.25, 24)).rank())["verdict"] == "matters")
    assert np.mean(said, axis=0)[0] >= 0.9
    assert np.mean(said, axis=0)[1:].mean() <= 0.05


def test_few_settings_or_equal_scores_give_no_number(rng) -> None:
    x = draws(rng, 14)
    assert set(key_importance(x, x.a)["verdict"]) == {"too few settings"}
    assert key_importance(draws(rng, 50), np.ones(50))["share"].isna().all()


def test_draws_that_a_grid_repeats_count_once(rng) -> None:
    x, score = draws(rng, 20), rng.normal(size=20)
    repeated = pd.concat([x.assign(grid=name) for name in "wxyz"], ignore_index=True)
    pd.testing.assert_frame_equal(by_key(repeated, np.tile(score, 4))[:3], by_key(x, score))


def test_a_key_of_one_method_takes_nothing_from_the_choice_of_method(rng) -> None:
    x = draws(rng, 2000)
    values = pd.DataFrame({"method": np.where(x.a > 0, "prune", "none"), "strength": x.b.where(x.a > 0)})
    assert by_key(values, (x.a > 0) * (1 + x.b))["share"].tolist() == pytest.approx([0.6, 0.4], abs=0.03)


def test_lists_are_split_and_keys_that_change_together_are_one(rng) -> None:
    x = draws(rng, 30)
    widths = [str([*each, 10]) for each in rng.integers(1, 99, (30, 2)).tolist()]
    found = varying_factors(x.assign(b=2 * x.a, c=1, widths=widths))
    assert list(found) == ["a & b", "widths 1", "widths 2"]
    assert varying_factors(pd.DataFrame({"widths": ["[1]", *widths]}))["widths 2"].isna().sum() == 1
    assert by_key(x.assign(b=-x.a), x.a + x.c)["verdict"].tolist() == [*["tied to other keys"] * 2, "matters"]


def test_the_jackknife_is_a_fit_without_each_row(rng) -> None:
    bases = [_key_basis(rng.random(20).tolist(), 2), _key_basis(["rare", *"ab" * 9, "a"], 2)]
    score, design = rng.random(20), np.column_stack([np.ones(20), *bases])
    for row, variance in enumerate(_residual_variances(bases, score)[0][1:]):
        left, right = np.delete(design, row, 0), np.delete(score, row)
        fit, _, rank, _ = np.linalg.lstsq(left, right, rcond=1e-9)
        assert variance == pytest.approx(((left @ fit - right) ** 2).sum() / (19 - rank))


def test_the_share_of_a_cliff_does_not_depend_on_the_unit_of_the_score():
    rng = np.random.default_rng(0)
    x = pd.DataFrame({"a": rng.random(40)})
    score = (x.a > 0.3) + 0.05 * rng.normal(size=40)
    pd.testing.assert_frame_equal(key_importance(x, 1e-8 * score), key_importance(x, score))


def test_the_figure_of_a_search_has_the_shares_and_a_panel_for_the_key():
    settings = pd.DataFrame({"width": [8, 16] * 10}, dtype=object)
    found = SearchResults(settings, np.tile([1.0, 2.0], 10) + np.arange(20) / 100, "valid_loss", None)
    shares, panel = effect_figure(found, "search").axes
    assert [label.get_text() for label in shares.get_yticklabels()] == ["width"]
    assert panel.get_xlabel() == "width"
