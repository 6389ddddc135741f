"""After a change of a configured run's `monitor`, a sweep has the results of a fresh folder."""

import json
import shutil
from contextlib import nullcontext
from pathlib import Path

import h5py
import pytest
import torch
from safetensors.torch import load_file

import structlearn
from structlearn import analysis
from structlearn.analysis.paper.comparison import load_comparison
from structlearn.hpc.run_folder import read_status, try_lock_folder
from structlearn.hpc.runtime.errors import RunError
from structlearn.hpc.trained.export_model import export_run
from structlearn.jobs import cli
from structlearn.jobs.clusters import backends
from structlearn.jobs.commands.collect import collect_sweep
from structlearn.jobs.commands.status import print_status
from structlearn.jobs.sweep.state import selection_rule
from structlearn.jobs.sweep.state.sweep_folder import SweepFolder
from tests.support.stepped_cluster import KilledError
from tests.unit.jobs.sweep.test_selection_rule import (  # noqa: F401 - `project` is a fixture
    CASES,
    TIMES,
    TRAINING,
    TrainingCluster,
    files,
    have_same_weights,
    project,
    submit,
)

BY_LOSS = TRAINING
BY_ACCURACY = TRAINING | {"monitor": None}
RATES = {"optimizer.lr": [0.03, 0.1, 0.2]}


@pytest.fixture
def trained(monkeypatch):
    """The folders of the runs that have been started."""
    run_dirs, run_once = [], backends.run_once

    def run_and_note(run_dir, *arguments):
        run_dirs.append(run_dir)
        return run_once(run_dir, *arguments)

    monkeypatch.setattr(backends, "run_once", run_and_note)
    monkeypatch.setattr("os.fsync", lambda _: None)
    monkeypatch.setattr("structlearn.jobs.commands.submit.check_custom_code", lambda *_, **__: None)  # it takes seconds
    return run_dirs


def wanted(folder="runs"):
    runs = sorted(SweepFolder(Path(folder)).runs().values(), key=lambda run: run.label)
    return [Path(folder, run.id) for run in runs if not run.obsolete]


def results(folder="runs"):
    """Return what the commands show of the wanted runs. Labels stand for the ids, which follow from the history."""
    records, hidden = analysis.load(folder), [*TIMES, "run", "run_id"]
    labels = {run.id: run.label for run in SweepFolder(Path(folder)).runs().values() if not run.obsolete}
    runs = records.runs[records.runs["run"].isin(list(labels))].sort_values("run", key=lambda ids: ids.map(labels))
    runs = runs.drop(columns=hidden, errors="ignore")
    rows = json.loads(runs.to_json(orient="records", default_handler=str))
    return {
        # Trials that no longer compete are loaded too, and may add columns.
        "runs": [{key: value for key, value in row.items() if value not in (None, "", "{}")} for row in rows],
        "statuses": [
            {key: value for key, value in read_status(run).items() if key not in hidden} for run in wanted(folder)
        ],
        "table": sorted(map(labels.get, load_comparison(folder).finished["run"])),
        "cells": [
            (list(map(labels.get, cell.trial_runs)), cell.winner and (cell.winner.setting, cell.winner.score))
            for cell in records.study.cells
        ],
    }


def selected_epoch(run_dir):
    status = read_status(run_dir)
    return status.get("answer_epoch", status["epoch"])


INDEPENDENT = {
    "plain": {},
    "last": {"answer": "last"},
    "metric": {"metrics": ["f1"], "monitor": {"name": "valid_f1", "mode": "max"}},
    "dropout": {"regularizers": [{"name": "dropout"}]},
    "variational": {"regularizers": [{"name": "variational"}]},
    "target": {"pruning": {"name": "norm", "target": {"flops": 0.6}}},
    "watched_loss": {"early_stopping": {"patience": 3}, "schedule": {"name": "plateau", "patience": 0}},
    "watched_accuracy": CASES["phases"] | {"monitor": "valid_accuracy"},
    **{name: CASES[name] for name in ("auto", "swa", "sizes", "custom_pruner", "ticket")},
}


@pytest.mark.parametrize("case", INDEPENDENT)
def test_a_finished_run_follows_the_monitor_both_ways(case, trained):
    values = TRAINING | INDEPENDENT[case]
    submit(values, "with")
    submit(values, "without", monitor=None)
    fresh = {folder: results(folder) for folder in ("with", "without")}
    if case == "plain":
        assert selected_epoch(*wanted("with")) != selected_epoch(*wanted("without"))
    submit(values, "with", monitor=None)
    submit(values, "without")
    assert (results("with"), results("without")) == (fresh["without"], fresh["with"])
    submit(values, "with")
    assert results("with") == fresh["with"]
    assert len(trained) == 2


@pytest.mark.parametrize(
    ("values", "reason"),
    [
        ({"early_stopping": {"patience": 2}}, "early_stopping"),
        ({"schedule": {"name": "plateau"}}, "plateau"),
        (CASES["phases"], "pruning.name"),
        ({"regularizers": [{"name": "dropout", "rate": "auto"}]}, "regularizers.0"),
        ({"optimizer": {"name": "adamw", "weight_decay": "auto"}}, "optimizer.weight_decay"),
    ],
    ids=["early_stopping", "plateau", "pruning", "strength", "weight_decay"],
)
def test_a_training_that_follows_the_monitor_is_repeated_and_keeps_one_row(values, reason, trained, capsys):
    values = TRAINING | values | {"epochs": 3, "sweep": {"variants": {"A": {}}}}
    submit(values)
    submit(values, monitor="valid_accuracy")
    assert any("must train again" in line and reason in line for line in capsys.readouterr().err.splitlines())
    assert len(trained) == 2
    assert load_comparison("runs").finished["run"].tolist() == [trained[1].name]


@pytest.mark.parametrize("tune", [RATES, ["optimizer.lr"]], ids=["listed", "climbed"])
def test_a_study_has_the_scores_the_winner_and_the_cost_of_a_fresh_folder(tune, trained):
    sweep = {"seeds": 1, "variants": {"A": {"tune": tune}}}
    submit(BY_ACCURACY, "fresh", sweep=sweep)
    submit(BY_LOSS, sweep=sweep)
    before = results()
    submit(BY_ACCURACY, sweep=sweep)
    assert results() == results("fresh")
    warnings = [warning for warning in load_comparison("runs").warnings if "replaced" not in warning]
    assert warnings == load_comparison("fresh").warnings
    listed = SweepFolder(Path("runs")).runs()
    labels = [listed[run_dir.name].label for run_dir in trained if run_dir.parent.name == "runs"]
    assert len(set(labels)) == len(labels), "no setting has trained twice"
    count = len(trained)
    submit(BY_LOSS, sweep=sweep)
    assert (results(), len(trained)) == (before, count)


@pytest.mark.parametrize("change", [{"monitor": None}, {"answer": "last"}], ids=["monitor", "answer"])
def test_an_earlier_winner_that_wins_again_in_a_job_has_the_new_rule(change, trained, tmp_path, monkeypatch):
    def sweep(*rates):
        return {"seeds": 1, "variants": {"A": {"tune": {"optimizer.lr": list(rates)}}}}

    submit(TRAINING | change, "fresh", sweep=sweep(0.1, 1e-6, 1e-7))
    submit(TRAINING, sweep=sweep(0.1, 1e-5))
    submit(TRAINING, sweep=sweep(1e-5, 1e-6))
    trained.clear()
    cluster = TrainingCluster(tmp_path, monkeypatch)
    submit(TRAINING | change, cluster="slurm", sweep=sweep(0.1, 1e-6, 1e-7))
    cluster.finish()
    assert len(trained) == 1
    assert results() == results("fresh")


SEARCHES = {
    "halving": {"grid": {"optimizer.lr": [0.01, 0.03, 0.1, 0.2]}, "halving": {"from_epochs": 4, "factor": 2}},
    "tpe": {"sampler": "tpe", "runs": 3, "random": {"optimizer.lr": {"log_uniform": [0.01, 0.3]}}},
}


@pytest.mark.parametrize("search", SEARCHES)
@pytest.mark.parametrize("change", [{"monitor": None}, {"answer": "last"}], ids=["monitor", "answer"])
def test_a_search_ranks_its_runs_by_the_new_rule(search, change, trained, capsys):
    def ranking(folder):
        capsys.readouterr()
        print_status(Path(folder), everything=False, as_json=True)
        about = json.loads(capsys.readouterr().out)
        return (about.get("halving") or about["search"])["best"] | {"runs": None}  # ids follow from the history

    values = TRAINING | {"sweep": SEARCHES[search]}
    submit(values | change, "fresh")
    submit(values)
    before = ranking("runs")
    trained.clear()
    submit(values | change)
    assert ranking("runs") == ranking("fresh") != before
    assert sorted(analysis.load("runs").runs["run"]) == sorted(run_dir.name for run_dir in wanted())
    assert len(wanted()) == len(wanted("fresh"))
    assert all(len(read_status(run_dir)["curves"]["train_loss"]) == 8 for run_dir in trained), "only promotions train"
    submit(values)
    if search == "halving" and "monitor" in change:  # the run that accuracy has promoted ends with the lowest loss
        (promoted,) = trained
        before |= {"label": "lr=0.01", "score": read_status(promoted)["valid_loss"]}
    assert ranking("runs") == before


@pytest.mark.parametrize("case", ["plain", "watched_loss"])
def test_a_paused_run_resumes_to_the_result_of_a_fresh_folder(case, trained):
    values = BY_LOSS | INDEPENDENT[case]
    submit(values, "fresh", sweep={"grid": RATES})
    submit(values, monitor=None, sweep={"grid": RATES, "halving": {"from_epochs": 4, "factor": 3}})
    submit(values, sweep={"grid": RATES})
    resumed = [run_dir for run_dir in wanted() if run_dir.name in {started.name for started in trained[3:]}]
    assert resumed
    assert len(list(Path("runs").glob("*/record.h5"))) == 3
    assert results() == results("fresh")


@pytest.mark.parametrize("is_training", [False, True], ids=["queued", "training"])
def test_a_run_with_a_job_has_the_new_monitor_at_its_end(is_training, trained, tmp_path, monkeypatch):
    submit(BY_LOSS, "fresh")
    cluster = TrainingCluster(tmp_path, monkeypatch)
    submit(BY_ACCURACY, cluster="slurm")
    (run_dir,) = wanted()
    with try_lock_folder(run_dir) if is_training else nullcontext():
        submit(BY_LOSS, cluster="slurm")
    cluster.finish()
    assert trained[1:] == [run_dir.absolute()]
    assert results() == results("fresh")
    with pytest.raises(RunError, match="was not kept") if is_training else nullcontext():
        assert have_same_weights("runs", "fresh")


def exported(run_dir, name):
    with pytest.MonkeyPatch.context() as patched:
        patched.setattr("sys.argv", ["structlearn", "export", str(run_dir), "--out", f"{name}.safetensors"])
        with pytest.raises(SystemExit) as end:
            cli.main()
    assert not end.value.code
    return load_file(f"{name}.safetensors")


def are_equal(first, second):
    return first.keys() == second.keys() and all(torch.equal(first[name], second[name]) for name in first)


def test_export_and_load_have_the_reported_model_or_refuse(capsys):
    submit(BY_ACCURACY)
    (run_dir,) = wanted()
    epochs = [selected_epoch(run_dir)]
    submit(BY_LOSS)
    assert wanted() == [run_dir]
    epochs.append(selected_epoch(run_dir))
    for use in (
        structlearn.load,
        structlearn.evaluate,
        lambda folder: export_run(folder, "safetensors", Path("other")),
    ):
        with pytest.raises(RunError, match=f"epoch {epochs[1]}, .* epoch {epochs[0]};"):
            use(run_dir)
    submit(BY_ACCURACY)
    structlearn.load(run_dir)
    submit(BY_LOSS, answer="last")
    submit(BY_LOSS, "fresh", answer="last")
    capsys.readouterr()
    assert are_equal(exported(run_dir, "changed"), exported(*wanted("fresh"), "fresh"))
    assert "not kept" not in capsys.readouterr().err


@pytest.mark.parametrize("is_added_later", [False, True])
def test_a_run_trains_again_if_another_variant_needs_a_model_that_is_gone(is_added_later, capsys):
    sweep = {"variants": {"A": {}, "B": {"model.weights": {"variant": "A"}, "epochs": 1}}}
    submit(BY_LOSS, "fresh", sweep=sweep)
    submit(BY_ACCURACY, sweep=sweep)
    if is_added_later:
        submit(BY_LOSS, sweep={"variants": {"A": {}}})
    submit(BY_LOSS, sweep=sweep)
    assert "were not kept" in capsys.readouterr().err
    assert results()["statuses"] == results("fresh")["statuses"]


def test_a_variant_starts_from_a_finished_run_that_has_the_right_model(trained):
    sweep = {"variants": {"A": {}, "B": {"model.weights": {"variant": "A"}, "epochs": 1}}}
    submit(BY_ACCURACY, sweep=sweep)
    submit(BY_ACCURACY, sweep=sweep, monitor="valid_accuracy")
    assert [SweepFolder(Path("runs")).runs()[run_dir.name].variant.name for run_dir in trained] == ["A", "B", "B"]
    assert read_status(trained[1])["test_loss"] == read_status(trained[2])["test_loss"]


@pytest.mark.parametrize("then", [BY_LOSS, BY_ACCURACY], ids=["changed", "undone"])
def test_a_kill_at_any_write_is_harmless(then, trained, monkeypatch):
    submit(BY_ACCURACY, "original")
    shutil.copytree("original", "runs")
    submit(then)
    expected, survived, is_killed, replace = results(), 0, True, Path.replace
    while is_killed:
        shutil.rmtree("runs")
        shutil.copytree("original", "runs")
        moves = []

        def move_or_die(source, target, moves=moves, survived=survived):
            if len(moves) >= survived:
                raise KilledError
            moves.append(replace(source, target))

        with monkeypatch.context() as patched:
            patched.setattr(Path, "replace", move_or_die)
            patched.setattr(Path, "rename", move_or_die)
            try:
                submit(BY_LOSS)
                is_killed = False
            except KilledError:
                survived += 1
        submit(then)
        assert results() == expected
    assert survived > 4
    assert len(trained) == 1


def test_a_dry_run_counts_and_an_unchanged_monitor_opens_no_record(capsys, monkeypatch):
    values = TRAINING | {"epochs": 1, "sweep": {"seeds": 2}}
    submit(values)
    before = files()
    capsys.readouterr()
    submit(values, monitor=None, dry_run=True)
    said = capsys.readouterr()
    assert "2 finished runs" in said.err
    assert "nothing to submit" in said.out
    assert files() == before
    submit(values, monitor=None)
    collect_sweep(Path("runs"), Path("all.h5"), as_json=False)
    assert sorted(analysis.load("all.h5").runs["run"]) == sorted(run_dir.name for run_dir in wanted())
    capsys.readouterr()
    monkeypatch.setattr(h5py, "File", lambda *_, **__: pytest.fail("an HDF5 file was opened"))
    submit(values, monitor=None)
    assert not capsys.readouterr().err


def test_a_file_with_both_monitors_shows_both_and_keeps_its_runs(trained):
    submit(BY_LOSS)
    for _ in range(2):
        submit(BY_LOSS, sweep={"grid": {"monitor": ["valid_accuracy", "valid_loss"]}})
        assert [read_status(run_dir)["monitor"] for run_dir in trained] == ["valid_loss", "valid_accuracy"]
        assert len(results()["table"]) == 2


def test_a_lost_record_is_restored_under_the_new_monitor():
    submit(BY_ACCURACY)
    submit(BY_LOSS)
    (run_dir,) = wanted()
    before = read_status(run_dir)
    (run_dir / "record.h5").unlink()
    assert submit(BY_LOSS) == 0
    assert all(read_status(run_dir)[key] == before[key] for key in ("monitor", "answer_epoch", "test_loss"))


def test_outdated_results_are_not_selected_again(trained):
    values = TRAINING | CASES["custom_pruner"] | {"epochs": 1}
    submit(values)
    Path("halving_pruner.py").write_text(Path("halving_pruner.py").read_text().replace("24", "20"))
    submit(values, monitor=None, outdated=True)
    assert len(trained) == 2
    assert "monitor" not in read_status(*wanted())


def test_a_rule_that_cannot_be_written_is_reported_and_follows_later(trained, monkeypatch, capsys):
    def fail(*_):
        raise OSError("no space")

    submit(BY_LOSS, epochs=1)
    with monkeypatch.context() as patched:
        patched.setattr(selection_rule, "write_atomically", fail)
        submit(BY_ACCURACY, epochs=1)
    assert "no space" in capsys.readouterr().err
    submit(BY_ACCURACY, epochs=1)
    assert "monitor" not in read_status(*trained)
