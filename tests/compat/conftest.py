"""A test that names a ``release`` runs in a folder with that release's files."""

import os
import shlex
import shutil
import subprocess
import sys
from functools import cache
from pathlib import Path

import pytest

from tests.compat.archive import relocate, unpack

UPGRADE_STEPS = {
    ".regularise(": ".before_step(",
    ".plain(": ".export_model(",
    "methods.norm()": "methods.norm(strength=0.001)",
    "\nimport analysis\n": "\nfrom structlearn import analysis\n",
}
"""What the changelog tells users to replace in the programs that load their stored files."""


@pytest.fixture(scope="session")
def unpacked(tmp_path_factory):
    @cache
    def folder_of(release):
        folder = tmp_path_factory.mktemp("release")
        unpack(release, folder)
        for program in folder.glob("programs/*.py"):
            for old, new in UPGRADE_STEPS.items():
                program.write_text(program.read_text().replace(old, new))
        return folder

    return folder_of


@pytest.fixture
def stored(release, unpacked, tmp_path, monkeypatch):
    """Make a copy of the release's files the current directory."""
    folder = shutil.copytree(unpacked(release), tmp_path / "stored")
    relocate(folder)
    monkeypatch.chdir(folder)
    yield
    shutil.rmtree(folder)


@pytest.fixture
def python(stored, environment):
    """Run Python on the CPU, where the files were written. It must succeed, and its output is returned."""
    path = f"{Path(sys.executable).parent}{os.pathsep}{environment['PATH']}"
    env = environment | {"PATH": path, "CUDA_VISIBLE_DEVICES": ""}

    def run(arguments):
        command = [sys.executable, *shlex.split(arguments)]
        done = subprocess.run(command, env=env, capture_output=True, text=True, check=False)
        assert done.returncode == 0, done.stdout + done.stderr
        return done.stdout

    return run


@pytest.fixture
def structlearn(python):
    """Run a command in the same way."""
    return lambda arguments: python(f"-m structlearn.jobs {arguments}")
