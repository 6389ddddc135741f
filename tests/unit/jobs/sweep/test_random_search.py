"""Random search: what is drawn, that it stays the same, and how it goes with the rest of a sweep."""

import math
import re
from collections import Counter

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from scipy import stats

from structlearn.hpc.runtime.errors import ConfigError
from structlearn.jobs.sweep.file.expansion import load_sweep
from structlearn.jobs.sweep.file.random_search import sample_settings

RATE = "optimizer.lr: {log_uniform: [1e-4, 1]}"
APART = {"x": {"integer": [0, 10**12]}}  # no setting comes twice, so none is passed over


@pytest.fixture
def runs(tmp_path):
    def of(sweep, *overrides):
        text = f"run_dir: {tmp_path}/runs\noptimizer: {{name: sgd}}\nsweep: {{{sweep}}}\n"
        (tmp_path / "sweep.yaml").write_text(text)
        return load_sweep(tmp_path / "sweep.yaml", overrides).runs

    return of


def sample(distribution):
    return [each["key"] for each in sample_settings({"key": distribution} | APART, 4000, 0)]


@pytest.mark.parametrize(("low", "high"), [(1e-5, 10), (0.999, 0.9999), (100, 1e6)])
def test_numbers_follow_their_distributions(low, high):
    assert stats.kstest(sample({"uniform": [low, high]}), stats.uniform(low, high - low).cdf).pvalue > 0.01
    assert stats.kstest(sample({"log_uniform": [low, high]}), stats.loguniform(low, high).cdf).pvalue > 0.01


@pytest.mark.parametrize(
    ("distribution", "shares"),
    [
        ({"integer": [-2, 2]}, dict.fromkeys(range(-2, 3), 0.2)),
        ({"choice": ["a", None, 3, "a"]}, {"a": 0.5, None: 0.25, 3: 0.25}),
        ({"log_integer": [2, 7]}, {k: math.log((k + 1) / k, 4) for k in range(2, 8)}),
        ({"choice": [0, {"integer": [1, 2]}]}, {0: 0.5, 1: 0.25, 2: 0.25}),
    ],
)
def test_whole_numbers_and_choices_follow_theirs(distribution, shares):
    seen = Counter(sample(distribution))
    assert seen.keys() == shares.keys()
    assert stats.chisquare([seen[key] for key in shares], [4000 * each for each in shares.values()]).pvalue > 0.01


def test_keys_and_items_are_independent():
    share = {"uniform": [0, 1]}
    rows = [
        [each["a"], *each["b"], each["c"]["a"]]
        for each in sample_settings({"a": share, "b": [share] * 2, "c": {"a": share}}, 4000, 3)
    ]
    correlations = stats.spearmanr(rows).statistic
    assert (abs(correlations) > 0.06).sum() == len(correlations)


@settings(derandomize=True, deadline=None)
@given(st.sampled_from(["uniform", "log_uniform"]), st.sets(st.floats(5e-324, 1e15), min_size=2, max_size=2))
def test_rounding_never_leaves_the_interval(kind, ends):
    assert all(
        min(ends) <= each["key"] <= max(ends) for each in sample_settings({"key": {kind: sorted(ends)}} | APART, 20, 0)
    )


def test_the_sequence_is_a_promise(runs):
    """Sweeps that users have begun go on with it."""
    space = f"{RATE}, optimizer.momentum: {{uniform: [0, 0.9]}}, epochs: {{integer: [1, 9]}}"
    space += ", model.widths: {choice: [[8], [{log_integer: [8, 512]}, 8]]}"
    assert [run.label for run in runs(f"random: {{{space}}}, runs: 4")] == [
        "epochs=4 lr=0.001275 momentum=0.0715 widths=138,8",
        "epochs=1 lr=0.03649 momentum=0.2042 widths=27,8",
        "epochs=1 lr=0.0004191 momentum=0.4911 widths=8",
        "epochs=3 lr=0.0001769 momentum=0.872 widths=438,8",
    ]


def test_more_runs_are_the_next_ones_and_another_seed_gives_others(runs):
    sweep = f"random: {{{RATE}}}, runs: 5"
    first, more, other = runs(sweep), runs(sweep, "--sweep.runs", "9"), runs(sweep, "--sweep.seed", "1")
    assert (len(more), more[:5]) == (9, first)
    assert not {run.id for run in first} & {run.id for run in other}


def test_spelling_and_order_of_keys_do_not_matter(runs):
    one = runs(f"random: {{{RATE}, data.batch_size: {{integer: [8, 1000]}}}}, runs: 3")
    other = runs(
        "random: {Data.batch-size: {Integer: [08, 1_000]}, optimizer.LR: {loguniform: [0.0001, 1.0]}}, runs: 3"
    )
    assert [run.id for run in one] == [run.id for run in other]


def test_each_setting_goes_with_all_of_grid_zip_and_seeds(runs):
    rates = [run.config.optimizer.lr for run in runs(f"random: {{{RATE}}}, runs: 3")]
    found = runs(
        f"random: {{{RATE}}}, runs: 3, grid: {{optimizer.name: [sgd, adam]}}, zip: {{epochs: [1, 2]}}, seeds: 2"
    )
    assert [
        (each.seed, each.optimizer.lr, each.optimizer.name, each.epochs) for each in (run.config for run in found)
    ] == [
        (seed, rate, name, epochs) for seed in (0, 1) for rate in rates for name in ("sgd", "adam") for epochs in (1, 2)
    ]


@pytest.mark.parametrize(
    "choice", ["optimizer.name: {choice: [sgd, adam]}", "optimizer: {choice: [{name: sgd}, {name: adam}]}"]
)
def test_a_section_that_is_drawn_keeps_the_keys_that_vary_below_it(runs, choice):
    found = runs(f"grid: {{optimizer.lr: [0.5]}}, random: {{{choice}}}, runs: 2", "--optimizer.name", "sgd")
    assert {(run.config.optimizer.name, run.config.optimizer.lr) for run in found} == {("sgd", 0.5), ("adam", 0.5)}


def test_nested_keys_are_dotted_ones_and_leave_the_rest_of_their_section(runs):
    rest = ("--optimizer.momentum", "0.7")
    nested = runs("random: {optimizer: {name: sgd, lr: {log_uniform: [1e-4, 1]}}}, runs: 3", *rest)
    assert [run.id for run in nested] == [run.id for run in runs(f"random: {{{RATE}}}, runs: 3", *rest)]
    assert {run.config.optimizer.momentum for run in nested} == {0.7}


def test_no_setting_comes_twice_and_rules_exclude_drawn_ones(runs):
    found = runs("random: {epochs: {integer: [1, 6]}}, runs: 6, exclude: [{epochs: 4}]")
    assert sorted(run.config.epochs for run in found) == [1, 2, 3, 5, 6]


@pytest.mark.parametrize(
    ("sweep", "message"),
    [
        (f"random: {{{RATE}}}", "sweep.runs: missing"),
        ("runs: 3", "sweep.runs: it is for sweep.random"),
        ("seed: 3", "give sweep.seeds"),
        (f"random: {{{RATE}}}, runs: 1000000000", "sweep.runs: .*100,?000"),
        (f"random: {{{RATE}}}, runs: 1000, seeds: 101", "101,000 combinations"),
        (f"random: {{{RATE}}}, runs: 2, grid: {{optimizer.lr: [1]}}", "in random and in grid"),
        ("random: {optimizer: {choice: [{lr: 2}]}}, runs: 1, grid: {optimizer.lr: [1]}", "also drawn with optimizer"),
        (f"random: {{{RATE}, optimizer: {{lr: {{choice: [1]}}}}}}, runs: 1", "optimizer.lr is given twice"),
        ("random: {run_dir: {choice: [a]}}, runs: 1", "leave it out of random"),
        ("random: {epochs: [1, 2]}, runs: 2", "not a distribution; write one of"),
        ("random: {epochs: {normal: [1, 2]}}, runs: 2", "not a distribution"),
        ("random: {epochs: {choice: []}}, runs: 2", "one value or more"),
        ("random: {epochs: {choice: [1, 2]}}, runs: 3", "only 2 different"),
        ("random: {epochs: {integer: [1, 2.5]}}, runs: 2", "two whole numbers"),
        ("random: {epochs: {integer: [true, 2]}}, runs: 2", "two whole numbers"),
        ("random: {epochs: {integer: [2, 1]}}, runs: 2", "the first below"),
        ("random: {epochs: {uniform: [1, 9]}}, runs: 50", r"\Aepochs: "),
        ("random: {optimizer.lr: {uniform: [0, .nan]}}, runs: 2", "numbers from"),
        ("random: {optimizer.lr: {log_uniform: [-4, 0]}}, runs: 2", "not their logarithms"),
    ],
)
def test_mistakes_are_told_briefly(runs, sweep, message):
    with pytest.raises(ConfigError) as caught:
        runs(sweep)
    assert re.search(message, caught.value.problems[0])
    assert len(caught.value.problems) <= 4
