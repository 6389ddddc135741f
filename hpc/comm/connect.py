"""Creation of the communicator. Only this file imports mpi4py, and only inside a function: the import starts MPI."""

import os
from importlib.util import find_spec
from pathlib import Path
from typing import Any

from structlearn.hpc.comm.communicator import Communicator
from structlearn.hpc.comm.deadlines import Watchdog
from structlearn.hpc.comm.mpi_communicator import MpiCommunicator
from structlearn.hpc.comm.pmi_relay import short_pmi_lines
from structlearn.hpc.comm.single_process import SingleProcess
from structlearn.hpc.machine.launcher import LaunchInfo, WorldSizeMismatchError, detect_launch, world_size_mismatch
from structlearn.hpc.runtime.errors import ConfigError, RunError


def connect_ranks(
    deadline_s: float,
    reason: str = "",
    kind: type[MpiCommunicator] | None = None,
    *,
    run_dir: Path | None = None,
    needs_mpi: bool = False,
    concurrent_calls: bool = False,
) -> Communicator:
    """Return the communicator of all ranks that the launcher started, or a single-process one.

    Under torchrun they connect through gloo, and MPI is not loaded. The tasks of srun do so too if MPI is missing or
    does not connect them.

    ``MPI_Init`` waits for every rank in C, where no Python code runs. So a watchdog kills this process with a message
    if another rank never arrives.

    Args:
        deadline_s: longest wait for another rank.
        reason: text to print first on a timeout; used by a rank that connects only in order to abort the others.
        kind: the communicator's class if there are other ranks; None: ``MpiCommunicator``.
        run_dir: where the tasks of srun find each other if they have neither MPI nor MASTER_ADDR.
        needs_mpi: try MPI even if srun has no plugin for it. A library that links SLURM's own PMI needs none.
        concurrent_calls: see :func:`start_mpi`.

    Raises:
        ConfigError: MPI's world size differs from the launcher's, or mpi4py cannot be loaded.
        RunError: the ranks do not find each other without MPI.
    """
    launch = detect_launch()
    if launch is None or launch.ranks == 1:
        return SingleProcess()
    if launch.torch_launcher:
        return _connect_without_mpi(launch, launch.torch_launcher, deadline_s, None)
    step = launch.srun_step
    if step is None or (run_dir is None and not step.has_master_address):
        return _connect_with_mpi(launch, deadline_s, reason, kind, concurrent_calls)
    if find_spec("mpi4py") is None:
        obstacle = "without mpi4py"
    elif not step.has_mpi_plugin and not needs_mpi:  # Open MPI would abort the process
        obstacle = "without an MPI plugin"
    else:
        try:
            return _connect_with_mpi(launch, deadline_s, reason, kind, concurrent_calls)
        except WorldSizeMismatchError:
            obstacle = "without the --mpi plugin of their MPI library"
        except ConfigError:
            obstacle = "with an mpi4py that cannot load its library"
    return _connect_without_mpi(launch, f"srun {obstacle}", deadline_s, None if step.has_master_address else run_dir)


def may_start_mpi(launch: LaunchInfo) -> bool:
    """Return whether these ranks try MPI even for an exchange that can do without it."""
    if launch.srun_step is not None:
        return launch.srun_step.has_mpi_plugin and find_spec("mpi4py") is not None
    return not launch.torch_launcher


def start_mpi(*, concurrent_calls: bool = False) -> Any:
    """Start MPI unless it has been started, and return the module ``mpi4py.MPI``. Collective.

    It asks for MPI_THREAD_SERIALIZED. At mpi4py's default, MPI_THREAD_MULTIPLE, Open MPI drops a UCX that was built
    without threads, and with it the fast network (Open MPI issue 6680). A level that the user has set holds, whether in
    ``mpi4py.rc`` or in MPI4PY_RC_THREAD_LEVEL, which mpi4py prefers to that.

    Args:
        concurrent_calls: keep mpi4py's default, because code that does not take our lock may call MPI.
    """
    from mpi4py import rc

    if not concurrent_calls and "thread_level" not in vars(rc):  # the default is an attribute of the class
        rc.thread_level = "serialized"
    with short_pmi_lines():
        from mpi4py import MPI
    return MPI


def _connect_with_mpi(
    launch: LaunchInfo, deadline_s: float, reason: str, kind: type[MpiCommunicator] | None, concurrent_calls: bool
) -> Communicator:
    who = f"rank {launch.rank}: " if launch.rank is not None else ""
    timeout_message = (
        f"{reason}structlearn: {who}waited {deadline_s:g} s for the other ranks to start MPI (compute.deadline_s), but "
        f"not all {launch.ranks} came; look for another rank's message, and run the same command again\n"
    )
    with Watchdog(deadline_s, timeout_message):
        try:
            mpi = start_mpi(concurrent_calls=concurrent_calls)
        except (ImportError, RuntimeError) as error:
            raise ConfigError(
                f"{launch.variable}={launch.ranks}: started as one of {launch.ranks} ranks, but MPI cannot be loaded "
                f"({error}); install an MPI library, for example with pip install 'structlearn[mpich]'"
            ) from None
        if launch.ranks != mpi.COMM_WORLD.size:
            raise world_size_mismatch(launch, mpi.COMM_WORLD.size)
        return (kind or MpiCommunicator)(mpi, mpi.COMM_WORLD.Dup(), deadline_s)


def _connect_without_mpi(launch: LaunchInfo, launcher: str, deadline_s: float, run_dir: Path | None) -> Communicator:
    from structlearn.hpc.comm.gloo_communicator import GlooCommunicator
    from structlearn.hpc.comm.rendezvous import join_launcher_store
    from structlearn.hpc.comm.step_store import join_step_store

    assert launch.rank is not None
    try:
        if run_dir is None or launch.srun_step is None:
            rendezvous = join_launcher_store(launch.rank, launch.ranks, deadline_s)
        else:
            rendezvous = join_step_store(launch.srun_step, run_dir, launch.rank, launch.ranks, deadline_s)
        # A batch script that exports LOCAL_RANK gives the same one to all tasks of srun.
        return GlooCommunicator(rendezvous, launcher, os.environ if launch.torch_launcher else {})
    except (OSError, RuntimeError) as error:
        raise RunError(
            f"the {launch.ranks} processes of {launcher} cannot connect ({' '.join(str(error).split())}); "
            f"look for another rank's message, check MASTER_ADDR, or name the network in GLOO_SOCKET_IFNAME"
        ) from None
