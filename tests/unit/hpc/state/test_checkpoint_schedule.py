"""Which epoch ends get a checkpoint. Time is that of a fake clock."""

import threading
import time
from collections import defaultdict
from functools import partial
from itertools import count, pairwise
from pathlib import Path
from types import SimpleNamespace

import pytest
import torch

from structlearn.hpc import engine
from structlearn.hpc.comm.single_process import SingleProcess
from structlearn.hpc.config.checks.method_checks import ignored_option_warnings
from structlearn.hpc.config.halving_rung import RUNG_VARIABLE
from structlearn.hpc.config.loading import validate_config
from structlearn.hpc.config.sections.checkpoint import Checkpoint
from structlearn.hpc.files.checkpoints.manager import CheckpointManager
from structlearn.hpc.rank import run_rank
from structlearn.hpc.runtime.stop_signals import StopRequest
from structlearn.hpc.state.checkpoint_schedule import CheckpointSchedule
from structlearn.hpc.trained.predictions import predict


class FakeRank:
    """A rank's schedule, with its own clock and writer."""

    def __init__(self, config: Checkpoint, blocked_s: float = 0.0, writer_cpu_s: float = 0.0) -> None:
        self.now, self.blocked_s = 0.0, blocked_s
        self.schedule = CheckpointSchedule(config, lambda: self.now)
        self.checkpoints = SimpleNamespace(is_writing=False, writer_cpu_s=writer_cpu_s, deadline_s=600.0)

    def save(self) -> None:
        with self.schedule.saving():
            self.now += self.blocked_s

    def train(self, epochs: int, epoch_s: float) -> list[int]:
        """Return the epochs that got a checkpoint."""
        saved = []
        for epoch in range(1, epochs + 1):
            self.now += epoch_s
            if self.schedule.is_due(epoch, self.checkpoints, SingleProcess()):
                self.save()
                saved.append(epoch)
        return saved


@pytest.mark.parametrize(
    ("keys", "epoch_s", "expected"),
    [
        ({}, 2.0, [1, 6, 11]),
        ({}, 10.0, range(1, 13)),
        ({"min_interval_s": 7.0}, 2.0, [1, 5, 9]),
        ({"min_interval_s": 0.0}, 0.001, range(1, 13)),
        ({"every_epochs": 1}, 0.001, range(1, 13)),
        ({"every_epochs": 5}, 100.0, [5, 10]),
        ({"every_steps": 50}, 0.001, range(1, 13)),
    ],
)
def test_checkpoints_are_timed_unless_the_user_has_said_how_often(keys, epoch_s, expected) -> None:
    assert FakeRank(Checkpoint(**keys), blocked_s=0.03125).train(12, epoch_s) == list(expected)


@pytest.mark.parametrize("epoch_s", [0.026, 0.27, 3.0, 20.0])
@pytest.mark.parametrize(
    ("blocked_s", "writer_cpu_s", "run_s"), [(0.001, 0.01, 60), (0.1, 0.2, 60), (0.5, 0.0, 60), (2.0, 3.0, 1000)]
)
def test_checkpoints_cost_under_three_percent(blocked_s, writer_cpu_s, run_s, epoch_s) -> None:
    saved = FakeRank(Checkpoint(), blocked_s, writer_cpu_s).train(round(run_s / epoch_s), epoch_s)
    assert (len(saved) + 1) * (blocked_s + writer_cpu_s) < 0.03 * run_s  # with the final one
    longest_s = max(10, 100 * (blocked_s + writer_cpu_s)) + epoch_s
    assert all((b - a) * epoch_s <= longest_s for a, b in pairwise([*saved, round(run_s / epoch_s)]))


def test_no_checkpoint_is_due_while_the_previous_one_is_written() -> None:
    rank = FakeRank(Checkpoint())
    rank.save()
    rank.checkpoints.is_writing = True
    assert rank.train(3, 60.0) == []
    rank.checkpoints.is_writing = False
    assert rank.train(1, 0.1) == [1]


@pytest.mark.parametrize(("elapsed_s", "theirs", "due"), [(11, True, True), (11, False, False), (9, True, False)])
def test_a_checkpoint_is_due_only_if_it_is_on_all_ranks(elapsed_s, theirs, due) -> None:
    rank = FakeRank(Checkpoint())
    rank.save()
    rank.now += elapsed_s
    comm = SimpleNamespace(all_gather=lambda mine, _: [mine, theirs])
    assert rank.schedule.is_due(2, rank.checkpoints, comm) is due


def test_the_manager_reports_the_last_write_and_its_cpu_time(tmp_path, monkeypatch) -> None:
    release, write, ticks = threading.Event(), CheckpointManager._write_shard, defaultdict(count)
    monkeypatch.setattr(CheckpointManager, "_write_shard", lambda *given: release.wait(60) and write(*given))
    monkeypatch.setattr(time, "thread_time", lambda: next(ticks[threading.get_ident()]))
    manager = CheckpointManager(tmp_path, SingleProcess(), "run", 2)
    assert not manager.is_writing
    for step in (1, 2):
        release.clear()
        manager.async_save(step, step, {}, {})
        assert manager.is_writing
        release.set()
        manager.wait_for_save()
        assert (manager.is_writing, manager.writer_cpu_s) == (False, 2)  # one tick for the files, one for the manifest
    manager.close()


@pytest.mark.parametrize(
    ("keys", "warns"),
    [
        ({"every_epochs": 2, "min_interval_s": 60}, True),
        ({"every_steps": 2, "min_interval_s": 60}, True),
        ({"every_epochs": 2, "min_interval_s": 0}, False),
        ({"every_epochs": 2}, False),
        ({"min_interval_s": 60}, False),
    ],
)
def test_an_interval_without_effect_is_reported(keys, warns) -> None:
    found = list(ignored_option_warnings(validate_config({"checkpoint": keys})))
    assert [text.partition(":")[0] for text in found] == ["checkpoint.min_interval_s"] * warns


# --- in whole runs, whose clock stands still -----------------------------------------------------------


@pytest.fixture(autouse=True)
def _frozen_clock(monkeypatch):
    monkeypatch.setattr(engine, "CheckpointSchedule", partial(CheckpointSchedule, clock=lambda: 0.0))
    threads = torch.get_num_threads()
    yield
    torch.set_num_threads(threads)


def train(run_dir: Path, stop=None, code: int = 0, **keys) -> list[int]:
    """Train, and return the epochs of the checkpoints in the folder."""
    values = {"epochs": 6, "data": {"name": "digits", "train_size": 64}, "model": {"name": "mlp", "widths": [8]}}
    config = validate_config({**values, "checkpoint": {"keep": 99}, "run_dir": str(run_dir), **keys})
    assert run_rank(config, stop or StopRequest(), progress="none") == code
    return [int(each.name[-5:]) for each in sorted(run_dir.glob("checkpoints/step-*"))]


def test_the_interval_changes_no_result(tmp_path) -> None:
    assert train(tmp_path / "timed") == [1, 6]
    assert train(tmp_path / "each", checkpoint={"keep": 99, "min_interval_s": 0}) == [1, 2, 3, 4, 5, 6]
    timed, each = (predict(tmp_path / name, probabilities=True)["probabilities"] for name in ("timed", "each"))
    assert (timed == each).all()


def test_a_rung_writes_a_checkpoint(tmp_path, monkeypatch) -> None:
    monkeypatch.setenv(RUNG_VARIABLE, "3")
    assert train(tmp_path) == [1, 3]
    monkeypatch.delenv(RUNG_VARIABLE)
    assert train(tmp_path) == [1, 3, 4, 6]


def test_a_stop_writes_a_checkpoint(tmp_path, monkeypatch) -> None:
    stop, end_epoch = StopRequest(), engine.Engine._end_epoch

    def stop_after_three(self) -> None:
        end_epoch(self)
        stop.requested = self.state.progress.epoch == 3

    monkeypatch.setattr(engine.Engine, "_end_epoch", stop_after_three)
    assert train(tmp_path, stop, code=75) == [1, 3]


def test_a_run_with_epochs_of_one_step_can_be_stopped(tmp_path) -> None:
    data, stop = {"name": "digits", "train_size": 64, "batch_size": 64}, StopRequest()
    stop.requested = True
    assert train(tmp_path / "stopped", stop, code=75, data=data) == [1]
    train(tmp_path / "stopped", data=data)
    train(tmp_path / "whole", data=data)
    stopped, whole = (predict(tmp_path / name, probabilities=True)["probabilities"] for name in ("stopped", "whole"))
    assert (stopped == whole).all()


def test_a_write_that_hangs_makes_a_checkpoint_due_at_the_deadline() -> None:
    """Saving waits for the previous write, and so reports it."""
    rank = FakeRank(Checkpoint())
    rank.save()
    rank.checkpoints.is_writing = True
    assert rank.train(6, 100.0) == [6]
