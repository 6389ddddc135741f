"""Halving with real training: a promoted run ends with the bits that it has without halving."""

import json
import subprocess
import sys
import time

import h5py
import pytest
import torch
from devices import ON_CUDA

from structlearn.hpc.config import yaml_io
from structlearn.hpc.run_folder import complete_checkpoints, read_status
from structlearn.jobs.clusters.backends import query_run_states
from structlearn.jobs.clusters.local_slots import FOLDER_VARIABLE
from structlearn.jobs.sweep.state.sweep_folder import SweepFolder
from tests.support.identical import differences

pytestmark = [pytest.mark.parallel, pytest.mark.slow]
RUN = {
    "run_dir": "halved",
    "epochs": 5,
    "optimizer": {"name": "sgd"},
    "data": {"name": "digits", "train_size": 256},
    "model": {"name": "mlp", "dropout": 0.1},
    "schedule": {"name": "cosine"},
    "checkpoint": {"every_epochs": 3, "every_steps": 5},
}


@pytest.fixture
def structlearn(tmp_path, environment, monkeypatch):
    monkeypatch.setenv(FOLDER_VARIABLE, str(tmp_path / "machine"))

    def run(words: str, **sections) -> str:
        if sections:
            (tmp_path / "s.yaml").write_text(yaml_io.dump_yaml(RUN | sections))
        command, env = (
            [sys.executable, "-m", "structlearn.jobs", *words.split()],
            {FOLDER_VARIABLE: str(tmp_path / "machine")},
        )
        done = subprocess.run(command, env=environment | env, cwd=tmp_path, capture_output=True, text=True, check=False)
        assert done.returncode == 0, done.stdout + done.stderr
        return done.stdout

    return run


def test_paused_runs_lose_nothing_even_by_clean(structlearn, tmp_path) -> None:
    sweep = {"grid": {"optimizer.lr": [1e-5, 0.05, 1e30, 1e-6]}, "halving": {"factor": 3}}
    structlearn("submit s.yaml --cluster debug", sweep=sweep)
    halved, whole = tmp_path / "halved", tmp_path / "whole"
    poor, best, diverged, poorer = states = query_run_states(SweepFolder(halved))
    assert [(each.kind, each.epoch) for each in states] == [("paused", 1), ("done", 5), ("done", 1), ("paused", 1)]
    assert (best.starts, best.stops, diverged.failed) == (3, 0, "diverged")
    with h5py.File(halved / poor.id / "record.h5") as record:
        assert (record.attrs["state"], record.attrs["ended_by"]) == (b"stopped", b"rung")
    structlearn("submit s.yaml --cluster debug --run_dir whole --sweep.halving null")
    assert differences(halved / best.id, whole / best.id) == []

    structlearn("collect halved")  # ends with 0: nothing is missing
    assert "kept the last checkpoint of 2 paused runs" in structlearn("clean halved --all")
    assert [len(list(complete_checkpoints(halved / each.id))) for each in states] == [1, 0, 0, 1]
    assert "resumed at epoch 1" in structlearn(f"train halved/{poor.id}/config.yaml")
    structlearn("submit s.yaml --cluster debug --sweep.halving null")
    assert "resumed at epoch 1" in structlearn(f"logs halved {poorer.id}")
    assert [differences(halved / each.id, whole / each.id) for each in (poor, poorer)] == [[], []]


def test_a_regression_is_halved_by_its_loss(structlearn, tmp_path) -> None:
    (tmp_path / "t.csv").write_text("x,y\n" + "".join(f"{row / 3},{row / 7}\n" for row in range(300)))
    sweep = {"grid": {"optimizer.lr": [1e-7, 0.01]}, "halving": {"metric": "valid_loss", "from_epochs": 2}}
    data = {"name": "tabular", "root": "t.csv", "task": "regression"}
    structlearn("submit s.yaml --cluster debug", sweep=sweep, data=data, evaluation={"every_epochs": 2})
    about = json.loads(structlearn("status halved --json"))
    assert [each["epoch"] for each in about["runs"]] == [2, 5]
    with h5py.File(tmp_path / "halved" / about["runs"][1]["id"] / "record.h5") as record:
        assert about["halving"]["best"]["score"] == min(record["epochs/valid_loss"][[1, 3, 4]])


@pytest.mark.skipif(ON_CUDA and torch.cuda.device_count() < 2, reason="a local job needs a GPU for each rank")
def test_jobs_of_this_machine_promote_a_run_of_two_ranks(structlearn, tmp_path) -> None:
    sweep = {"zip": {"optimizer.lr": [0.05, 1e-6], "resources.ranks": [2, 1]}, "halving": {"from_epochs": 2}}
    submit = f"submit s.yaml --cluster local --resources.gpus_per_rank {int(ON_CUDA)}"
    structlearn(submit, sweep=sweep, exchange={"name": "persyn", "tau": 3})
    folder, until = SweepFolder(tmp_path / "halved"), time.monotonic() + 300
    while [each.kind for each in query_run_states(folder)] != ["done", "paused"]:
        assert time.monotonic() < until, query_run_states(folder)
        time.sleep(0.2)
    best, poor = folder.runs()
    assert "stopped at a rung" in structlearn(f"logs halved {poor} --follow")
    structlearn(f"train halved/{best}/config.yaml --ranks 2 --run_dir whole")
    assert differences(folder.run_dir(best), tmp_path / "whole") == []


def test_ranks_at_their_own_speed_pause_together_and_stay_there(train, tmp_path) -> None:
    words = "--ranks 2 --exchange.name gossip --exchange.rho 0.5 --data.train_size 256 --run_dir r"
    steps = []
    for _ in range(2):  # the second start is that of a run which was killed right after its checkpoint
        done = train(*words.split(), env={"STRUCTLEARN_RUNG": "2"})
        status = read_status(tmp_path / "r")
        assert (done.returncode, status["epoch"], status["ended_by"]) == (0, 2, "rung"), done.stderr
        steps.append(status["step"])
    assert steps[0] == steps[1]
