"""The lock that keeps two threads from calling MPI at once, which MPI_THREAD_SERIALIZED forbids.

The training thread, autograd's threads and an exchange's progress thread take turns anyway. After an error they do not:
the training thread aborts while the progress thread polls, or a watchdog aborts while the training thread polls.

The blocking calls that create a communicator do not take it. A run makes them while it has no progress thread.
"""

import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any, Final

MPI_LOCK: Final = threading.RLock()
_ABORT_WAIT_S: Final = 2.0


def call_mpi(function: Callable[..., Any], *arguments: Any) -> Any:
    """Call a non-blocking function of MPI while no other thread calls one."""
    with MPI_LOCK:
        return function(*arguments)


@contextmanager
def locked_for_abort() -> Iterator[None]:
    """Keep the other threads out of MPI. One that is stuck in it must not prevent the abort, so the wait is limited."""
    acquired = MPI_LOCK.acquire(timeout=_ABORT_WAIT_S)
    try:
        yield
    finally:
        if acquired:
            MPI_LOCK.release()
