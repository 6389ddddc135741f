"""Loggers as users meet them: `structlearn train`, and what TensorBoard and a stand-in for W&B's service then have."""

import json
import sys
from dataclasses import asdict

import psutil
import pytest
from wandb_stand_in import HISTORY, SUMMARY, serving

from structlearn.analysis import load
from structlearn.analysis.exports.history import iter_histories
from structlearn.analysis.grouping import group_runs
from structlearn.hpc.config.checks.all_checks import check_config
from structlearn.hpc.config.loading import resolve_config
from structlearn.hpc.config.sections.loggers import TensorBoardLogger, WandbLogger, missing_library_warnings
from structlearn.hpc.reporting import loggers
from structlearn.hpc.reporting.loggers import RunLoggers
from structlearn.hpc.runtime.errors import ConfigError

# Not importorskip: every process that collects this file would spend seconds on importing wandb.
pytestmark = pytest.mark.skipif(bool(missing_library_warnings(["tensorboard", "wandb"])), reason="needs both libraries")

RUN = ("--run_dir=run", "--model.widths=[8]", "--record.every_steps=20", "--json", "--progress=none")
RUN += ("--optimizer.name=sgd",)
RUN += ("--callbacks=[preemption:Preempt]",)
PREEMPTION = """
import os, psutil, signal, structlearn, sys
from structlearn.hpc.reporting import loggers

# Limits that a busy machine does not reach. Without Python's option -P, the loggers get a warm start.
loggers.STOP_TIMEOUT_S = loggers.FINISH_TIMEOUT_S = 300
loggers._COMMAND = (sys.executable, "-c", '''
from structlearn.analysis.exports import follow
follow._EXIT_TIMEOUT_S = follow._CONNECT_TIMEOUT_S = 300
follow.main()
''')

def spread(outputs, targets):  # a built-in metric would load torchmetrics on each rank, for seconds
    return outputs.std()

class Preempt(structlearn.Callback):
    def on_epoch_end(self, *_):
        if os.path.exists("preempt"):
            os.remove("preempt")
            for process in (*psutil.Process().children(), psutil.Process()):
                process.send_signal(signal.SIGTERM)
"""


def curves_of_record(run_dir):
    curves = {}
    for point in next(iter_histories(load(run_dir))).points:
        for tag, value in point.values.items():
            curves.setdefault(tag, []).append((point.at, value))
    return curves


def curves_of_tensorboard(run_dir):
    from tensorboard.backend.event_processing.event_accumulator import EventAccumulator

    events = EventAccumulator(str(run_dir / "tensorboard"), purge_orphaned_data=False).Reload()
    return {tag: [(each.step, each.value) for each in events.Scalars(tag)] for tag in events.Tags()["scalars"]}


@pytest.mark.slow
def test_a_preempted_run_on_two_ranks_continues_the_curves_of_both_loggers(ranks, tmp_path, monkeypatch):
    (tmp_path / "preemption.py").write_text(PREEMPTION)
    (tmp_path / "preempt").touch()
    monkeypatch.chdir(tmp_path)
    given = ("-m", "structlearn.jobs", "train", *RUN, "--epochs=3", "--metrics=[preemption:spread]")
    given += ("--loggers=[tensorboard, {name: wandb, project: mine, tags: [a]}]",)
    with serving(tmp_path) as server:
        stopped = ranks(2, *given, env=server.env)
        sent_at_stop = [row["epoch"] for run in server.runs.values() for row in run[HISTORY] if "epoch" in row]
        done = ranks(2, *given, env=server.env)
    assert (stopped.returncode, done.returncode) == (75, 0), stopped.stderr + done.stderr
    assert [json.loads(each.stdout)["epochs"] for each in (stopped, done)] == [1, 3]
    assert set(sent_at_stop) == {1}
    assert done.stderr.count("loggers:") == done.stderr.count("loggers: wandb writes to http://127.0.0.1") == 1
    (sent,), events = server.runs.values(), curves_of_tensorboard(tmp_path / "run")
    expected = curves_of_record(tmp_path / "run")
    assert {"epochs/valid_loss", "epochs/valid_spread", "steps/loss"} <= expected.keys()
    for tag, points in expected.items():
        assert [number for point in events[tag] for number in point] == pytest.approx(sum(points, ()), rel=1e-6)
        if tag != "profile/checkpoint":  # a checkpoint does not hold its own duration
            assert [(row.get("epoch") or row["step"], row[tag]) for row in sent[HISTORY] if tag in row] == points
    accuracy = json.loads(done.stdout)["test_accuracy"]
    assert sent[SUMMARY][-1]["result/test_accuracy"] == accuracy
    assert events["result/test_accuracy"] == [(0, pytest.approx(accuracy))]
    assert (sent["project"], sent["displayName"], sent["tags"], sent["exitcode"]) == ("mine", "run", ["a", "done"], 0)
    assert json.loads(sent["config"])["model.widths"]["value"] == "[8]"


@pytest.mark.slow
def test_loggers_added_to_a_finished_run_get_all_of_it_and_wandb_goes_offline_without_a_login(train, tmp_path):
    (tmp_path / "preemption.py").write_text(PREEMPTION)
    assert train(*RUN, "--epochs=2").returncode == 0
    before = load(tmp_path / "run").runs["run_id"][0]
    with serving(tmp_path) as server:
        done = train(*RUN, "--epochs=2", "--loggers=[tensorboard, wandb]", env=server.env | {"WANDB_API_KEY": ""})
    assert done.returncode == 0
    (line,) = done.stderr.splitlines()
    assert "wandb cannot connect, and writes an offline run" in line
    assert not server.runs
    (file,) = (tmp_path / "run/wandb").glob("offline-run-*/*.wandb")
    assert b"epochs/valid_loss" in file.read_bytes()
    assert [epoch for epoch, _ in curves_of_tensorboard(tmp_path / "run")["epochs/valid_loss"]] == [1, 2]
    assert load(tmp_path / "run").runs["run_id"][0] == before
    assert train(*RUN, "--epochs=2", "--seed=1", "--run_dir=other").returncode == 0
    assert group_runs(load([tmp_path / "run", tmp_path / "other"]).runs)["group"].nunique() == 1


@pytest.fixture
def attempt(tmp_path, capsys, monkeypatch):
    """Start and end an attempt with one logger; return the lines that the user gets."""
    monkeypatch.setattr(loggers, "FINISH_TIMEOUT_S", 1000.0)

    def run(logger, stopping=False, timeout_s=1000.0):
        with RunLoggers([asdict(logger)], tmp_path, lambda: {"epoch": 0}, lambda: stopping, timeout_s) as started:
            started.start({"epoch": 0})
            started.start({"epoch": 0})
        out, err = capsys.readouterr()
        assert not out
        return err.splitlines()

    (tmp_path / "logs").mkdir()
    return run


def test_a_logger_that_cannot_write_is_reported_once(attempt, tmp_path):
    (tmp_path / "tensorboard").touch()
    (line,) = attempt(TensorBoardLogger())
    assert "loggers: tensorboard failed (FileExistsError" in line
    assert "Traceback" in (tmp_path / "logs/tensorboard.log").read_text()
    assert (tmp_path / "logs/output.log").read_text() == f"{line}\n"


def test_a_logger_that_cannot_start_is_reported_once(attempt, tmp_path):
    (tmp_path / "logs").rmdir()
    (line,) = attempt(TensorBoardLogger())
    assert "loggers: tensorboard cannot start ([Errno 2]" in line


@pytest.mark.parametrize("limits", [{"stopping": True}, {"timeout_s": 0.1}])
def test_a_logger_that_hangs_is_killed(attempt, monkeypatch, limits):
    monkeypatch.setattr(loggers, "_COMMAND", ("sleep", "1000"))
    monkeypatch.setattr(loggers, "STOP_TIMEOUT_S", 0.1)
    (line,) = attempt(TensorBoardLogger(), **limits)
    assert "loggers: tensorboard did not finish within" in line
    assert not [child for child in psutil.Process().children() if child.name() == "sleep"]


def test_a_missing_library_is_named_even_beside_a_folder_of_that_name(attempt, tmp_path, monkeypatch):
    (tmp_path / "wandb").mkdir()
    monkeypatch.delitem(sys.modules, "wandb", raising=False)
    monkeypatch.setattr(sys, "path", [str(tmp_path)])
    (line,) = attempt(WandbLogger(mode="offline"))
    assert "pip install 'structlearn[wandb]'" in line


@pytest.mark.parametrize(
    ("given", "names"), [("TensorBoard", ["tensorboard"]), ("wandb,tensorboard", ["wandb", "tensorboard"])]
)
def test_names_need_no_brackets(given, names):
    assert [logger.name for logger in resolve_config({"loggers": given}).loggers] == names


@pytest.mark.parametrize(
    ("given", "message"),
    [
        (["tensorbord"], "loggers.0.name: got 'tensorbord'; did you mean tensorboard"),
        (["wandb", "WandB"], "wandb is listed 2 times"),
        ([{"name": "wandb", "project": "team/x"}], "loggers.0.project: got 'team/x'.*goes into entity"),
    ],
)
def test_mistakes_in_the_section_are_named(given, message):
    with pytest.raises(ConfigError, match=message):
        check_config(resolve_config({"loggers": given}), None, 1)
