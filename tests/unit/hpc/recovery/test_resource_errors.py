"""A failed allocation names the key to change, and a full disk gets one message."""

import errno
import json
import resource
import shutil
import sys
from pathlib import Path
from unittest.mock import Mock

import numpy as np
import pytest
import torch
from devices import DEVICE

from structlearn.hpc.comm.single_process import SingleProcess
from structlearn.hpc.config.loading import validate_config
from structlearn.hpc.recovery.resource_errors import explain_disk_error, explain_memory_error
from structlearn.hpc.run import train_run
from structlearn.hpc.runtime.errors import RunError
from structlearn.hpc.runtime.stop_signals import StopRequest
from structlearn.jobs import cli
from structlearn.jobs.ranks.job_controller import classify_attempt

SUPPORT = Path(__file__).parents[3] / "support"
RUN = ("--run_dir", "run", "--epochs", "1", "--progress", "none")


@pytest.mark.parametrize(
    ("place", "activity", "advice"),
    [
        ("data", "reading the data", "use less data"),
        ("model", "building the model", "smaller model (now model.name: misbehaving:Model)"),
        ("step", "computing a training step", "lower data.batch_size (now 8;"),
        ("optimizer", "taking an optimizer step", "optimizer.momentum: 0"),
        ("evaluation", "evaluating", "set evaluation.batch_size, to 8 or less"),
    ],
)
def test_the_advice_depends_on_where_the_allocation_fails(place, activity, advice, train, tmp_path):
    shutil.copy(SUPPORT / "misbehaving.py", tmp_path)
    custom = ("--data.name", "misbehaving:Samples", "--model.name", "misbehaving:Model", "--data.batch_size", "8")
    done = train(*RUN, *custom, env={"MISBEHAVE": f"allocate {place} 0"})
    (line,) = done.stderr.splitlines()
    assert done.returncode == 1
    assert line.startswith(f"structlearn: out of memory while {activity} (misbehaving.py, line ")
    assert "1,000.0 TB could not be allocated" in line
    assert advice in line
    assert json.loads((tmp_path / "run" / "status.json").read_text())["state"] == "failed"


@pytest.mark.parametrize(
    ("function", "activity", "advice"),
    [
        ("hpc.files.checkpoints.manager.CheckpointManager._try_load", "loading a checkpoint", "--ranks"),
        ("hpc.engine.frozen_tensors", "saving a checkpoint", "answer: last"),
        ("hpc.state.selected_weights.copy_to_host", "copying the weights for an evaluation", "answer: last"),
        ("training.core.preserve_values", "copying the weights for an evaluation", "answer: last"),
        ("training.core.TrainingCore._copy_teacher_if_due", "pruning", "pruning.distill: false"),
        ("hpc.exchange.no_exchange.NoExchangeStrategy.synchronize", "exchanging tensors between ranks", "name: sync"),
    ],
)
def test_the_phases_between_steps_have_their_own_advice(function, activity, advice, tmp_path, monkeypatch):
    config = validate_config(
        {
            "run_dir": str(tmp_path),
            "epochs": 1,
            "model": {"name": "mlp", "widths": [32]},
            "optimizer": {"name": "auto"},
            "exchange": {"name": "none" if "exchange" in function else "sync"},
            **({"pruning": {"name": "budget", "flops": 0.5}} if activity == "pruning" else {}),
        }
    )
    monkeypatch.setattr(f"structlearn.{function}", Mock(side_effect=MemoryError))
    error = failure(lambda: [train_run(config, SingleProcess(), StopRequest(), progress="none") for _ in range(2)])
    message = str(explain_memory_error(error, config))
    assert message.startswith(f"out of memory while {activity}")
    assert advice in message


def failure(allocate):
    with pytest.raises((MemoryError, RuntimeError, ValueError)) as caught:
        allocate()
    return caught.value


@pytest.mark.parametrize(
    ("error", "words"),
    [
        (lambda: failure(lambda: torch.empty(0, device=DEVICE).new_empty(2**40, 2**40)), "out of memory; "),
        (lambda: failure(lambda: np.empty(2**60, np.uint8)), "1.00 EiB could not be allocated"),
        (lambda: failure(lambda: np.empty((2**40, 2**40))), "out of memory; "),
        (MemoryError, "resources.mem_gb"),
        (lambda: OSError(errno.ENOMEM, "Cannot allocate memory"), "out of memory; "),
        (lambda: torch.OutOfMemoryError("CUDA out of memory. Tried to allocate 2.00 GiB."), "GPU memory: 2.00 GiB"),
        (lambda: RuntimeError("CUDA error: CUBLAS_STATUS_ALLOC_FAILED"), "nvidia-smi"),
    ],
)
def test_each_allocator_is_recognized(error, words):
    message = str(explain_memory_error(error(), validate_config({"model": {"name": "mlp", "widths": [7, 9]}})))
    assert words in message
    assert "model.widths: [7, 9]" in message


@pytest.mark.parametrize("error", [RuntimeError("shapes differ"), RunError("out of memory"), OSError(errno.EIO, "I/O")])
def test_other_errors_are_left_alone(error):
    assert (explain_memory_error(error), explain_disk_error(error, "run")) == (None, None)


def test_a_killed_run_of_a_sweep_gets_advice_on_memory(tmp_path):
    assert "resources.mem_gb" in classify_attempt(tmp_path, 1e12, 137, stop_requested=False)[1]
    assert (
        "resources.mem_gb"
        not in classify_attempt(tmp_path, 1e12, 1, stop_requested=False, last_output="no such file")[1]
    )


@pytest.mark.parametrize(
    ("error", "message"),
    [
        (MemoryError(), "; the model or the data are too large"),
        (OSError(errno.EDQUOT, "Quota exceeded", "a/b"), "a/b cannot be written to (Quota exceeded); make room"),
        (OSError(errno.EROFS, "Read-only", "a"), "a cannot be written to (Read-only); choose another folder"),
        (FileNotFoundError(errno.ENOENT, "No usable temporary directory found"), "set TMPDIR"),
        (RunError("torch.export has failed ([Errno 2] No usable temporary directory found)"), "set TMPDIR"),
    ],
)
def test_any_command_ends_with_one_message(error, message, monkeypatch, capsys):
    def command(*_, **__):
        raise error

    monkeypatch.setattr(cli, "app", command)
    monkeypatch.setattr(cli, "redirect_to_devnull", lambda _: None)
    monkeypatch.setattr(sys, "argv", ["structlearn", "predict"])
    with pytest.raises(SystemExit, match="1"):
        cli.main()
    (line,) = capsys.readouterr().err.splitlines()
    assert message in line


@pytest.mark.parametrize(("size", "ranks"), [(0, "1"), (0, "2")])
def test_a_full_disk_at_the_start_gives_one_message(size, ranks, train, cold):
    limited = f"import resource as r; r.setrlimit({resource.RLIMIT_FSIZE}, ({size}, {size}))"
    program = ("-B", "-c", f"{limited}; from structlearn.jobs.cli import main; main()")
    done = train(*RUN, "--ranks", ranks, env=cold, program=program)
    (line,) = done.stderr.splitlines()
    assert (done.returncode, "run cannot be written to" in line, "make room" in line) == (1, True, True)


def test_a_run_with_alrao_is_told_to_lower_its_heads():
    error = explain_memory_error(MemoryError(), validate_config({"optimizer": {"name": "alrao"}}))
    assert "lower optimizer.heads (now 10)" in str(error)
