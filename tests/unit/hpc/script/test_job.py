"""`structlearn.job()` in one process: logging, stopping, and resuming with the same bits."""

import os
import random
import runpy
import signal
import subprocess
import sys
from contextlib import nullcontext
from pathlib import Path

import h5py
import numpy as np
import pytest
import torch
from devices import DEVICE
from script_attempts import attempt, interrupt, make_run, tables
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

import structlearn
from structlearn.hpc.files.checkpoints import manager
from structlearn.hpc.run_folder import complete_checkpoints, is_resumable
from structlearn.hpc.runtime.errors import RunError
from structlearn.hpc.script.protocol import ScriptLog, begin_attempt, request_stop
from structlearn.hpc.script.script_record import ScriptRecord
from structlearn.jobs.commands.clean import _find_damage

EXAMPLES = Path(__file__).parents[4] / "examples" / "scripts"


def train(interruptions=None):
    """Train with shuffling, dropout and noise from every generator; `interruptions` are by (epoch, batch)."""
    torch.manual_seed(0)
    random.seed(0)
    np.random.seed(0)  # noqa: NPY002
    own = np.random.default_rng(0)
    loader = DataLoader(TensorDataset(torch.randn(24, 4), torch.randn(24, 1)), batch_size=8, shuffle=True)
    model = nn.Sequential(nn.Linear(4, 8), nn.BatchNorm1d(8), nn.Dropout(0.3), nn.Linear(8, 1))
    optimizer = torch.optim.Adam(model.parameters(), lr=0.05)
    scheduler = torch.optim.lr_scheduler.MultiStepLR(optimizer, [2, 4])
    scaler, history = torch.amp.GradScaler(DEVICE.type, growth_interval=2), []
    job = structlearn.job()
    state = {"model": model, "optimizer": optimizer, "scheduler": scheduler, "scaler": scaler}
    for epoch in job.epochs(5, **state, own=own, history=history):
        for index, (inputs, targets) in enumerate(loader):
            noise = random.random() + np.random.rand() + own.random()  # noqa: NPY002
            loss = (model(inputs + noise) - targets).square().mean()
            optimizer.zero_grad()
            scaler.scale(loss).backward()
            scaler.step(optimizer)
            scaler.update()
            job.log(step=3 * epoch + index, loss=loss)
            if how := (interruptions or {}).pop((epoch, index), None):
                job.log(partial=1)
                interrupt(how)
        scheduler.step()
        history.append(loss.item())
        job.log({"val/loss": loss, "partial": 0}, scale=scaler.get_scale())
    job.log(test_accuracy=np.float32(0.5))
    return [each.tolist() for each in model.state_dict().values()], history


def test_a_run_that_is_paused_stopped_and_killed_ends_as_an_undisturbed_one(tmp_path):
    whole = attempt(tmp_path / "whole", train)
    planned = {(1, 1): signal.SIGUSR2, (2, 1): "kill", (2, 2): signal.SIGTERM, (3, 0): signal.SIGUSR1, (4, 2): "kill"}
    ends = [attempt(tmp_path / "run", lambda: train(planned), rung) for rung in (1, 0, 0, 0, 0, 0, 5)]
    assert ends == ["rung", "signal", "killed", "signal", "signal", "killed", whole]
    epochs, steps = tables(tmp_path / "run")
    assert [epochs, steps] == tables(tmp_path / "whole")
    assert [row["epoch"] for row in epochs] == [1, 2, 3, 4, 5]
    assert [row["step"] for row in steps] == list(range(15))
    assert epochs[-1]["test_accuracy"] == 0.5
    assert [_find_damage(each) for each in complete_checkpoints(tmp_path / "run")] == ["", ""]


def test_outside_a_sweep_the_script_trains_the_same_and_touches_nothing(tmp_path, monkeypatch):
    inside = attempt(tmp_path / "run", train)
    (tmp_path / "here").mkdir()
    monkeypatch.chdir(tmp_path / "here")
    handlers = [signal.getsignal(each) for each in signal.valid_signals()]
    assert train() == inside
    job = structlearn.job()
    job.save(anything=object())
    assert (job.load(step=0), job.should_stop(), job.run_dir, job.config) == ({"step": 0}, False, None, {})
    assert handlers == [signal.getsignal(each) for each in signal.valid_signals()]
    assert not list(Path().iterdir())


def test_logging_and_asking_import_neither_torch_nor_mpi(tmp_path, cold):
    make_run(tmp_path, "command: python train.py\nlr: 0.5\n")
    program = (
        "import sys, structlearn; job = structlearn.job(); job.log(epoch=1, a=1); job.log(step=7, b=2); "
        "print(job.config, job.should_stop(), sorted({'torch', 'mpi4py', 'numpy', 'h5py'} & set(sys.modules)))"
    )
    printed = subprocess.check_output([sys.executable, "-c", program], env=cold | begin_attempt(tmp_path), text=True)
    assert printed == "{'lr': 0.5} False []\n"
    assert tables(tmp_path) == [[{"epoch": 1, "a": 1}], [{"step": 7, "b": 2}]]


def test_a_loop_of_steps_stops_at_the_stop_file_and_resumes_there(tmp_path):
    def script():
        job = structlearn.job()
        first = job.load(step=0)["step"]
        for step in range(first, 6):
            job.log(step=step, draw=random.random())
            if step == 2:
                request_stop(job.run_dir)
            if job.should_stop():
                job.save(step=step + 1)
                break
        return first

    assert attempt(tmp_path, script) == 0
    assert [ScriptLog(tmp_path).stop_reason(code) for code in (0, 75, 1)] == ["signal", "signal", ""]
    assert attempt(tmp_path, script) == 3
    assert ScriptLog(tmp_path).stop_reason(0) == ""
    assert [row["step"] for row in tables(tmp_path)[1]] == list(range(6))


@pytest.mark.parametrize("first", [0, 1, None])
def test_a_script_that_only_logs_ends_after_its_rung_and_starts_over_if_promoted(tmp_path, first):
    def script(offset):
        for index in range(5):
            epoch = None if first is None else first + index
            structlearn.job().log(epoch=epoch, train_loss=index)
            structlearn.job().log(epoch=epoch, valid_loss=index + offset)
        return "done"

    assert attempt(tmp_path, lambda: script(10), rung=2) == "rung"
    assert not ScriptLog(tmp_path).listening
    assert [row.get("valid_loss") for row in tables(tmp_path)[0]] == [10, 11, None]
    assert attempt(tmp_path, lambda: script(0), rung=6) == "done"
    assert tables(tmp_path)[0] == [{"epoch": n + 1, "train_loss": n, "valid_loss": n} for n in range(5)]


def test_a_script_with_its_own_checkpoints_keeps_its_earlier_rows_and_its_way_to_count(tmp_path):
    for epochs in (range(3), range(2, 4)):
        attempt(tmp_path, lambda epochs=epochs: [structlearn.job().log(epoch=n, start=epochs[0]) for n in epochs])
        with (tmp_path / "logs" / "metrics.jsonl").open("a") as log:
            log.write('{"epoch": 9, "val')
    assert [(row["epoch"], row["start"]) for row in tables(tmp_path)[0]] == [(1, 0), (2, 0), (3, 2), (4, 2)]


def test_the_last_rung_is_no_stop(tmp_path):
    make_run(tmp_path, "command: x\nepochs: 3\n")
    assert attempt(tmp_path, lambda: structlearn.job().log(epoch=3) or structlearn.job().should_stop(), 3) is False


def test_sigterm_is_left_alone_until_the_script_asks_and_its_own_handler_is_still_called(tmp_path):
    def script():
        seen = []
        signal.signal(signal.SIGTERM, own := lambda *_: seen.append("own"))
        job = structlearn.job()
        assert signal.getsignal(signal.SIGTERM) is own
        seen.append(job.should_stop())
        interrupt(signal.SIGTERM)
        return [*seen, job.should_stop()]

    assert attempt(tmp_path, script) == [False, "own", True]


def test_a_kill_before_the_commit_and_a_damaged_checkpoint_leave_the_previous_one(tmp_path, monkeypatch, capsys):
    attempt(tmp_path, lambda: [structlearn.job().save(weights=torch.full([9], n)) for n in (1, 2)])
    with monkeypatch.context() as patch:
        patch.setattr(manager, "write_atomically", lambda *_: interrupt("kill"))
        assert attempt(tmp_path, lambda: structlearn.job().save(weights=torch.zeros(9))) == "killed"
    assert is_resumable(tmp_path)
    assert attempt(tmp_path, lambda: structlearn.job().load())["weights"][0] == 2
    os.truncate(max(complete_checkpoints(tmp_path)) / "shared.h5", 100)
    assert attempt(tmp_path, lambda: structlearn.job().load())["weights"][0] == 1
    assert "is passed over" in capsys.readouterr().err


@pytest.mark.parametrize(
    ("script", "error", "message"),
    [
        (lambda job: job.log(name="resnet"), TypeError, "name is a str, but only single numbers"),
        (lambda job: job.log(loss=torch.zeros(3)), TypeError, r"loss is a Tensor of shape \(3,\)"),
        (lambda job: job.log({3: 1}), TypeError, "got the name 3"),
        (lambda job: job.log(epoch=0.5), ValueError, "epoch=0.5, but it must be a whole number"),
        (lambda job: job.log(step=-1), ValueError, "step=-1"),
        (lambda job: job.save(extra={"a": [print]}), TypeError, "extra/a/0: a builtin_function_or_method cannot"),
        (lambda job: list(job.epochs(2, best=0.0)), TypeError, "best is a float, which cannot be restored in place"),
        (lambda job: list(job.epochs(2, model=nn.ReLU().state_dict())), TypeError, "model is a state dict"),
        (lambda job: [list(job.epochs(1)) for _ in "ab"], RunError, "only one training loop"),
        (lambda job: (job.save(a=1), job.load(model=nn.ReLU())), RunError, "has no model, only a"),
    ],
)
def test_misuse_gets_a_clear_error(tmp_path, script, error, message):
    with pytest.raises(error, match=message):
        attempt(tmp_path, lambda: script(structlearn.job()))


def test_a_variable_that_names_no_run_is_an_error(tmp_path):
    with pytest.raises(RunError, match="not the folder of a run"):
        structlearn.Job(tmp_path)


@pytest.mark.cpu("the example is a script for the CPU")
def test_the_example_has_four_added_lines_and_resumes(tmp_path, monkeypatch):
    monkeypatch.setattr(sys, "argv", ["plain.py", "--epochs", "3"])
    assert (EXAMPLES / "plain.py").read_text().count("# added") == 4
    for name, rung in (("whole", 0), ("run", 1), ("run", 0)):
        attempt(tmp_path / name, lambda: runpy.run_path(str(EXAMPLES / "plain.py")), rung)  # noqa: TID251
    assert tables(tmp_path / "run") == tables(tmp_path / "whole")
    assert tables(tmp_path / "run")[0][-1]["valid_accuracy"] > 0.8


def test_a_save_of_the_script_keeps_the_position_of_its_loop(tmp_path):
    def script():
        job, seen = structlearn.job(), []
        seen.extend(job.epochs(3, seen=seen))
        job.save(seen=seen)
        return seen

    assert [attempt(tmp_path, script) for _ in range(2)] == [[0, 1, 2]] * 2


def test_sigterm_still_ends_a_forked_worker(tmp_path, cold):
    program = (
        "import multiprocessing, signal, structlearn; structlearn.job().should_stop()\n"
        "worker = multiprocessing.get_context('fork').Process(target=signal.raise_signal, args=[signal.SIGTERM])\n"
        "worker.start(); worker.join(); print(worker.exitcode)"
    )
    env = cold | begin_attempt(make_run(tmp_path))
    assert int(subprocess.check_output([sys.executable, "-c", program], env=env)) == -signal.SIGTERM


def test_the_script_may_write_a_config_and_checkpoints_of_its_own(tmp_path):
    own = [tmp_path / "checkpoints" / name / "manifest.json" for name in ("step-1", "step-2", "step-3")]

    def script():
        job = structlearn.job()
        (job.run_dir / "config.yaml").write_text("mine: 1\n")
        for path in own:
            path.parent.mkdir(parents=True, exist_ok=True)
            path.touch()
        list(job.epochs(3))
        return job.config

    make_run(tmp_path, "command: python train.py {lr}\nlr: 0.5\n")
    assert [attempt(tmp_path, script) for _ in range(2)] == [{"lr": 0.5}] * 2
    assert all(path.exists() for path in own)
    ScriptRecord(ScriptLog(tmp_path)).write(tmp_path, run_id="a", world_size=1, state="done")
    with h5py.File(tmp_path / "record.h5") as record:
        assert b"lr: 0.5" in record.attrs["config"]


@pytest.mark.parametrize("name", ["", "scheduler", "lr_schedule", "none"])
def test_a_scheduler_that_would_start_again_is_refused(tmp_path, name):
    def script():
        optimizer = torch.optim.SGD(nn.Linear(1, 1).parameters())
        scheduler = torch.optim.lr_scheduler.StepLR(optimizer, 1)
        state = {"": {}, "none": {"scheduler": None}}.get(name, {name: scheduler})
        assert list(structlearn.job().epochs(2, optimizer=optimizer, **state)) == [0, 1]

    with nullcontext() if name else pytest.raises(TypeError, match="scheduler=None"):
        attempt(make_run(tmp_path), script)
