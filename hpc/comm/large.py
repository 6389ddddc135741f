"""Buffers that have more elements than MPI can count.

Before MPI 4.0 a count is a C int, so a message of bytes ends below 2 GiB. MPICH has larger counts since 4.0; Open MPI
4.1 and 5.0 have none.
"""

from collections.abc import Callable
from typing import Any

LIMIT = 2**30
"""Largest count that MPI is given."""


def pieces(values: Any) -> list[Any]:
    """Return views of a contiguous array or tensor, each for one call of MPI. The other ranks must have its size."""
    flat = values if values.ndim == 1 else values.reshape(-1)
    return [values] if len(flat) <= LIMIT else [flat[at : at + LIMIT] for at in range(0, len(flat), LIMIT)]


def start_whole(mpi: Any, start: Callable[..., Any], buffer: Any, *arguments: int) -> Any:
    """Start to send or receive bytes as one message, for a receiver that does not know its size; return the request.

    A large buffer is one element of a type that consists of its pieces.
    """
    if buffer.nbytes <= LIMIT:
        return start(buffer, *arguments)
    places = range(0, buffer.nbytes, LIMIT)
    kind = mpi.UNSIGNED_CHAR.Create_hindexed([min(LIMIT, buffer.nbytes - at) for at in places], places).Commit()
    try:
        return start([buffer, 1, kind], *arguments)
    finally:
        kind.Free()  # MPI keeps it until the request is done
