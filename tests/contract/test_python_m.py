"""``python -m structlearn`` does what the command ``structlearn`` does, wherever it is started."""

import json
import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

import structlearn
from structlearn.jobs.ranks.mpi_launch import find_mpiexec, mpiexec_command

COMMAND = [str(Path(sys.executable).with_name("structlearn"))]
MODULE = [sys.executable, "-m", "structlearn"]
BROKEN = "raise SystemExit('a file of the working folder was imported')\n"
TRAIN = ["train", "--epochs", "1", "--optimizer.name", "sgd", "--optimizer.lr", "0.1", "--progress", "none"]


@pytest.fixture
def run(tmp_path, cold):
    """Run a program in a folder whose files have the names of libraries. Return its exit code and what it prints."""
    for name in ("yaml", "typer", "torch", "mpi4py", "json", "random"):
        (tmp_path / f"{name}.py").write_text(BROKEN)

    def start(*words):
        done = subprocess.run(words, cwd=tmp_path, env=cold, capture_output=True, text=True, timeout=300, check=False)
        return done.returncode, done.stdout, done.stderr

    return start


@pytest.mark.parametrize(
    ("words", "code"), [(["--version"], 0), ([], 2), (["status", "--nothing"], 2), (["train", "missing.yaml"], 2)]
)
def test_the_output_and_the_exit_code_are_those_of_the_command(run, words, code):
    done = run(*MODULE, *words)
    assert done[0] == code, done
    assert done == run(*COMMAND, *words)


def test_a_clone_in_the_working_folder_does_not_replace_the_installed_package(run, tmp_path):
    (tmp_path / "structlearn").mkdir()
    (tmp_path / "structlearn/__init__.py").write_text("__version__ = 'of the clone'")
    shutil.copy(Path(structlearn.__file__).with_name("__main__.py"), tmp_path / "structlearn")
    assert run(*MODULE, "--version") == (0, f"structlearn {structlearn.__version__}\n", "")


def test_it_starts_without_torch_and_mpi(run):
    code, _, imports = run(sys.executable, "-X", "importtime", *MODULE[1:], "--version")
    loaded = {line.rpartition("|")[2].strip() for line in imports.splitlines()}
    assert code == 0
    assert loaded & {"typer", "torch", "mpi4py"} == {"typer"}


def test_it_submits_the_runs_and_the_code_that_the_command_submits(tmp_path, cold):
    (tmp_path / "train.py").write_text("import helper, structlearn\nstructlearn.job().log(loss=helper.LOSS)\n")
    (tmp_path / "helper.py").write_text("LOSS = 1.0\n")
    (tmp_path / "sweep.yaml").write_text("command: python train.py {x}\nsweep: {grid: {x: [1]}}\n")
    activated = cold | {"PATH": f"{Path(sys.executable).parent}{os.pathsep}{cold['PATH']}"}  # the command's `python`
    stored = []
    for program in (COMMAND, MODULE):
        line = [*program, "submit", "sweep.yaml", "--cluster", "debug", "--run_dir", "runs"]
        subprocess.run(line, cwd=tmp_path, env=activated, capture_output=True, timeout=300, check=True)
        (status,) = tmp_path.glob("runs/*/status.json")
        assert json.loads(status.read_text())["state"] == "done"
        stored.append(sorted(tmp_path.glob("runs/**/*")))
        shutil.rmtree(tmp_path / "runs")
    assert stored[0] == stored[1]


@pytest.mark.slow
@pytest.mark.parallel
def test_it_is_a_rank_under_mpiexec(run, tmp_path):
    code, _, errors = run(*mpiexec_command(find_mpiexec(), 2, [*MODULE, *TRAIN, "--run_dir", "run"]))
    assert code == 0, errors
    assert json.loads((tmp_path / "run/status.json").read_text())["world_size"] == 2
