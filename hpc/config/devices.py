"""CPU cores and CUDA-aware MPI on this machine, detected without torch (which takes seconds to import)."""

import ctypes
import os
import sys
from typing import Final

from structlearn.hpc.config.gpus import cuda_devices

__all__ = ["cpu_cores", "cuda_aware", "cuda_devices", "usable_cores"]

_CUDA: Final = 0
"""MPIX_GPU_SUPPORT_CUDA in MPICH's header."""


def cuda_aware(library: str) -> bool:
    """Return whether this process's MPI library reports that it accepts CUDA device memory.

    A library that cannot be queried counts as one that does not.

    Args:
        library: the path of mpi4py's extension module. Symbols are looked up in it and in its dependencies, so MPI's
            symbols are found wherever mpi4py has found MPI.
    """
    symbols = ctypes.CDLL(library)
    if hasattr(symbols, "MPIX_Query_cuda_support"):  # Open MPI, MPICH
        return bool(symbols.MPIX_Query_cuda_support())
    if hasattr(symbols, "MPIX_GPU_query_support"):  # libraries derived from MPICH
        answer = ctypes.c_int(0)
        failed = symbols.MPIX_GPU_query_support(_CUDA, ctypes.byref(answer))
        return not failed and bool(answer.value)
    return False


def cpu_cores() -> int:
    """Return the number of CPU cores this process may use (on Linux, a scheduler may allow it only some of them)."""
    return len(usable_cores())


def usable_cores() -> list[int]:
    """Return the numbers of the CPU cores that this process may use."""
    return sorted(os.sched_getaffinity(0)) if sys.platform == "linux" else list(range(os.cpu_count() or 1))
