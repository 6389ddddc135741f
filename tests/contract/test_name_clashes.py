"""A user's files may be called as parts of structlearn are."""

import subprocess
import sys
from pathlib import Path

import pytest

SWEEP = """
run_dir: sweep
epochs: 1
data: {name: digits, batch_size: 64}
model: {name: mlp, widths: [8]}
resources: {ranks: 2}
sweep: {seeds: 1}
"""
CLASHES = {
    "files": ["jobs.py", "hpc.py", "analysis.py"],
    "packages": ["jobs/__init__.py", "hpc/__init__.py", "analysis/__init__.py"],
    "folders": ["jobs/mine.py", "hpc/mine.py", "analysis/mine.py"],
}


@pytest.fixture
def python(cold, tmp_path):
    """Run Python in an empty folder, as a user does: where the checkout is, is known by the installation alone."""
    env = {key: value for key, value in cold.items() if key != "PYTHONPATH"}

    def run(*line, **variables):
        done = subprocess.run(
            [sys.executable, *line],
            cwd=tmp_path,
            env=env | variables,
            capture_output=True,
            text=True,
            timeout=300,
            check=False,
        )
        assert done.returncode == 0, done.stderr
        return done.stdout

    return run


def make(folder, names):
    """Put empty files into a user's folder."""
    for name in names:
        (folder / name).parent.mkdir(exist_ok=True)
        (folder / name).touch()


@pytest.mark.slow
@pytest.mark.parallel
def test_what_users_call_their_files_stops_no_command(python, tmp_path) -> None:
    """Each process of it starts in the user's folder: the command, the one that starts jobs, a job's, and ranks."""
    make(tmp_path, ["jobs.py", "hpc/__init__.py", "analysis/__init__.py"])
    (tmp_path / "sweep.yaml").write_text(SWEEP)
    python("-m", "structlearn.jobs", "submit", "sweep.yaml", "--cluster", "local", PYTHONPATH=".")
    wait = """
import pathlib, sys, time
from structlearn.analysis import load
while not any(status.read_text().count('"done"') for status in pathlib.Path("sweep").glob("*/status.json")):
    time.sleep(0.1)
print(load("sweep").runs["state"].tolist())
"""
    assert python("-c", wait, PYTHONPATH=".") == "['done']\n"


@pytest.mark.parametrize("names", CLASHES.values(), ids=CLASHES)
def test_what_users_call_their_files_is_what_they_import(python, names, tmp_path) -> None:
    make(tmp_path, names)
    modules = [name.removesuffix(".py").removesuffix("/__init__").replace("/", ".") for name in names]
    program = f"import structlearn.analysis, {', '.join(modules)}; print({'.__file__, '.join(modules)}.__file__)"
    assert [Path(found) for found in python("-c", program).split()] == [tmp_path / name for name in names]


def test_the_installation_offers_no_other_top_level_package(python) -> None:
    program = "import importlib.util, structlearn; print(*map(importlib.util.find_spec, ['hpc', 'jobs', 'analysis']))"
    assert python("-c", program).split() == ["None"] * 3
