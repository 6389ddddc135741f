"""Launchers of torch.distributed are joined, or refused without an address; stray variables are ignored."""

import pytest

import structlearn
from structlearn.hpc.machine.launcher import LaunchInfo, detect_launch
from structlearn.hpc.runtime.errors import ConfigError
from structlearn.jobs.commands.landscape import run_landscape
from structlearn.jobs.ranks.mpi_launch import without_launcher_variables
from structlearn.jobs.ranks.start_training import run_training

PLAIN = {"WORLD_SIZE": "2", "RANK": "0"}
TORCHRUN = PLAIN | {"LOCAL_RANK": "0", "LOCAL_WORLD_SIZE": "2", "TORCHELASTIC_RUN_ID": "none"}
MPIEXEC = {"PMI_SIZE": "2", "PMI_RANK": "0", "PMI_FD": "6"}
SRUN = {"SLURM_NTASKS": "2", "SLURM_PROCID": "0", "PMIX_RANK": "0"}


@pytest.mark.parametrize(
    ("environ", "name"),
    [
        (TORCHRUN, "torchrun"),
        (TORCHRUN | {"ACCELERATE_MIXED_PRECISION": "no"}, "accelerate launch"),
        (PLAIN | {"CROSS_RANK": "0"}, "deepspeed"),
        (PLAIN, "torchrun or a similar launcher"),
        ({"WORLD_SIZE": "2", "LOCAL_RANK": "1"}, "torchrun or a similar launcher"),
        (PLAIN | {"SLURM_NTASKS": "1"}, "torchrun or a similar launcher"),
        (TORCHRUN | {"SLURM_NTASKS": "1", "SLURM_STEP_ID": "0"}, "torchrun"),
        (TORCHRUN | SRUN, "torchrun"),
        (TORCHRUN | MPIEXEC | {"LOCAL_WORLD_SIZE": "1"}, "torchrun"),
    ],
)
def test_the_launcher_is_named(environ, name):
    with pytest.raises(ConfigError, match=f"2 processes started by {name}.*--ranks 2"):
        detect_launch(environ)
    assert detect_launch(without_launcher_variables(environ)) is None


def test_with_an_address_they_are_joined():
    environ = TORCHRUN | SRUN | {"RANK": "1", "MASTER_ADDR": "127.0.0.1", "MASTER_PORT": "29500"}
    assert detect_launch(environ) == LaunchInfo("WORLD_SIZE", 2, 1, torch_launcher="torchrun")
    with pytest.raises(ConfigError, match="with RANK='2', MASTER_PORT='x' it cannot find the others"):
        detect_launch(environ | {"RANK": "2", "MASTER_PORT": "x"})


@pytest.mark.parametrize(
    ("environ", "ranks"),
    [
        (TORCHRUN | {"WORLD_SIZE": "1", "LOCAL_WORLD_SIZE": "1"}, None),
        ({"WORLD_SIZE": "8"}, None),
        ({"WORLD_SIZE": "", "RANK": ""}, None),
        (PLAIN | MPIEXEC | {"WORLD_SIZE": "8"}, 2),
        (PLAIN | MPIEXEC | {"PMI_SIZE": "1"}, 1),
        (PLAIN | SRUN, 2),
        (PLAIN | {"SLURM_NTASKS": "2"}, 2),
        (PLAIN | {"SLURM_NTASKS": "1", "SLURM_STEP_ID": "0"}, 1),
        (TORCHRUN | SRUN | {"LOCAL_WORLD_SIZE": "1"}, 2),
    ],
)
def test_a_world_of_one_and_stray_variables_are_accepted(environ, ranks):
    assert getattr(detect_launch(environ), "ranks", None) == ranks


@pytest.mark.parametrize(
    "call",
    [
        lambda: run_training(None, [], ranks=None, progress="none"),
        lambda: run_training(None, [], ranks=2, progress="none"),
        lambda: structlearn.train(epochs=1),
        lambda: run_landscape([], {}, {}, None, None, as_json=False),
    ],
    ids=["train", "train --ranks", "structlearn.train", "landscape"],
)
def test_commands_refuse_before_they_write(call, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    for name, value in TORCHRUN.items():
        monkeypatch.setenv(name, value)
    with pytest.raises(ConfigError, match="started by torchrun"):
        call()
    assert not list(tmp_path.iterdir())
