"""Sending buffers that have more elements than an MPI count can hold.

Before MPI 4.0 a count is a C int, which limits a byte message to 2 GiB. MPICH supports large counts since 4.0;
Open MPI 4.1 and 5.0 do not.
"""

from collections.abc import Callable
from typing import Any

MAX_COUNT = 2**30
"""Largest count that is passed to MPI."""


def split_for_mpi(values: Any) -> list[Any]:
    """Split a contiguous array or tensor into views, one per MPI call. Its size must be the same on all ranks."""
    flat = values if values.ndim == 1 else values.reshape(-1)
    return [values] if len(flat) <= MAX_COUNT else [flat[at : at + MAX_COUNT] for at in range(0, len(flat), MAX_COUNT)]


def start_large_message(mpi: Any, start: Callable[..., Any], buffer: Any, *arguments: int) -> Any:
    """Start sending or receiving bytes as a single message, and return the request.

    This is for receivers that do not know the size. A large buffer is passed as one element of a derived datatype.
    """
    if buffer.nbytes <= MAX_COUNT:
        return start(buffer, *arguments)
    offsets = range(0, buffer.nbytes, MAX_COUNT)
    datatype = mpi.UNSIGNED_CHAR.Create_hindexed(
        [min(MAX_COUNT, buffer.nbytes - at) for at in offsets], offsets
    ).Commit()
    try:
        return start([buffer, 1, datatype], *arguments)
    finally:
        datatype.Free()  # MPI keeps it until the request is done
