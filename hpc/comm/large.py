"""Sending buffers that have more elements than an MPI count can hold.

Before MPI 4.0 a count is a C int, which limits a byte message to 2 GiB. MPICH supports large counts since 4.0;
Open MPI 4.1 and 5.0 do not.
"""

from collections.abc import Callable
from typing import Any

LIMIT = 2**30
"""Largest count that is passed to MPI."""


def pieces(values: Any) -> list[Any]:
    """Split a contiguous array or tensor into views, one per MPI call. Its size must be the same on all ranks."""
    flat = values if values.ndim == 1 else values.reshape(-1)
    return [values] if len(flat) <= LIMIT else [flat[at : at + LIMIT] for at in range(0, len(flat), LIMIT)]


def start_whole(mpi: Any, start: Callable[..., Any], buffer: Any, *arguments: int) -> Any:
    """Start sending or receiving bytes as a single message, and return the request.

    This is for receivers that do not know the size. A large buffer is passed as one element of a derived datatype.
    """
    if buffer.nbytes <= LIMIT:
        return start(buffer, *arguments)
    places = range(0, buffer.nbytes, LIMIT)
    kind = mpi.UNSIGNED_CHAR.Create_hindexed([min(LIMIT, buffer.nbytes - at) for at in places], places).Commit()
    try:
        return start([buffer, 1, kind], *arguments)
    finally:
        kind.Free()  # MPI keeps it until the request is done
