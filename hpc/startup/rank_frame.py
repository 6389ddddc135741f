"""The frame of every rank's program: training (``rank.py``) and ``structlearn landscape``. It does not import torch.

A rank connects to the others before it loads anything heavy. If something is missing or broken on one rank (torch, a
driver, the data), that rank can then abort all others with its message. Before they are connected, the others would
wait for it in MPI's initialization.
"""

import os
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path

from structlearn.hpc.comm.communicator import Communicator
from structlearn.hpc.comm.connect import connect_ranks
from structlearn.hpc.comm.mpi_communicator import MpiCommunicator
from structlearn.hpc.comm.single_process import SingleProcess
from structlearn.hpc.machine.launcher import RANKS_VARIABLE
from structlearn.hpc.machine.thread_binding import unset_binding_variables
from structlearn.hpc.runtime.child_processes import protect_child_processes
from structlearn.hpc.runtime.stop_signals import StopRequest, end_with_parent


@contextmanager
def rank_process() -> Iterator[StopRequest]:
    """Set up a process that was started as a rank, and yield the stop flag that its signals set."""
    unset_binding_variables()
    if RANKS_VARIABLE in os.environ:  # ranks that our own launcher has started must not outlive it
        end_with_parent()
    protect_child_processes()
    with StopRequest(last=True) as stop:
        yield stop


def run_connected(
    work: Callable[[Communicator], int],
    on_error: Callable[[BaseException, Communicator], int],
    deadline_s: float,
    kind: type[MpiCommunicator] = MpiCommunicator,
    *,
    run_dir: Path | None = None,
    needs_mpi: bool = False,
    concurrent_calls: bool = False,
) -> int:
    """Connect to the other ranks, do this rank's work, and return its exit code. Collective.

    Args:
        work: returns the exit code.
        on_error: called with any error, also one of connecting. It must abort the other ranks, which would otherwise
            wait for this one, and returns the exit code if there are none.
        deadline_s: longest wait for another rank.
        kind: the communicator's class under MPI.
        run_dir: see `connect_ranks`.
        needs_mpi: see `connect_ranks`.
        concurrent_calls: see `connect_ranks`.
    """
    comm: Communicator = SingleProcess()
    try:
        comm = connect_ranks(
            deadline_s, kind=kind, run_dir=run_dir, needs_mpi=needs_mpi, concurrent_calls=concurrent_calls
        )
        code = work(comm)
        comm.set_exit_deadline()
    except BaseException as error:  # noqa: BLE001 - any error that ends one rank must end all ranks
        return on_error(error, comm)
    return code
