"""A rank keeps its cores under OpenMP's variables for binding, however it is started."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from structlearn.hpc.config.frozen_config import freeze_config
from structlearn.hpc.config.loading import resolve_config
from structlearn.hpc.machine.cores_and_mpi import count_cpu_cores

pytestmark = pytest.mark.skipif(sys.platform != "linux" or count_cpu_cores() < 2, reason="needs two cores, on Linux")

NET = """
import os, pathlib, torch
class Net(torch.nn.Sequential):
    def __init__(self):
        super().__init__(torch.nn.Flatten(), torch.nn.Linear(64, 10))
    def forward(self, x):
        pathlib.Path({seen!r}).write_text(str(len(os.sched_getaffinity(0))))
        return super().forward(x)
"""
KEYS = {"run_dir": "run", "steps": 1, "data": {"name": "digits"}, "model": {"name": "bound_net:Net"}}
SUBMIT = ["submit", "run.yaml", "--cluster", "local", "--sweep.seeds", "1", "--resources.cpus_per_rank", "2"]
ARRAYS = "import numpy, structlearn; structlearn.train('run.yaml', data=(numpy.eye(64), numpy.arange(64) % 10))"
STARTS = {
    "arrays": [["-c", ARRAYS]],
    "train": [["-m", "structlearn", "train", "run.yaml"]],
    "rank": [["-m", "structlearn.hpc.rank", "run"]],
    "function": [["-c", "import structlearn; structlearn.train('run.yaml')"]],
    "local": [["-m", "structlearn", *SUBMIT], ["-m", "structlearn", "status", "run", "--follow"]],
}


@pytest.fixture(autouse=True)
def bound_shell(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("OMP_PLACES", "threads")
    monkeypatch.setenv("OMP_PROC_BIND", "spread")
    Path("bound_net.py").write_text(NET.format(seen=str(tmp_path / "seen.txt")))
    Path("run.yaml").write_text(str(KEYS))


def python(*arguments):
    done = subprocess.run([sys.executable, *arguments], capture_output=True, text=True, timeout=200, check=False)
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stderr


@pytest.mark.parametrize("start", STARTS)
def test_a_rank_has_all_its_cores(start):
    if start == "rank":
        freeze_config(resolve_config(KEYS))
    said = "".join(python(*arguments) for arguments in STARTS[start])
    assert int(Path("seen.txt").read_text()) >= (2 if start == "local" else len(os.sched_getaffinity(0)))
    assert "OMP_PLACES" not in said


@pytest.mark.parametrize(
    "program", [f"import torch; {ARRAYS}", "import torch; " + STARTS["function"][0][1]], ids=["arrays", "file"]
)
def test_a_program_that_torch_has_bound_gets_its_cores_back(program):
    python("-c", program)
    assert int(Path("seen.txt").read_text()) == count_cpu_cores()
