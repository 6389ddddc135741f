"""Landscapes on several ranks: the numbers of one rank, also after signals."""

import json
import subprocess
import sys

import numpy as np
import pytest

from structlearn.analysis.plots import landscapes
from structlearn.hpc.rank import run_rank
from structlearn.hpc.runtime.stop_signals import StopRequest
from tests.support.with_sgd import resolve_with_sgd

pytestmark = [pytest.mark.parallel, pytest.mark.slow]

OWN = """
import os
import pathlib

from torch import nn

calls = 0


def build(input_shape, outputs):
    return nn.Sequential(nn.Flatten(), nn.Linear(64, 8), nn.BatchNorm1d(8), nn.ReLU(), nn.Linear(8, 10))


def loss(answers, targets):
    global calls
    calls += not answers.requires_grad  # evaluations only, not the trial batches that show its reduction
    rank = os.environ.get("PMI_RANK") or os.environ.get("OMPI_COMM_WORLD_RANK", "0")
    pathlib.Path(f"calls-{rank}").write_text(str(calls))
    who, when, what = os.environ.get("TROUBLE", "- - -").split()
    if (rank, str(calls)) == (who, when):
        os.kill(os.getpid(), int(what))
    return nn.functional.cross_entropy(answers, targets)
"""


@pytest.fixture(scope="module")
def folder(tmp_path_factory):
    made = tmp_path_factory.mktemp("landscape")
    (made / "troubled_own.py").write_text(OWN)
    values = {"epochs": 1, "data": {"name": "tabular", "root": "data.npz"}, "model": {"name": "troubled_own:build"}}
    inputs = np.random.default_rng(0).normal(size=(200, 64))
    np.savez(made / "data.npz", x=inputs, y=inputs[:, :10].argmax(1))
    with pytest.MonkeyPatch.context() as patch:
        patch.chdir(made)
        for seed, name in enumerate("ab"):
            own = {"seed": seed, "run_dir": name, "loss": {"name": "troubled_own:loss"}}
            assert run_rank(resolve_with_sgd(values | own), StopRequest(), progress="none") == 0
    return made


@pytest.fixture
def command(folder, environment, monkeypatch):
    monkeypatch.chdir(folder)

    def run(line, trouble="- - -"):
        words = [sys.executable, "-m", "structlearn.jobs", "landscape", *line.split()]
        env = environment | {"TROUBLE": trouble}
        return subprocess.run(words, env=env, capture_output=True, text=True, check=False)

    return run


def whole(out, *runs, **options):
    from structlearn.hpc.config.sections.compute import Compute
    from structlearn.hpc.trained.landscape import landscape_rank
    from structlearn.hpc.trained.landscape.request import LandscapeRequest

    assert (
        landscape_rank.run_landscape_rank(LandscapeRequest(runs, **options), out, Compute(threads=1), StopRequest())
        == 0
    )
    return landscapes.read(out).loss


def test_stopped_on_two_ranks_and_killed_on_one_it_ends_on_two_with_the_numbers_of_one(command, folder, tmp_path):
    line, out = f"a --points 5 --out {tmp_path} --json", tmp_path
    stopped = command(f"{line} --ranks 2", "1 2 15")  # in rank 1's first point: the first round has one point a rank
    assert (stopped.returncode, json.loads(stopped.stdout)["done"]) == (75, 2), stopped.stderr
    assert command(line, "0 3 9").returncode == -9  # in the second round
    assert landscapes.read(out).done.sum() == 3
    done = command(f"{line} --ranks 2")
    assert (done.returncode, json.loads(done.stdout)["state"]) == (0, "done"), done.stderr
    points = [int((folder / f"calls-{rank}").read_text()) - 1 for rank in (0, 1)]
    assert sum(points) == 22
    assert min(points) > 0
    assert np.array_equal(landscapes.read(out).loss, whole(tmp_path / "whole", "a", points=5))


def test_a_rank_that_is_killed_ends_the_other(command, tmp_path):
    killed = command(f"a --points 5 --out {tmp_path} --ranks 2", "1 2 9")  # in its first point: no round ends
    assert killed.returncode == 75, killed.stderr
    assert "stopped with 0 points done; run the same command again" in killed.stderr


def test_ranks_of_a_launcher_share_a_bent_path_and_one_of_them_answers(command, ranks, tmp_path):
    line = f"landscape a --with b --bend --bend-steps 5 --points 5 --json --out {tmp_path}"
    done = ranks(2, "-m", "structlearn.jobs", *line.split())
    assert (done.returncode, json.loads(done.stdout)["kind"]) == (0, "path"), done.stderr
    expected = whole(tmp_path / "whole", "a", "b", bend=True, bend_steps=5, points=5)
    assert np.array_equal(landscapes.read(tmp_path).loss, expected)
