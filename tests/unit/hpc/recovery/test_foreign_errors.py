"""An error that follows a stop is a stop, and a long error is whole only in the log."""

import errno
import signal
import subprocess
import sys
import time
from types import SimpleNamespace

import pytest
import torch
from waiting import PATIENCE_S

import structlearn
from structlearn.hpc.comm.single_process import SingleProcess
from structlearn.hpc.rank import run_rank
from structlearn.hpc.recovery import foreign_errors
from structlearn.hpc.recovery.abort import abort_all_ranks
from structlearn.hpc.run_folder import read_status
from structlearn.hpc.runtime.errors import ConfigError, RankTimeoutError, RunError
from structlearn.hpc.runtime.stop_signals import StopRequest
from structlearn.jobs.ranks.job_controller import classify_attempt
from tests.support.with_sgd import resolve_with_sgd

TROUBLE = SimpleNamespace(at=None, signal=signal.SIGTERM)
RUN = {
    "steps": 6,
    "checkpoint": {"every_steps": 2},
    "data": {"name": "troubles:table", "batch_size": 4},
    "model": {"name": "mlp", "widths": [4]},
    "callbacks": [{"name": "troubles:Compiler"}],
}


def lose_child(place):
    if place == TROUBLE.at:
        signal.raise_signal(TROUBLE.signal)
        subprocess.run(["sh", "-c", "kill $$"], check=True, timeout=PATIENCE_S)


def table():
    lose_child("data")
    inputs = torch.randn(60, 3, generator=torch.Generator().manual_seed(0))
    return inputs, inputs.argmax(1)


class Compiler(structlearn.Callback):
    def on_step_start(self, context):
        lose_child(context.step)


@pytest.fixture(autouse=True)
def troubles(monkeypatch):
    monkeypatch.setitem(sys.modules, "troubles", sys.modules[__name__])
    monkeypatch.setattr(TROUBLE, "at", None)


def train(folder):
    with StopRequest() as stop:
        return run_rank(resolve_with_sgd(RUN | {"run_dir": str(folder)}), stop, progress="none")


@pytest.mark.parametrize("place", ["data", 1, 4])
def test_a_run_whose_child_dies_of_the_signal_is_stopped_and_resumes_with_the_same_bits(place, tmp_path):
    folder, began, TROUBLE.at = tmp_path / "run", time.time(), place
    assert train(folder) == 75
    assert read_status(folder)["state"] == "stopped"
    assert "CalledProcessError" in (folder / "logs" / "rank-0000.err").read_text()
    assert classify_attempt(folder, began, 75, stop_requested=False)[0] == "stopped"
    TROUBLE.at = None
    assert train(folder) == train(tmp_path / "whole") == 0
    weights = [structlearn.load(run_dir).state_dict() for run_dir in (folder, tmp_path / "whole")]
    torch.testing.assert_close(*weights, rtol=0, atol=0)


def test_a_run_from_objects_ends_as_after_any_ctrl_c(tmp_path, monkeypatch):
    monkeypatch.setattr(TROUBLE, "signal", signal.SIGINT)
    TROUBLE.at = 4
    with pytest.raises(KeyboardInterrupt):
        structlearn.train(**RUN | {"model": torch.nn.Linear(3, 3), "run_dir": str(tmp_path)})
    assert read_status(tmp_path)["state"] == "stopped"


def reporting(cause):
    error = RunError(f"your code has raised {cause}")
    error.__cause__ = cause
    return error


@pytest.mark.parametrize(
    ("error", "is_stop"),
    [
        (reporting(EOFError()), True),
        (RankTimeoutError("waited"), True),
        (RunError("the ranks hold different networks"), False),
        (reporting(OSError(errno.ENOSPC, "full")), False),
        (MemoryError(), False),
    ],
)
def test_only_errors_that_a_signal_can_cause_are_stops_and_only_after_one(error, is_stop):
    assert foreign_errors.is_caused_by_stop(error, SimpleNamespace(requested=True)) == is_stop
    assert not foreign_errors.is_caused_by_stop(error, SimpleNamespace(requested=False))


def test_the_signal_may_come_just_after_the_error(monkeypatch):
    stop = StopRequest()
    monkeypatch.setattr(foreign_errors, "time", SimpleNamespace(sleep=lambda _: setattr(stop, "requested", True)))
    assert foreign_errors.is_caused_by_stop(EOFError(), stop)


@pytest.mark.parametrize("separator", ["\n", " "], ids=["lines", "one line"])
@pytest.mark.parametrize("is_wrapped", [False, True])
def test_a_long_error_is_cut_on_the_terminal_and_whole_in_the_log(separator, is_wrapped, tmp_path, capsys):
    text = separator.join(f"<{number}>" for number in range(1000))
    error = reporting(ValueError(text)) if is_wrapped else ValueError(text)
    assert abort_all_ranks(error, resolve_with_sgd({"run_dir": str(tmp_path)}), SingleProcess(), holding=True) == 1
    log = tmp_path / "logs" / "rank-0000.err"
    assert text in log.read_text()
    for shown in (capsys.readouterr().err, read_status(tmp_path)["error"]):
        assert [part in shown for part in ("<0>", "<500>", "<999>", str(log))] == [True, False, True, True]


def test_a_list_of_our_own_problems_is_never_cut(tmp_path, capsys):
    error = ConfigError([f"<{number}>" for number in range(50)])
    abort_all_ranks(error, resolve_with_sgd({"run_dir": str(tmp_path)}), SingleProcess(), holding=True)
    assert str(error) in capsys.readouterr().err
