"""Jobs that wait in a queue across an upgrade still find the classes, functions and modules that they name."""

import pickle
from dataclasses import fields
from importlib.util import find_spec
from pathlib import Path

import pytest

from structlearn.jobs.clusters import slurm
from structlearn.jobs.clusters.slurmjob import SlurmJob
from structlearn.jobs.doctor.slurm_test_job import Trial
from structlearn.jobs.sweep.file.resources import Resources


@pytest.mark.parametrize(
    ("module", "name", "current"),
    [
        ("clusters.slurm", "_on", slurm._on),
        ("clusters.slurmjob", "SlurmJob", SlurmJob),
        ("doctor.slurm_test_job", "Trial", Trial),
        ("sweep.file.resources", "Resources", Resources),
    ],
)
def test_pickled_names_resolve(module, name, current) -> None:
    assert pickle.loads(f"cstructlearn.jobs.{module}\n{name}\n.".encode()) is current


def test_pickled_attributes_keep_their_names() -> None:
    assert list(vars(SlurmJob([Path("a")], Resources(), "pmi2"))) == ["run_dirs", "resources", "mpi"]
    assert [field.name for field in fields(Trial)] == ["folder", "resources", "mpi"]


@pytest.mark.parametrize(
    "module", ["jobs.clusters.local_runner", "jobs.commands.promote", "jobs.ranks.python_api", "hpc.rank"]
)
def test_modules_that_running_jobs_start_are_still_executable(module) -> None:
    spec = find_spec(f"structlearn.{module}")
    assert "__main__" in spec.loader.get_code(spec.name).co_consts
