"""Find the path that a run's tensors would take, on the ranks of ``doctor``."""

from typing import Any, Final

from structlearn.hpc.accelerator.backend_selection import select_backend
from structlearn.hpc.accelerator.device_setup import select_device
from structlearn.hpc.comm.mpi_communicator import MpiCommunicator
from structlearn.hpc.config.run_config import Config
from structlearn.hpc.config.sections.compute import Compute

_DEADLINE_S: Final = 60.0


def find_transport(mpi: Any) -> str:
    """Choose devices and a backend as a run with ``exchange: sync`` does, with its trials. Collective.

    Args:
        mpi: the module ``mpi4py.MPI``.
    """
    config = Config(compute=Compute(deadline_s=_DEADLINE_S))
    comm = MpiCommunicator(mpi, mpi.COMM_WORLD.Dup(), _DEADLINE_S)
    return select_backend(config, comm, select_device(config.compute, comm)).transport
