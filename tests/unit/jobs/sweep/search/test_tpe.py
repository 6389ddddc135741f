"""The sampler alone: spaces as parameters, and what it learns from a history."""

import math
import statistics

import pytest

from structlearn.jobs.sweep.file.random_search import sample_settings
from structlearn.jobs.sweep.search.results import mean_result
from structlearn.jobs.sweep.search.tpe.sampler import (
    STARTUP_SETTINGS,
    Result,
    build_setting,
    find_parameters,
    suggest_setting,
)

NESTED = {
    "optimizer": {
        "choice": [
            {"name": "sgd", "lr": {"log_uniform": [0.01, 1]}, "momentum": {"uniform": [0, 0.9]}},
            {"name": "adam", "lr": {"log_uniform": [1e-4, 0.01]}},
            None,
        ]
    },
    "widths": [{"log_integer": [8, 512]}, 7, {"choice": [{"integer": [-3, 3]}, [True, {"choice": ["a", "b"]}]]}],
    "only": {"choice": [1]},
}
LINE = {"x": {"uniform": [0, 1]}}


def search(space, result, runs, seed=0, accept=lambda _: True):
    history = []
    while len(history) < runs and (found := suggest_setting(space, history, accept, seed=seed, runs=runs)):
        history.append((found[0], result(found[0])))
    return [setting for setting, _ in history]


def test_a_setting_is_rebuilt_from_its_parameters() -> None:
    for setting in sample_settings(NESTED, 50, 0):
        assert build_setting(NESTED, find_parameters(NESTED, setting).__getitem__) == setting


@pytest.mark.parametrize(
    "change",
    [{"optimizer": {"name": "adam", "lr": 0.5}}, {"widths": [8, 7]}, {"widths": [8.5, 7, 0]}, {"only": True}, {"z": 1}],
)
def test_a_setting_outside_the_space_has_no_parameters(change) -> None:
    assert find_parameters(NESTED, sample_settings(NESTED, 1, 0)[0] | change) is None


def test_it_begins_as_random_search_and_depends_on_the_seed_but_not_on_the_order_of_keys(capfd) -> None:
    def result(setting):
        return Result("done", 1, setting["widths"][0])

    found = search(NESTED, result, 25)
    assert found[:STARTUP_SETTINGS] == sample_settings(NESTED, STARTUP_SETTINGS, 0)
    assert not any(each in sample_settings(NESTED, 25, 0) for each in found[STARTUP_SETTINGS:])
    assert found == search(dict(reversed(NESTED.items())), result, 25) != search(NESTED, result, 25, seed=1)
    assert capfd.readouterr() == ("", "")


def test_it_beats_random_search() -> None:
    space = {"x": {"log_uniform": [1e-5, 1]}, "y": {"uniform": [0, 1]}, "z": {"integer": [1, 50]}}

    def loss(setting):
        return (math.log10(setting["x"]) + 2) ** 2 + 9 * (setting["y"] - 0.7) ** 2 + (setting["z"] / 10 - 1) ** 2

    learned = [min(map(loss, search(space, lambda each: Result("done", 1, loss(each)), 40, seed))) for seed in range(5)]
    plain = [min(map(loss, sample_settings(space, 40, seed))) for seed in range(5)]
    assert statistics.median(learned) < statistics.median(plain) / 2


@pytest.mark.parametrize(
    "result",
    [
        pytest.param(lambda x: Result("paused", 1, x), id="by the score at a rung"),
        pytest.param(lambda x: Result("paused", 3 if x < 0.3 else 1, 9.0 if x < 0.3 else 0.0), id="by the rung"),
        pytest.param(lambda x: Result("done", 1, 9.0) if x < 0.3 else Result("paused", 1, 0.0), id="done first"),
        pytest.param(lambda x: Result("done", 1, 9.0) if x < 0.3 else Result("failed"), id="failed last"),
    ],
)
def test_paused_and_failed_settings_steer_it(result) -> None:
    history = [(each, result(each["x"])) for each in reversed(sample_settings(LINE, 50, 0))]
    found = [suggest_setting(LINE, history, bool, seed=seed, runs=99)[0]["x"] for seed in range(8)]
    assert max(found) < 0.35


def test_a_small_space_is_used_up_without_repeats_or_rejected_settings() -> None:
    space = {"n": {"integer": [1, 16]}}
    found = search(space, lambda each: Result("done", 1, each["n"]), 16, accept=lambda each: each["n"] != 2 or None)
    assert sorted(each["n"] for each in found) == [1, *range(3, 17)]


@pytest.mark.parametrize(
    ("runs", "setting"),
    [
        ([("done", 9, 1.0), ("done", 9, 3.0), ("cancelled",)], ("done", 9, 2.0)),
        ([("done", 9, 1.0), ("paused", 3, 3.0)], ("paused", 6, 2.0)),
        ([("done", 9, 1.0), ("failed", 2)], ("paused", 0, 1.0)),
        ([("done", 9, 1.0), ("open",)], ("open",)),
        ([("failed",), ("cancelled",)], ("failed",)),
        ([("cancelled",)], ("cancelled",)),
    ],
)
def test_the_result_of_a_setting_is_the_mean_of_its_runs(runs, setting) -> None:
    assert mean_result([Result(*each) for each in runs]) == Result(*setting)
