"""Whole runs with workers: under MPI, stopped by a signal to all processes, killed, and with a copy of the code."""

import json
import os
import signal
import subprocess
import sys
from contextlib import suppress

import psutil
import pytest
from waiting import PATIENCE_S, wait_until

from tests.support.identical import differences

pytestmark = pytest.mark.parallel
LAB = """
import os, random, sys, time
from pathlib import Path
import torch
from mpi4py import MPI

IS_WORKER = not hasattr(sys.modules["__main__"], "__file__")
if IS_WORKER:
    assert not MPI.Is_initialized() and "PMI_RANK" not in os.environ
    Path(f"worker-{os.getpid()}").touch()


class Points:
    def __init__(self):
        self.own, self.reads = random.Random(7), 0

    def __len__(self):
        return 200

    def __getitem__(self, number):
        self.reads += 1
        if IS_WORKER and self.reads == 80 and Path("gate").exists():
            Path("waiting").touch()
            while Path("gate").exists():
                time.sleep(0.01)
        return torch.tensor([random.random(), self.own.random(), number % 2]), number % 2
"""
WAITING_FUNCTION = """
def load():
    Path("loading").touch()
    while not Path("edited").exists():
        time.sleep(0.01)
    return Points()
"""
KEYS = [
    "--data", "{name: 'lab:Points', batch_size: 4}", "--model.name", "mlp", "--optimizer.name", "sgd", "--epochs", "2",
]  # fmt: skip


def workers_in(folder):
    return [int(file.name.partition("-")[2]) for file in folder.glob("worker-*")]


def is_gone(pid):
    with suppress(psutil.NoSuchProcess):
        return psutil.Process(pid).status() == psutil.STATUS_ZOMBIE
    return True


@pytest.fixture
def waiting_run(cold, tmp_path):
    """A run in a process group of its own, whose worker is in the middle of a training batch."""
    (tmp_path / "lab.py").write_text(LAB)
    (tmp_path / "gate").touch()
    command = [sys.executable, "-m", "structlearn.jobs", "train", *KEYS, "--run_dir", "run", "--data.workers", "1"]
    with subprocess.Popen(command, cwd=tmp_path, env=cold, start_new_session=True) as process:
        try:
            wait_until(lambda: (tmp_path / "waiting").exists() or process.poll() is not None)
            assert process.poll() is None
            yield process
        finally:
            with suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)


def test_a_signal_to_the_whole_job_gives_a_checkpoint_from_which_threads_resume_exactly(waiting_run, train, tmp_path):
    os.killpg(waiting_run.pid, signal.SIGTERM)
    (tmp_path / "gate").unlink()
    assert waiting_run.wait(PATIENCE_S) == 75
    assert all(map(is_gone, workers_in(tmp_path)))
    resumed = train(*KEYS, "--run_dir", "run")
    assert "resumed" in resumed.stdout, resumed.stderr
    assert train(*KEYS, "--run_dir", "whole").returncode == 0
    assert not differences(tmp_path / "run", tmp_path / "whole")


def test_a_busy_worker_ends_with_a_killed_rank(waiting_run, tmp_path):
    (worker,) = workers_in(tmp_path)
    psutil.Process(worker).parent().kill()
    wait_until(lambda: is_gone(worker))


def test_workers_of_two_ranks_do_not_join_mpi_and_change_no_result(train, tmp_path):
    (tmp_path / "lab.py").write_text(LAB)
    for workers in "01":
        done = train(
            *KEYS, "--run_dir", f"run{workers}", "--ranks", "2", "--exchange.name", "sync", "--data.workers", workers
        )
        assert done.returncode == 0, done.stderr
    assert len(workers_in(tmp_path)) == 2
    assert not differences(tmp_path / "run0", tmp_path / "run1")


def test_workers_do_not_run_the_main_script_again_and_serve_an_evaluation(cold, tmp_path):
    (tmp_path / "lab.py").write_text(LAB)
    (tmp_path / "main.py").write_text(
        "import structlearn, torch\nopen('starts', 'a').write('x')\n"
        "data = {'name': 'lab:Points', 'workers': 1}\n"
        "run = structlearn.train(data=data, model=torch.nn.Linear(3, 2), optimizer='sgd', epochs=1, run_dir='run')\n"
        "assert abs(structlearn.evaluate('run')['valid_loss'] - run['valid_loss']) < 1e-6\n"
    )
    subprocess.run([sys.executable, "main.py"], cwd=tmp_path, env=cold, check=True)
    assert (tmp_path / "starts").read_text() == "x"
    assert len(workers_in(tmp_path)) >= 2


def test_workers_read_the_copy_of_the_code(cold, tmp_path):
    """The user edits the module while the rank builds its data, and so before any worker starts."""
    (tmp_path / "lab.py").write_text(LAB + WAITING_FUNCTION)
    sweep = {"run_dir": "runs", "epochs": 1, "optimizer": {"name": "sgd"}, "data": {"name": "lab:load", "workers": 1}}
    (tmp_path / "sweep.yaml").write_text(json.dumps(sweep | {"sweep": {"seeds": 1}}))
    command = [sys.executable, "-m", "structlearn.jobs", "submit", "sweep.yaml", "--cluster", "debug"]
    with subprocess.Popen(command, cwd=tmp_path, env=cold) as process:
        wait_until(lambda: (tmp_path / "loading").exists() or process.poll() is not None)
        (tmp_path / "lab.py").write_text("raise SystemExit(1)")
        (tmp_path / "edited").touch()
        assert process.wait(PATIENCE_S) == 0
    assert workers_in(tmp_path)
    (status,) = tmp_path.glob("runs/*/status.json")
    assert json.loads(status.read_text())["state"] == "done"
