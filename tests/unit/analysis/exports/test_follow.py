"""Loggers while a record grows, and after a kill has left it with epochs that no checkpoint covers."""

import time
from dataclasses import asdict

import pytest
from wandb_stand_in import HISTORY, serving

from structlearn.analysis.exports.history import HistoryPoint, RunHistory, points_until
from structlearn.analysis.exports.live_runs import open_live_run
from structlearn.hpc.config.sections.loggers import TensorBoardLogger, WandbLogger
from structlearn.hpc.loggers import RunLoggers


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
    second.finish(None)
    assert sorted(bool(file.read_bytes()) for file in tmp_path.iterdir()) == [False, True]


def test_steps_are_covered_up_to_the_end_of_the_saved_epoch_unless_a_step_is_given():
    epochs = [HistoryPoint(0, "epoch", epoch, {"epochs/step": 10 * epoch}) for epoch in (1, 2)]
    run = history()._replace(points=epochs + [HistoryPoint(0, "step", step, {}) for step in (5, 10, 15, 20)])
    assert [point.at for point in points_until(run, {"epoch": 0})] == []
    assert [point.at for point in points_until(run, {"epoch": 1})] == [1, 5, 10]
    assert [point.at for point in points_until(run, {"epoch": 0, "step": 15})] == [5, 10, 15]


@pytest.mark.slow
def test_the_server_gets_no_point_twice_and_none_that_is_trained_again(tmp_path, write_run, monkeypatch):
    pytest.importorskip("wandb")
    run_dir = tmp_path / "run"
    (run_dir / "logs").mkdir(parents=True)

    def attempt(resumed_at, saved, **record):
        with RunLoggers([asdict(WandbLogger())], run_dir, lambda: {"epoch": saved}, lambda: False) as loggers:
            loggers.start({"epoch": resumed_at})
            write_run(tmp_path / f"{resumed_at}-{saved}", **record).replace(run_dir / "record.h5")
        return [[(row["epoch"], row["epochs/valid_loss"]) for row in run[HISTORY]] for run in server.runs.values()]

    with serving(tmp_path) as server:
        for name, value in server.env.items():
            monkeypatch.setenv(name, value)
        (killed,) = attempt(0, 2, epochs=4, state="running", quality=0.4)
        assert [epoch for epoch, _ in killed] == [1, 2]
        (resumed,) = attempt(2, 3, epochs=3, state="stopped", quality=0.2)
        assert resumed[:2] == killed
        assert [epoch for epoch, _ in resumed] == [1, 2, 3]
        earlier, from_scratch = attempt(0, 1, epochs=1, state="done")
        assert (earlier, len(from_scratch)) == (resumed, 1)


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
