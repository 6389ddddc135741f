"""The tasks of srun use MPI where it connects them, and otherwise gloo."""

from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from structlearn.hpc.comm import connect
from structlearn.hpc.comm.step_store import join_step_store
from structlearn.hpc.machine.launcher import WorldSizeMismatchError, detect_launch
from structlearn.hpc.runtime.errors import ConfigError, RankTimeoutError

TASK = {"SLURM_STEP_ID": "0", "SLURM_NTASKS": "2", "SLURM_PROCID": "1", "SLURM_STEP_NUM_NODES": "1"}
RECIPE = {"RANK": "1", "WORLD_SIZE": "2", "MASTER_ADDR": "127.0.0.1", "MASTER_PORT": "29500"}
PLUGIN = {"PMI_SIZE": "2", "PMI_RANK": "1"}
RUN = Path("run")


@pytest.mark.parametrize(
    ("environ", "mpi", "needs_mpi", "expected"),
    [
        (PLUGIN | RECIPE, "works", False, "MPI"),
        (RECIPE, "works", True, "MPI"),
        (RECIPE, "works", False, ("srun without an MPI plugin", None)),
        (PLUGIN, "missing", False, ("srun without mpi4py", RUN)),
        (PLUGIN, ConfigError("no library"), False, ("srun with an mpi4py that cannot load its library", RUN)),
        (PLUGIN, WorldSizeMismatchError("alone"), False, ("srun without the --mpi plugin of their MPI library", RUN)),
    ],
)
def test_gloo_replaces_an_mpi_that_cannot_connect_the_tasks(monkeypatch, environ, mpi, needs_mpi, expected):
    def start_mpi(*_):
        if isinstance(mpi, Exception):
            raise mpi
        return "MPI"

    monkeypatch.setattr(connect, "detect_launch", lambda: detect_launch(TASK | environ))
    monkeypatch.setattr(connect, "find_spec", lambda name: None if mpi == "missing" else name)
    monkeypatch.setattr(connect, "_connect_with_mpi", start_mpi)
    monkeypatch.setattr(connect, "_connect_without_mpi", lambda _launch, name, _deadline, folder: (name, folder))
    assert connect.connect_ranks(60, run_dir=RUN, needs_mpi=needs_mpi) == expected


def test_the_rank_is_that_of_srun_even_if_the_batch_script_has_exported_its_own():
    launch = detect_launch(TASK | RECIPE | {"RANK": "0"})
    assert (launch.rank, launch.has_peers) == (1, True)


@pytest.mark.parametrize("shell", [{"SLURM_STEP_ID": ""}, {"SLURM_STEP_ID": "4294967290"}, {"SLURM_PTY_PORT": "4000"}])
def test_a_shell_in_an_allocation_waits_for_no_other_task(shell):
    assert detect_launch(TASK | RECIPE | shell).srun_step is None


def test_tasks_meet_in_the_run_folder_and_leave_no_address_behind(tmp_path):
    step = detect_launch(TASK).srun_step
    with ThreadPoolExecutor(2) as pool:
        second, first = pool.map(lambda rank: join_step_store(step, tmp_path, rank, 2, 120), (1, 0))
    first.store.set("key", "value")
    assert second.store.get("key") == b"value"
    assert not list(tmp_path.rglob("*.json"))


def test_a_task_that_does_not_see_the_folder_of_rank_0_says_so(tmp_path):
    with pytest.raises(RankTimeoutError, match="which all nodes must see"):
        join_step_store(detect_launch(TASK).srun_step, tmp_path, 1, 2, 0.01)
