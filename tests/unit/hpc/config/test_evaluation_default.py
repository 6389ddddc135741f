"""The default of `evaluation.samples` on text: it follows the run, and is one number in a sweep."""

import json

import numpy as np
import pytest

from structlearn.hpc.config.frozen_config import freeze_config
from structlearn.hpc.config.identity import compute_run_id
from structlearn.hpc.config.loading import resolve_config, resolve_for_resume
from structlearn.hpc.config.run_length import with_known_steps
from structlearn.jobs.sweep.file.defaults import save_defaults_version
from structlearn.jobs.sweep.file.expansion import expand_sweep, load_sweep_source

DATA = {"name": "tokens", "root": "train.bin", "length": 128, "batch_size": 8}
RUN = {"data": DATA, "model": {"name": "llama"}}


@pytest.mark.parametrize("length", [{"tokens": 51_200}, {"tokens": 10**6}, {"steps": 1001}, {"tokens": 10**11}])
@pytest.mark.parametrize("every_steps", [None, 1000])
@pytest.mark.parametrize("ranks", [1, 8])
def test_a_run_scores_no_more_than_it_trains_on(length, every_steps, ranks):
    config = with_known_steps(resolve_config(RUN | length | {"evaluation": {"every_steps": every_steps}}), ranks)
    assert config.evaluation.subset == "first"
    assert 2 * config.evaluation.samples * config.epochs <= config.steps * 8 * ranks


@pytest.mark.parametrize(
    ("keys", "samples"),
    [
        ({"tokens": 1_024_000}, 200),
        ({"steps": 10}, 2048 // 128),
        ({"tokens": 10**12, "accumulate": 512}, 10_485_760 // 128),
        ({"tokens": {"per_parameter": 20}, "evaluation": {"every_steps": 500}}, 1000),
        ({"epochs": 3, "data": DATA | {"name": "text", "train_size": 400}}, 100),
        ({"epochs": 3}, None),
        ({"steps": 1000, "evaluation": {"samples": None}}, None),
        ({"steps": 1000, "evaluation": {"samples": 7}}, 7),
        ({"steps": 1000, "defaults_version": 13}, None),
        ({"steps": 1000, "data": {"name": "digits"}}, None),
    ],
)
def test_the_number_of_samples(keys, samples):
    assert resolve_config(RUN | keys).evaluation.samples == samples


@pytest.mark.parametrize("first", [{}, {"defaults_version": 13}, {"evaluation": {"samples": None}}])
def test_a_begun_run_keeps_its_samples_when_it_is_extended(first):
    begun = resolve_config(RUN | {"tokens": 10**6} | first)
    assert compute_run_id(resolve_for_resume(RUN | {"tokens": 10**6}, begun)) == compute_run_id(begun)
    assert resolve_for_resume(RUN | {"tokens": 10**7, "accumulate": 2}, begun).evaluation == begun.evaluation


@pytest.fixture
def expand(tmp_path, monkeypatch):
    """A function that returns the runs' `evaluation.samples` for a grid, and leaves what a submission would."""
    monkeypatch.chdir(tmp_path)
    np.zeros(100_000, "<u2").tofile("train.bin")

    def expand_grid(grid, **keys):
        (tmp_path / "sweep.yaml").write_text(json.dumps(RUN | keys | {"run_dir": "runs", "sweep": {"grid": grid}}))
        expanded = expand_sweep(source := load_sweep_source(tmp_path / "sweep.yaml"))
        (expanded.folder / "sweep").mkdir(parents=True, exist_ok=True)
        save_defaults_version(expanded.folder, expanded.defaults_version, source.default_keys)
        for run in expanded.runs:
            freeze_config(run.config)
        return {run.config.evaluation.samples for run in expanded.runs}

    return expand_grid


def test_the_runs_of_a_sweep_score_the_same_samples_also_when_some_are_added(expand):
    assert expand({"tokens": [1_024_000, 4_096_000], "data.batch_size": [4, 8]}) == {200}
    assert expand({"tokens": [512_000, 4_096_000]}) == {200}
    assert expand({"tokens": [512_000]}, evaluation={"samples": 9}) == {9}
    assert expand({"tokens": [512_000]}) == {200}
    assert expand({"tokens": [10_240_000]}) == {2000}  # no run of the earlier files is left
    assert expand({"tokens": [1_024_000, 10_240_000]}) == {2000}


def test_a_begun_sweep_keeps_all_samples_even_if_it_has_lost_its_number(expand, tmp_path):
    grid = {"tokens": [1_024_000, 4_096_000]}
    assert expand(grid, defaults_version=13) == expand(grid) == {None}
    (tmp_path / "runs/sweep/defaults.json").unlink()
    assert expand(grid) == {None}


def submit_for_samples(tmp_path, keys, **sweep):
    """Return the numbers of the runs or trials, and of the file. Leave what a submission would."""
    (tmp_path / "sweep.yaml").write_text(json.dumps(RUN | keys | {"run_dir": "runs", "sweep": sweep}))
    expanded = expand_sweep(source := load_sweep_source(tmp_path / "sweep.yaml"))
    (expanded.folder / "sweep").mkdir(parents=True, exist_ok=True)
    save_defaults_version(expanded.folder, expanded.defaults_version, source.default_keys)
    for run in expanded.runs:
        freeze_config(run.config)
        if run.variant:
            (expanded.folder / run.id / "variant.json").write_text(json.dumps({"name": run.variant.name}))
    return {run.config.evaluation.samples for run in expanded.runs}, source.values.get("evaluation", {}).get("samples")


@pytest.mark.usefixtures("expand")
@pytest.mark.parametrize(
    ("length", "proxy", "expected"),
    [
        ({"tokens": 10_240_000}, 1_024_000, ({200}, 1000)),
        ({"tokens": 1_024_000}, 10_240_000, ({200}, 200)),
        ({"epochs": 3}, 1_024_000, ({200}, None)),
    ],
)
def test_a_short_proxy_does_not_shrink_the_scores_of_final_runs(tmp_path, length, proxy, expected):
    def submit(batches):
        variants = {"A": {"tune": {"data.batch_size": batches}}}
        return submit_for_samples(tmp_path, length, tuning={"proxy": {"tokens": proxy}}, variants=variants)

    assert submit([4, 8]) == submit([4, 8]) == submit([4, 8, 3]) == expected


@pytest.mark.usefixtures("expand")
def test_a_second_file_in_the_folder_scores_the_same_samples(tmp_path):
    first, second = {"A": {"tokens": 1_024_000}}, {"B": {"tokens": 4_096_000}}
    for variants in (first, second, first | second):
        assert submit_for_samples(tmp_path, {}, variants=variants) == ({200}, 200)


def test_contexts_of_different_lengths_score_the_same_tokens(expand):
    assert expand({"data.length": [32, 128]}, tokens=1_024_000) == {800, 200}
