"""A length in tokens in sweep files: grids, variants, proxies, halving, and the forecast of a rehearsal."""

import numpy as np
import pytest
import yaml

from structlearn.hpc.config.rehearsal_log import LaunchCosts
from structlearn.hpc.runtime.errors import ConfigError
from structlearn.jobs.ranks.python_api import train
from structlearn.jobs.rehearsal.estimate import count_steps, with_measured_steps
from structlearn.jobs.rehearsal.short_runs import STEPS, group_into_kinds
from structlearn.jobs.sweep.file.expansion import load_sweep
from structlearn.jobs.sweep.file.run_labels import label_on_proxy

RUN = {
    "run_dir": "runs",
    "data": {"name": "tokens", "root": "train.bin", "length": 8, "batch_size": 4},
    "model": {"name": "gpt"},
    "optimizer": {"name": "adam"},
}
TUNED = {"A": {"tune": {"optimizer.lr": [0.1]}}}


@pytest.fixture
def expand(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    (np.arange(4096) % 5).astype("<u2").tofile("train.bin")

    def runs(sweep, common=RUN, **values):
        (tmp_path / "sweep.yaml").write_text(yaml.safe_dump({**common, **values, "sweep": sweep}, sort_keys=False))
        return load_sweep(tmp_path / "sweep.yaml").runs

    return runs


def lengths(runs):
    return [(run.config.length_key, run.config_with_steps.steps) for run in runs]


@pytest.mark.parametrize(
    "sweep",
    [
        {"grid": {"steps": [2, 4], "tokens": [3200]}},
        {"variants": {"A": {"tokens": 3200, "epochs": 2}}},
        {"variants": {"A": {"tokens": {"per_parameter": 2}, "steps": 2}}},
    ],
)
def test_tokens_beside_another_length_are_refused(expand, sweep):
    with pytest.raises(ConfigError, match="one length"):
        expand(sweep)


def test_python_refuses_tokens_beside_another_length(tmp_path):
    with pytest.raises(ConfigError, match="one length"):
        train(run_dir=tmp_path, tokens=500, steps=2)


def test_a_variant_replaces_the_length_of_the_one_that_it_extends(expand):
    variants = {
        "A": {"steps": 2},
        "B": {"extends": "A", "tokens": 3200},
        "C": {"extends": "A", "grid": {"tokens": [64]}},
    }
    assert lengths(expand({"variants": variants})) == [("steps", 2), ("tokens", 100), ("tokens", 2)]


def test_a_grid_of_tokens_replaces_the_length_of_the_file(expand):
    runs = expand({"grid": {"tokens": [3.2e3, 3200, 6400]}}, steps=7)
    assert lengths(runs) == [("tokens", 100), ("tokens", 200)]
    runs = expand({"grid": {"tokens.per_parameter": [5, 20]}}, tokens=3200)
    assert [(run.config.tokens.per_parameter, run.epochs) for run in runs] == [(5, 0), (20, 0)]


def test_variants_train_equally_long_unless_they_have_their_own_length(expand):
    variants = {
        "A": {},
        "B": {"accumulate": 2, "resources.ranks": 2},
        "C": {"steps": 7},
        "D": {"extends": "C", "tokens": {"per_parameter": 1}},
        "E": {"extends": "D", "steps": 9},
    }
    expected = [("tokens", 100), ("tokens", 25), ("steps", 7), ("tokens", None), ("steps", 9)]
    assert lengths(expand({"variants": variants}, tokens=3200)) == expected
    with pytest.raises(ConfigError, match="it sets steps, but the sweep also varies tokens"):
        expand({"variants": {"C": {"steps": 7}}, "grid": {"tokens": [64]}})


@pytest.mark.parametrize(
    ("grid", "proxy", "length"),
    [
        ({"tokens.per_parameter": [20]}, {"steps": 6}, ("steps", 6)),
        ({"tokens.per_parameter": [20]}, {"tokens": 64}, ("tokens", 2)),
        ({"steps": [20]}, {"tokens": 64}, ("tokens", 2)),
    ],
)
def test_a_proxy_replaces_the_length_also_in_the_label(grid, proxy, length, expand):
    (trial,) = expand({"grid": grid, "variants": TUNED, "tuning": {"proxy": proxy}})
    assert lengths([trial]) == [length]
    assert "=20" not in label_on_proxy(trial, proxy)


def test_tokens_is_a_key_like_any_other_for_a_script(expand):
    script = {"run_dir": "runs", "command": "echo {tokens} {epochs}", "epochs": 3}
    (run,) = expand({"grid": {"tokens": ["words"]}, "variants": {"A": {"epochs": 2}}}, script)
    assert (run.dotted_values()["tokens"], run.epochs) == ("words", 2)


def test_halving_compares_runs_after_equal_tokens(expand):
    sweep = {"grid": {"data.batch_size": [3, 4, 8]}, "halving": {}}
    assert [run.epochs for run in expand(sweep, tokens=6400)] == [10, 10, 10]
    with pytest.raises(ConfigError, match="from 240 to 640 tokens"):
        expand(sweep, tokens=6400, evaluation={"every_steps": 10})
    with pytest.raises(ConfigError, match=r"tokens\.per_parameter leaves open"):
        expand(sweep, tokens={"per_parameter": 20})


def test_one_short_run_forecasts_all_lengths(expand, tmp_path):
    runs = expand({"grid": {"tokens": [6400, {"per_parameter": 20}]}})
    (kind,) = group_into_kinds(runs, tmp_path)
    assert lengths([kind.short_run]) == [("steps", STEPS)]
    launches = [LaunchCosts(steps_per_pass=9, split_counts={}, parameters=800)]
    assert [count_steps(with_measured_steps(run, launches), launches) for run in runs] == [200, 500]
