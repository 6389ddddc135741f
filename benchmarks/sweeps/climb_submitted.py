"""Replay a table of losses through `submit` and the jobs' run queue. A run looks its loss up in place of training."""

import contextlib
import io
import json
import random
import tempfile
from collections.abc import Callable
from pathlib import Path

import h5py
import pytest

from benchmarks.sweeps.climb_tables import Problem, Values
from structlearn.hpc.config import yaml_io
from structlearn.jobs.commands.submit import submit_sweep
from structlearn.jobs.sweep.climb import Climb, ClimbTrial
from structlearn.jobs.sweep.search.tuning.state import Study
from tests.support.stepped_cluster import SteppedCluster

KEYS = {"lr": "optimizer.lr", "batch_size": "model.widths.0"}
"""A width stands in for the batch size, since `submit` leaves out batches that are larger than the built-in data."""


class TableCluster(SteppedCluster):
    """Its jobs write the record of a run with the loss of its rate and batch size."""

    loss: Callable[[Values], float]

    def _train(self, run_dir: Path, _epochs: int) -> None:
        with h5py.File(run_dir / "record.h5", "w") as record:
            record.attrs["schema_version"] = 1
            record["epochs/epoch"], record["epochs/valid_loss"] = [1], [self.loss(read_values(run_dir))]
        (run_dir / "status.json").write_text(json.dumps({"state": "done", "ended_by": "epochs", "epoch": 1}))


def read_values(run_dir: Path) -> Values:
    config = yaml_io.load_yaml(run_dir / "config.yaml")
    return {"lr": config["optimizer"]["lr"], "batch_size": config["model"]["widths"][0]}


def submit_climb(problem: Problem, seed: int) -> Climb:
    """Submit a study once, and let its jobs run in an order that the seed draws.

    Returns:
        The values in the folders of its trials, and those of its final run as the winner.
    """
    tune = {KEYS[key]: options for key, options in problem.tune.items()}
    order = random.Random(seed)
    with tempfile.TemporaryDirectory() as folder, pytest.MonkeyPatch.context() as patch:
        cluster = TableCluster(Path(folder), patch)
        cluster.loss = lambda values: problem.outcome(values).value
        study = {
            "run_dir": str(cluster.folder.path),
            "model": {"name": "mlp", "widths": [32]},
            "optimizer": {"name": "adamw"},
            "monitor": "valid_loss",
            "sweep": {"seeds": 1, "variants": {"AdamW": {"tune": tune}}},
        }
        cluster.file.write_text(json.dumps(study))
        with contextlib.redirect_stdout(io.StringIO()), contextlib.redirect_stderr(io.StringIO()):
            submit_sweep(cluster.file, [], "slurm", dry_run=False, as_json=False, copy_code=False)
            while cluster.jobs:
                cluster.step(order.choice(list(cluster.jobs)))
        (cell,) = Study.read(cluster.folder).cells
        trials = [ClimbTrial(read_values(cluster.folder.run_dir(trial.runs[0])), trial.round) for trial in cell.trials]
        return Climb(tuple(trials), cell.decided, read_values(cluster.folder.run_dir(cell.final[0])))
