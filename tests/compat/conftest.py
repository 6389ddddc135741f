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
    '**{"optimizer.lr": 0.05}': 'optimizer="sgd", lr=0.05',
    "\nimport analysis\n": "\nfrom structlearn import analysis\n",
}
"""What the changelog tells users to replace in the programs that load their stored files."""
AUTO_CHECKS = {
    "    difference = (train(run, optimizer) - torch.load(f": """\
    if type(optimizer).__name__ == "AutoOptimizer":
        ends = train(run, optimizer), torch.load(f"{file}-outputs.pt", weights_only=True)
        now, before = (nn.functional.cross_entropy(outputs, y[128:]) for outputs in ends)
        assert now < 1.05 * before, (name, now, before)
        continue
""",
    'difference = (train(model, optimizer) - torch.load("parameters-outputs.pt"': """\
ends = train(model, optimizer), torch.load("parameters-outputs.pt", weights_only=True)
now, before = (nn.functional.mse_loss(outputs, y) for outputs in ends)
assert now < 1.05 * before, (now, before)
sys.exit()
""",
}
"""`auto` has had other rules up to 0.6.0. Before each of these comparisons of outputs, it gets one of the losses."""
RULE_1_BOUND = "60) - stored) < 0.1 * stored", "60) - stored) < 0.2 * stored"
"""The first rule took no matrix steps. Its last training loss, 0.01, stays within a fifth under these."""


@pytest.fixture(scope="session")
def unpacked(tmp_path_factory):
    @cache
    def folder_of(release):
        folder = tmp_path_factory.mktemp("release")
        unpack(release, folder)
        for program in folder.glob("programs/*.py"):
            for old, new in UPGRADE_STEPS.items():
                program.write_text(program.read_text().replace(old, new))
            for comparison, check in AUTO_CHECKS.items() if release.name < "0.7" else ():
                program.write_text(program.read_text().replace(comparison, check + comparison))
            if release.name == "0.1.2":
                program.write_text(program.read_text().replace(*RULE_1_BOUND))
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

    def run(arguments, **variables):
        command = [sys.executable, *shlex.split(arguments)]
        done = subprocess.run(command, env=env | variables, capture_output=True, text=True, check=False)
        assert done.returncode == 0, done.stdout + done.stderr
        return done.stdout

    return run


@pytest.fixture
def structlearn(python):
    """Run a command in the same way."""
    return lambda arguments, **variables: python(f"-m structlearn.jobs {arguments}", **variables)
