"""Halving and the report over runs whose losses are different measures."""

import json

import numpy as np
import pytest
import yaml

from structlearn.analysis import load
from structlearn.analysis.compare.comparable_runs import split_by_task
from structlearn.analysis.grouping import group_runs
from structlearn.analysis.html_report.page_content import summary_line
from structlearn.analysis.setting_labels import SettingLabels
from structlearn.hpc.config.loading import resolve_config
from structlearn.jobs.clusters.backends import query_run_states
from structlearn.jobs.commands.submit import submit_sweep
from structlearn.jobs.sweep.file import expansion
from structlearn.jobs.sweep.file.halving_rule import losses_differ
from structlearn.jobs.sweep.planning.plan import Plan
from structlearn.jobs.sweep.state.sweep_folder import SweepFolder


@pytest.fixture
def sweep_file(tmp_path):
    """Return a function that writes a sweep with halving over a regression with targets of 0 and 1."""
    inputs = np.random.default_rng(0).normal(size=(300, 3))
    np.savez(tmp_path / "rows.npz", x=inputs, y=(inputs.sum(1) > 0).astype(float))

    def write(loss, grid, **data):
        values = {
            "run_dir": str(tmp_path / "sweep"),
            "epochs": 4,
            "optimizer": {"name": "sgd"},
            "data": {"name": "tabular", "root": str(tmp_path / "rows.npz"), "task": "regression", **data},
            "model": {"name": "mlp", "widths": [8]},
            "loss": loss,
            "sweep": {"grid": grid, "halving": {"metric": "valid_loss", "factor": 2, "from_epochs": 2}},
        }
        (tmp_path / "sweep.yaml").write_text(yaml.safe_dump(values))
        return tmp_path / "sweep.yaml"

    return write


def searched(path):
    """Run a sweep. Return the labels of the runs that are done, the status of its halving, and its records."""
    assert submit_sweep(path, (), "debug", dry_run=False, as_json=True) == 0
    folder = SweepFolder(path.parent / "sweep")
    states = query_run_states(folder)
    done = sorted(state.label for state in states if state.kind == "done")
    return done, Plan(folder).summarize(states)["halving"], load(folder.path)


def test_the_better_model_wins_and_not_the_smaller_loss(sweep_file, capsys):
    done, status, records = searched(sweep_file({"name": "torch.nn:HuberLoss"}, {"loss.delta": [1e-4, 1.0]}))
    assert "cannot be compared" in capsys.readouterr().err
    assert (done, status["best"]["label"]) == (["delta=1"], "delta=1")
    assert records.runs.loc[records.runs["valid_loss"].idxmin(), "config.loss.options.delta"] == 1e-4
    (task,) = split_by_task(group_runs(records.runs.assign(state="done", averaged=True)), SettingLabels())
    assert (task.chosen_by, task.ranked["config.loss.options.delta"].tolist()) == ("valid_task_loss", [1, 1e-4])
    assert status["best"]["score"] == pytest.approx(task.ranked["valid_task_loss"].iloc[0])


def test_without_a_common_measure_no_run_is_stopped_and_none_is_the_best(sweep_file):
    loss = {"name": "torch.nn:PoissonNLLLoss"}  # its outputs are logarithms
    done, status, records = searched(sweep_file(loss, {"loss.full": [False, True]}))
    assert (len(done), status["best"]) == (2, None)
    assert "cannot be compared" in json.dumps(status)
    assert "cannot be compared" in summary_line(records, SettingLabels())
    assert len(split_by_task(group_runs(records.runs), SettingLabels())) == 2


@pytest.mark.parametrize(("loss", "differ"), [(None, False), ({"name": "torch.nn:L1Loss"}, True)])
def test_standardized_targets_change_the_measure_of_a_custom_loss_only(loss, differ):
    data = [{"name": "my:data", "standardize_targets": each} for each in (True, False)]
    assert losses_differ([resolve_config({"loss": loss, "data": each}) for each in data]) is differ


def test_a_sweep_that_began_with_standardized_targets_keeps_its_runs(sweep_file):
    sweep = {"name": "torch.nn:HuberLoss"}, {"seed": [0, 1]}
    before = expansion.load_sweep(sweep_file(*sweep, standardize_targets=True), ["--defaults_version", "15"])
    assert expansion.load_sweep(sweep_file(*sweep)).runs != before.runs
    for run in before.runs:
        (before.folder / run.id).mkdir(parents=True)
    after = expansion.load_sweep(sweep_file(*sweep))
    assert [(run.id, run.config.data) for run in after.runs] == [(run.id, run.config.data) for run in before.runs]
