"""Creation of the communicator. Only this file imports mpi4py, and only inside a function: the import starts MPI."""

from structlearn.hpc.comm.communicator import Communicator
from structlearn.hpc.comm.deadlines import Watchdog
from structlearn.hpc.comm.mpi_communicator import MpiCommunicator
from structlearn.hpc.comm.pmi_relay import short_pmi_lines
from structlearn.hpc.comm.single_process import SingleProcess
from structlearn.hpc.machine.launcher import LaunchInfo, detect_launch, world_size_mismatch
from structlearn.hpc.runtime.errors import ConfigError, RunError


def connect_ranks(deadline_s: float, reason: str = "", kind: type[MpiCommunicator] | None = None) -> Communicator:
    """Return the communicator of all ranks that the launcher started, or a single-process one.

    Under torchrun they connect through gloo, and MPI is not loaded.

    ``MPI_Init`` waits for every rank in C, where no Python code runs. So a watchdog kills this process with a message
    if another rank never arrives.

    Args:
        deadline_s: longest wait for another rank.
        reason: text to print first on a timeout; used by a rank that connects only in order to abort the others.
        kind: the communicator's class if there are other ranks; None: ``MpiCommunicator``.

    Raises:
        ConfigError: MPI's world size differs from the launcher's, or mpi4py cannot be loaded.
        RunError: the processes of torchrun do not find each other.
    """
    launch = detect_launch()
    if launch is None or launch.ranks == 1:
        return SingleProcess()
    if launch.torch_launcher:
        return _connect_without_mpi(launch, deadline_s)
    who = f"rank {launch.rank}: " if launch.rank is not None else ""
    timeout_message = (
        f"{reason}structlearn: {who}waited {deadline_s:g} s for the other ranks to start MPI (compute.deadline_s), but "
        f"not all {launch.ranks} came; look for another rank's message, and run the same command again\n"
    )
    with Watchdog(deadline_s, timeout_message):
        try:
            with short_pmi_lines():
                from mpi4py import MPI
        except (ImportError, RuntimeError) as error:
            raise ConfigError(
                f"{launch.variable}={launch.ranks}: started as one of {launch.ranks} ranks, but MPI cannot be loaded "
                f"({error}); install an MPI library, for example with pip install 'structlearn[mpich]'"
            ) from None
        if launch.ranks != MPI.COMM_WORLD.size:
            raise world_size_mismatch(launch, MPI.COMM_WORLD.size)
        return (kind or MpiCommunicator)(MPI, MPI.COMM_WORLD.Dup(), deadline_s)


def _connect_without_mpi(launch: LaunchInfo, deadline_s: float) -> Communicator:
    from structlearn.hpc.comm.gloo_communicator import GlooCommunicator
    from structlearn.hpc.comm.rendezvous import join_launcher_store

    assert launch.rank is not None
    try:
        return GlooCommunicator(join_launcher_store(launch.rank, launch.ranks, deadline_s), launch.torch_launcher)
    except RuntimeError as error:
        raise RunError(
            f"the {launch.ranks} processes of {launch.torch_launcher} cannot connect ({' '.join(str(error).split())}); "
            f"look for another rank's message, check MASTER_ADDR, or name the network in GLOO_SOCKET_IFNAME"
        ) from None
