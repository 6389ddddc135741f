"""``submit --rehearse``: which short runs stand for a sweep, what they go through, and what is made of their costs."""

import json
import shutil
from dataclasses import replace
from pathlib import Path

import pytest

from structlearn import analysis
from structlearn.hpc.config import yaml_io
from structlearn.hpc.config.checks.all_checks import check_config
from structlearn.hpc.config.loading import resolve_config
from structlearn.hpc.config.rehearsal_log import LaunchCosts, read_launch_costs
from structlearn.hpc.files.checkpoints.manager import CheckpointManager
from structlearn.hpc.files.model_files import measure_paths
from structlearn.hpc.runtime.errors import ConfigError, RunError
from structlearn.jobs.commands import rehearse
from structlearn.jobs.commands.submit import submit_sweep
from structlearn.jobs.rehearsal.estimate import training_seconds
from structlearn.jobs.rehearsal.short_runs import group_into_kinds
from structlearn.jobs.sweep.file.expansion import load_sweep
from structlearn.jobs.sweep.state.attempts import read_attempts
from structlearn.jobs.sweep.state.sweep_folder import SweepFolder

EXAMPLE = Path(__file__).parents[4] / "examples" / "imagenet" / "sweep.yaml"
BUDGET = {"name": "budget", "flops": 0.5}
CANNOT_RESUME = """
class Hook:
    def on_train_start(self, context):
        if context.step:
            raise ValueError("cannot resume")
"""
SHIFTS = """
import random

class Unsaved:
    count = 0
    def on_step_end(self, context):
        self.count += 1
        context.model.head.bias.data[0] += 0.001 * self.count

class Saved(Unsaved):
    def state_dict(self):
        return {"count": self.count}
    def load_state_dict(self, state):
        self.count = state["count"]

class Unseeded:
    def on_step_end(self, context):
        context.model.head.bias.data[0] += 0.01 * random.SystemRandom().random()
"""
LAUNCH = LaunchCosts(
    steps_per_pass=1000, split_counts={"valid": 100, "test": 400}, step_s=[1.0] * 20, sample_s=0.1, epoch_end_s=[3.0],
    checkpoint_s=[7.0],
)  # fmt: skip


@pytest.fixture
def sweep(tmp_path):
    def write(**values):
        path = tmp_path / "sweep.yaml"
        values.setdefault("optimizer", {"name": "sgd"})
        path.write_text(yaml_io.dump_yaml({"run_dir": str(tmp_path / "runs" / "sweep"), **values}))
        return path

    return write


@pytest.fixture
def rehearsed(sweep, capsys):
    """(exit code, report)."""

    def run(*, cluster="debug", dry_run=False, **values):
        code = rehearse.rehearse_sweep(sweep(**values), [], cluster, dry_run=dry_run, as_json=True)
        return code, json.loads(capsys.readouterr().out)

    return run


def test_a_rehearsal_estimates_all_runs_and_leaves_nothing(rehearsed, tmp_path):
    code, report = rehearsed(sweep={"seeds": 3}, resources={"cpus_per_rank": 2})
    (kind,) = report["kinds"]
    assert (code, report["failed"], kind["runs"]) == (0, 0, 3)
    assert report["core_hours"] == 2 * report["hours"]
    assert kind["host_bytes"] > 10**8
    assert report["disk_bytes"] > 10**5
    assert "expected disk space" in rehearse.format_report(report)
    assert list((tmp_path / "runs").iterdir()) == []


@pytest.mark.slow
@pytest.mark.parametrize("keep_models", [True, False])
def test_the_forecast_is_near_what_a_tuned_study_takes(rehearsed, tmp_path, monkeypatch, keep_models):
    tuning = {"keep_models": keep_models, "proxy": {"epochs": 2}}
    _, report = rehearsed(
        epochs=4,
        model={"name": "mlp", "widths": [512, 256]},
        data={"batch_size": 256},
        optimizer={"name": "sgd", "lr": 0.05, "momentum": 0.9},
        checkpoint={"every_epochs": 1, "keep": 3},
        sweep={"seeds": 2, "tuning": tuning, "variants": {"SGD": {"tune": ["optimizer.lr"]}}},
    )
    assert ("keep_models" in rehearse.format_report(report)) == keep_models
    folder, sizes, remove_old = tmp_path / "runs" / "sweep", [], CheckpointManager._remove_old

    def measure_and_remove(manager):
        sizes.append(measure_paths([folder]))
        remove_old(manager)

    monkeypatch.setattr(CheckpointManager, "_remove_old", measure_and_remove)
    assert submit_sweep(tmp_path / "sweep.yaml", [], "debug", dry_run=False, as_json=False) == 0
    left = measure_paths([folder])
    measured = {"disk_bytes": left.bytes, "disk_files": left.files}
    measured |= {"peak_bytes": max(size.bytes for size in sizes), "peak_files": max(size.files for size in sizes)}
    for key, value in measured.items():
        assert 1 / 1.5 < report[key] / value < 1.5, key
    assert report["limit_bytes"] > report["peak_bytes"]


def test_trials_that_a_proxy_lets_two_searches_share_are_forecast_once(rehearsed):
    tuned = {"tuning": {"proxy": {"epochs": 1}}, "variants": {"SGD": {"tune": ["optimizer.lr"]}}}
    one, two = (
        rehearsed(optimizer={"name": "sgd", "lr": 0.05}, sweep={"grid": {"epochs": lengths}, **tuned})[1]
        for lengths in ([2], [2, 3])
    )
    assert two["expected_trial_runs"] == one["expected_trial_runs"] > 0
    assert two["disk_files"] > one["disk_files"]


def test_one_kind_is_cut_and_resumed_while_another_fails_to_resume(rehearsed, tmp_path, monkeypatch):
    (tmp_path / "cannot_resume.py").write_text(CANNOT_RESUME)
    monkeypatch.syspath_prepend(tmp_path)
    code, report = rehearsed(sweep={"zip": {"callbacks": [["cannot_resume:Hook"], None], "pruning": [None, BUDGET]}})
    broken, pruned = report["kinds"]
    assert (code, report["failed"]) == (1, 1)
    assert "cannot resume" in broken["error"]
    assert "cannot resume" in Path(broken["log"]).read_text()
    assert "FAILED callbacks=" in rehearse.format_report(report)
    assert "hours" in pruned
    assert "hours" not in report

    folder = SweepFolder(Path(broken["log"]).parents[2])
    run_dir = folder.run_dir(list(folder.runs())[1])
    assert [attempt.how for attempt in read_attempts(run_dir)] == ["paused", "done"]
    first, second = read_launch_costs(run_dir)
    assert [len(costs) for costs in (first.step_s, first.cut_s, second.step_s, second.cut_s)] == [20, 4, 20, 0]
    assert first.steps_per_pass == (1797 - sum(first.split_counts.values())) // 32
    assert first.split_counts["test"] > 8 * 32  # not only those that it has evaluated

    shutil.copytree(run_dir, tmp_path / "runs" / "real")
    assert len(analysis.load(tmp_path / "runs").runs) == 1  # the kept rehearsal is no result
    assert len(analysis.load(folder.path).runs) == 3  # with the twin of the run that has a callback


@pytest.mark.parametrize(("name", "verdict"), [("Saved", "same"), ("Unsaved", "different"), ("Unseeded", "unknown")])
def test_lost_state_is_reported_and_randomness_is_not_taken_for_it(rehearsed, tmp_path, monkeypatch, name, verdict):
    (tmp_path / "shifts.py").write_text(SHIFTS)
    monkeypatch.syspath_prepend(tmp_path)
    code, report = rehearsed(callbacks=[f"shifts:{name}"], model={"name": "mlp", "widths": [8]}, pruning=BUDGET)
    assert (code, report["kinds"][0]["resume"]) == (0, verdict)
    assert f"shifts:{name}" in rehearse.format_report(report)


def test_a_kind_that_waits_for_its_data_is_told_the_key(rehearsed, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.setattr("structlearn.jobs.rehearsal.estimate.MAX_DATA_SHARE", 0.0)
    (tmp_path / "listed.py").write_text("import torch\nload = lambda: [(torch.rand(3), n % 2) for n in range(99)]")
    _, report = rehearsed(data={"name": "listed:load"}, epochs=1)
    (kind,) = report["kinds"]
    assert "data.workers" in kind["data_advice"]
    assert kind["data_advice"] in rehearse.format_report(report)


def test_a_run_that_diverges_has_failed(rehearsed):
    code, report = rehearsed(optimizer={"name": "sgd", "lr": 1e30})
    assert (code, report["kinds"][0]["error"]) == (1, "it diverged within 40 steps")


def test_seeds_lengths_and_rates_make_no_new_kind(rehearsed, tmp_path):
    grid = {"optimizer.lr": [0.1, 0.2], "epochs": [5, 9], "optimizer.momentum": [0.0, 0.9], "model.width": [0.5, 1.0]}
    _, report = rehearsed(sweep={"seeds": 2, "grid": grid}, dry_run=True)
    assert [kind["runs"] for kind in report["kinds"]] == [8] * 4
    assert report["kinds"][0]["label"] == "momentum=0 width=0.5"
    assert not (tmp_path / "runs").exists()


def test_three_drawn_widths_stand_for_all_but_each_listed_value_is_tried(rehearsed, sweep):
    random = {"model.width": {"uniform": [0.1, 2]}, "optimizer.lr": {"log_uniform": [0.001, 1]}}
    search = {"runs": 8, "random": random, "grid": {"data.batch_size": [4, 8, 16, 32]}}
    _, report = rehearsed(sweep=search, dry_run=True)
    assert [kind["runs"] for kind in report["kinds"]] == [2, 4, 2] * 4
    widths = sorted({run.config.model.width for run in load_sweep(sweep(sweep=search)).runs})
    tried = [float(kind["label"].rpartition("=")[2]) for kind in report["kinds"]]
    assert tried == [widths[0], widths[4], widths[7]] * 4


@pytest.mark.parametrize(
    ("proxy", "kinds"), [({"epochs": 1}, {"A": 31}), ({"data.batch_size": 8}, {"A (trials)": 30, "A": 1})]
)
def test_trials_that_are_a_kind_of_their_own_are_named(rehearsed, proxy, kinds):
    sweep = {"seeds": 1, "tuning": {"proxy": proxy}, "variants": {"A": {"tune": ["optimizer.lr"]}}}
    _, report = rehearsed(dry_run=True, sweep=sweep)
    assert {kind["label"]: kind["runs"] for kind in report["kinds"]} == kinds


@pytest.mark.parametrize(("free", "models", "is_named"), [(99, 6, True), (99, 4, False), (9, 4, True), (9, 0, False)])
def test_the_key_is_named_if_the_trials_models_take_most_or_the_disk_is_too_small(free, models, is_named):
    sizes = {"disk_bytes": 10, "peak_bytes": 12, "free_bytes": free, "trial_model_bytes": models}
    report = {"folder": "runs", "kinds": [], "failed": 0, **sizes}
    assert ("keep_models" in rehearse.format_report(report)) == is_named


def test_the_imagenet_example_has_25_kinds_with_its_resources(tmp_path, monkeypatch, capsys):
    monkeypatch.setattr("structlearn.jobs.sweep.file.training_runs.check_config", lambda *_: None)  # it has no data
    assert rehearse.rehearse_sweep(EXAMPLE, [], "slurm", dry_run=True, as_json=True) == 0
    counts = sorted(kind["runs"] for kind in json.loads(capsys.readouterr().out)["kinds"])
    assert counts == [3] * 17 + [3 + 30] * 8  # trials differ from their final runs only in their length
    kinds = group_into_kinds(load_sweep(EXAMPLE).runs, tmp_path)
    assert kinds[0].short_run.resources == replace(kinds[0].runs[0].resources, timeout_min=62)


@pytest.mark.parametrize(
    "values",
    [
        {"schedule": {"name": "cosine", "warmup_epochs": 5}, "loggers": ["tensorboard"]},
        {"steps": 9000, "schedule": {"name": "wsd", "warmup_steps": 500, "decay_steps": 900}},
        {"pruning": BUDGET | {"until_step": 200}},
        {"pruning": {"name": "scalp", "target": {"flops": 0.5, "until_step": 200}}, "optimizer": {"name": "auto"}},
        {"pruning": {"name": "scalp", "every_epochs": 5}},
        {"model": {"binarize": "features.2", "binarize_after": 5}, "answer": "last"},
    ],
)
def test_what_counts_steps_or_epochs_fits_into_the_short_run(values, sweep, tmp_path):
    (kind,) = group_into_kinds(load_sweep(sweep(**values)).runs, tmp_path)
    config = kind.short_run.config
    check_config(config, None, 1)
    assert (config.steps, config.epochs, config.loggers) == (40, 2, ())


@pytest.mark.parametrize(
    ("values", "costs", "expected"),
    [
        ({}, {}, 10_000 + 10 * 3 + 10 * 50 + 2 * 7),
        ({"steps": 500}, {"steps_per_pass": None}, 500 + 10 * 3 + 10 * 50 + 2 * 7),
        ({"evaluation": {"every_epochs": 4, "samples": 200}}, {}, 10_000 + 10 * 3 + 3 * 30 + 2 * 7),
        ({"checkpoint": {"every_steps": 400}}, {}, 10_000 + 10 * 3 + 10 * 50 + 35 * 7),
        ({}, {"final_evaluations": 8}, 10_000 + 10 * 3 + 18 * 50 + 2 * 7),
        ({}, {"step_s": [3.0, 1.0], "cut_s": [5.0], "max_cuts": 20}, 20_000 + 10 * 3 + 10 * 100 + 2 * 7 + 20 * 5),
    ],
)
def test_costs_are_scaled_to_the_whole_run(values, costs, expected):
    assert training_seconds(resolve_config(values), [replace(LAUNCH, **costs)]) == pytest.approx(expected)


def test_a_rejected_submission_leaves_nothing(rehearsed, tmp_path, monkeypatch):
    def reject(*_):
        raise RunError("invalid partition")

    monkeypatch.setattr(rehearse, "submit_runs", reject)
    with pytest.raises(RunError, match="invalid partition"):
        rehearsed(cluster="local")
    assert list((tmp_path / "runs").iterdir()) == []


def test_a_script_is_refused(rehearsed):
    with pytest.raises(ConfigError, match="a script cannot be shortened"):
        rehearsed(command="python train.py")
