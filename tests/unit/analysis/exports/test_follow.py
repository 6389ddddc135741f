"""Loggers while a record grows, and after a kill has left it with epochs that no checkpoint covers."""

import json
import os
import subprocess
import sys
import time
from dataclasses import asdict

import pytest
from wandb_stand_in import HISTORY, serving

from structlearn.analysis.exports.follow import open_live_run
from structlearn.analysis.exports.history import HistoryPoint, RunHistory, points_until
from structlearn.analysis.exports.wandb_run import ENVIRONMENT
from structlearn.hpc.config.sections.loggers import TensorBoardLogger, WandbLogger, missing_library_warnings
from structlearn.hpc.reporting.loggers import RunLoggers

ATTEMPTS = """
import json, pathlib, sys
from structlearn.analysis.exports import follow
from structlearn.analysis.exports.history import HistoryPoint, RunHistory

follow._CONNECT_TIMEOUT_S = 300
options, *attempts = json.loads(sys.argv[1])
for resumed_at, saved, state, losses in attempts:
    live = follow.open_live_run(options, pathlib.Path("wandb").absolute(), {"epoch": resumed_at}, print)
    points = [HistoryPoint(epoch, "epoch", epoch, {"loss": loss}) for epoch, loss in enumerate(losses, 1)]
    run = RunHistory("run", "id", state, {}, {}, points)
    live.update(run, {"epoch": saved})
    live.finish(None if state == "running" else run)
"""
"""Several attempts of a run, in one process: to load and start wandb takes seconds."""


def history(*losses):
    points = [HistoryPoint(epoch, "epoch", epoch, {"loss": loss}) for epoch, loss in enumerate(losses, 1)]
    return RunHistory("run", "id", "running", {"lr": 0.1}, {}, points)


def test_an_open_tensorboard_loses_the_points_that_a_run_has_replaced(tmp_path):
    pytest.importorskip("tensorboard")
    from tensorboard.backend.event_processing.plugin_event_accumulator import EventAccumulator
    from tensorboard.util.tensor_util import make_ndarray

    def attempt():
        return open_live_run({"name": "tensorboard"}, tmp_path, {"epoch": 0}, print)

    def shown(live, *losses):
        live.update(history(*losses), {"epoch": 0})
        return [float(make_ndarray(each.tensor_proto)) for each in viewer.Reload().Tensors("loss")]

    viewer, first, second = EventAccumulator(str(tmp_path)), attempt(), attempt()
    assert shown(first, 4) == [4]
    assert shown(first, 4, 3, 2) == [4, 3, 2]
    first.finish(None)
    assert shown(second, 4, 5) == [4, 5]
    assert shown(second, 6) == [6]
    second.update(history(7), {"epoch": 0})
    assert shown(second, 8) == [8]  # replaced twice since TensorBoard last looked
    for file in tmp_path.iterdir():
        os.utime(file, (0, 0))
    assert shown(second, 9) == [9]
    second.finish(None)
    assert sorted(bool(file.read_bytes()) for file in tmp_path.iterdir()) == [False, True]


def test_a_new_event_file_sorts_after_the_one_that_it_replaces(tmp_path, monkeypatch):
    pytest.importorskip("tensorboard")
    for host in ("node9", "node10", "node1"):
        monkeypatch.setattr("socket.gethostname", lambda host=host: host)
        live = open_live_run({"name": "tensorboard"}, tmp_path, {"epoch": 0}, print)
        live.update(history(4), {"epoch": 0})
        live.finish(None)
    assert [bool(file.read_bytes()) for file in sorted(tmp_path.iterdir())] == [False, False, True]


def test_a_second_log_in_the_same_epoch_is_appended(tmp_path):
    pytest.importorskip("tensorboard")
    live = open_live_run({"name": "tensorboard"}, tmp_path, {"epoch": 0}, print)
    for values in ({"epochs/seconds": 1, "train": 3}, {"epochs/seconds": 2, "train": 3, "valid": 4}):
        live.update(history()._replace(points=[HistoryPoint(1, "epoch", 1, values)]), {"epoch": 0})
    live.finish(None)
    (file,) = tmp_path.iterdir()
    assert b"valid" in file.read_bytes()


def test_steps_are_covered_up_to_the_end_of_the_saved_epoch_unless_a_step_is_given():
    epochs = [HistoryPoint(0, "epoch", epoch, {"epochs/step": 10 * epoch}) for epoch in (1, 2)]
    run = history()._replace(points=epochs + [HistoryPoint(0, "step", step, {}) for step in (5, 10, 15, 20)])
    assert [point.at for point in points_until(run, {"epoch": 0})] == []
    assert [point.at for point in points_until(run, {"epoch": 1})] == [1, 5, 10]
    assert [point.at for point in points_until(run, {"epoch": 0, "step": 15})] == [5, 10, 15]


@pytest.mark.slow
@pytest.mark.skipif(bool(missing_library_warnings(["wandb"])), reason="needs wandb")
def test_the_server_gets_no_point_twice_and_none_that_is_trained_again(tmp_path, cold):
    killed, resumed, from_scratch = (0, 2, "running", [9, 8, 7, 6]), (2, 3, "stopped", [9, 8, 5]), (0, 0, "done", [4])
    attempts = json.dumps([asdict(WandbLogger()), killed, resumed, from_scratch])
    with serving(tmp_path) as server:
        env = cold | ENVIRONMENT | server.env
        subprocess.run([sys.executable, "-P", "-c", ATTEMPTS, attempts], env=env, cwd=tmp_path, check=True)
    sent = [[(row["epoch"], row["loss"]) for row in run[HISTORY]] for run in server.runs.values()]
    assert sent == [[(1, 9), (2, 8), (3, 5)], [(1, 4)]]


@pytest.mark.slow
def test_points_appear_before_the_run_ends(tmp_path, write_run):
    pytest.importorskip("tensorboard")
    (tmp_path / "logs").mkdir()
    with RunLoggers([asdict(TensorBoardLogger())], tmp_path, lambda: {"epoch": 0}, lambda: False) as loggers:
        loggers.start({"epoch": 0})
        write_run(tmp_path / "new", state="running").replace(tmp_path / "record.h5")
        until = time.monotonic() + 120
        while not any(b"epochs/valid_loss" in file.read_bytes() for file in tmp_path.glob("tensorboard/*")):
            assert time.monotonic() < until
            time.sleep(0.1)
