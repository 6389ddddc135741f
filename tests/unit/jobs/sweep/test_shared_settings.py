"""The seeds of a setting share its resolution and its checks, and each still gets the run that it would get alone."""

from pathlib import Path
from unittest.mock import Mock

import pytest

from structlearn.hpc.config import yaml_io
from structlearn.hpc.config.loading import config_to_dict, config_to_yaml, resolve_config
from structlearn.hpc.runtime.errors import ConfigError
from structlearn.jobs.sweep.file import script_runs, training_runs
from structlearn.jobs.sweep.file.expansion import build_run, load_sweep, load_sweep_source
from structlearn.jobs.sweep.file.run_kind import hash_run, typed_key

RATES = "optimizer: {name: sgd}\nsweep: {seeds: 5, grid: {optimizer.lr: [0.1, 0.2]}}"


@pytest.fixture(autouse=True)
def _in_empty_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def write_sweep(text):
    Path("sweep.yaml").write_text(f"run_dir: runs\n{text}\n")
    return Path("sweep.yaml")


def count_calls(monkeypatch, owner, name):
    spy = Mock(wraps=getattr(owner, name))
    monkeypatch.setattr(owner, name, spy)
    return spy


def test_a_setting_is_resolved_hashed_and_checked_once_for_all_its_seeds(monkeypatch):
    names = ("resolve_config", "run_identity", "check_config")
    spies = [count_calls(monkeypatch, training_runs, name) for name in names]
    assert len(load_sweep(write_sweep(RATES)).runs) == 10
    assert [spy.call_count for spy in spies] == [2, 2, 2]


def test_one_run_needs_no_other_setting(monkeypatch):
    spy = count_calls(monkeypatch, training_runs, "resolve_config")
    source = load_sweep_source(write_sweep(RATES))
    build_run(source, source.combinations()[-1], 1)
    assert spy.call_count == 1


@pytest.mark.parametrize(
    "text",
    [
        RATES,
        "Seed: 7\nsteps: 30\nsweep: {seeds: [3, 0], grid: {resources.ranks: [1, 2]}}",
        "sweep: {grid: {seed: [2, 03, 4], epochs: [1, 2]}}",
        "model: {name: 'json:loads'}\nsweep: {seeds: 2, grid: {model.option: [1, 1.0, true, '1']}}",
    ],
)
def test_each_run_equals_the_one_that_is_built_alone(text):
    path = write_sweep(text)
    runs = load_sweep(path).runs
    combinations = load_sweep_source(path).combinations()
    for run, combination in zip(runs, combinations, strict=True):
        alone = build_run(load_sweep_source(path), combination, run.config.defaults_version)
        assert config_to_yaml(run.config) == config_to_yaml(alone.config)
        assert run.id == alone.id == hash_run(training_runs.run_identity(run.config), run.resources.ranks)


def test_a_cache_key_tells_unquoted_words_from_text():
    unquoted, quoted = yaml_io.parse_yaml("[{a: [042]}, {a: ['042']}]", "text")
    assert unquoted == quoted
    assert typed_key(unquoted) != typed_key(quoted)


@pytest.mark.parametrize("seed", ["-1", "true", "1.5", "many"])
def test_a_bad_seed_is_refused_after_a_good_one(seed):
    with pytest.raises(ConfigError, match=r"^seed: "):
        load_sweep(write_sweep(f"sweep: {{grid: {{seed: [0, {seed}]}}}}"))


def test_the_folder_of_a_later_seed_is_checked():
    last = load_sweep(write_sweep(RATES)).runs[-1]
    Path("runs").mkdir()
    Path(last.config.run_dir).touch()
    with pytest.raises(ConfigError, match=r"is a file.*\(in lr=0.2 seed=4\)"):
        load_sweep(write_sweep(RATES))


def test_a_finished_seed_does_not_excuse_the_missing_weights_of_a_new_one(monkeypatch):
    Path("weights.safetensors").touch()
    path = write_sweep("model: {name: mlp, weights: weights.safetensors}\nsweep: {seeds: 2, grid: {epochs: [1]}}")
    first = load_sweep(path).runs[0]
    first.freeze()
    Path("weights.safetensors").unlink()
    monkeypatch.setattr("structlearn.hpc.config.checks.pretrained_checks.is_resumable", Path.exists)
    with pytest.raises(ConfigError, match=r"there is no weights.safetensors.*\(in epochs=1 seed=1\)"):
        load_sweep(path)


def test_a_setting_is_checked_for_each_number_of_ranks():
    with pytest.raises(ConfigError, match="ranks=1000"):
        load_sweep(write_sweep("data: {name: digits}\nsweep: {seeds: 2, grid: {resources.ranks: [1, 1000]}}"))


def test_a_command_is_parsed_once_but_the_script_of_each_seed_is_looked_for(monkeypatch):
    spy = count_calls(monkeypatch, script_runs.CommandTemplate, "parse")
    Path("train0.py").touch()
    Path("train1.py").touch()
    with pytest.raises(ConfigError, match=r"^command: train2.py: no such file"):
        load_sweep(write_sweep("command: python train{seed}.py\nsweep: {seeds: 3}"))
    assert spy.call_count == 1


@pytest.mark.parametrize("text", ["two\nlines\n\n", "long " * 50, "042", "\u2028é", ""])
def test_a_configuration_is_written_as_pyyaml_writes_it_whole(text):
    config = resolve_config({"model": {"name": "json:loads", "options": {"a": text, "b": [1, 1.0, True, {}]}}})
    assert config_to_yaml(config) == yaml_io.dump_yaml(config_to_dict(config))
