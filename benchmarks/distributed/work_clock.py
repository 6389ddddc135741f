"""Separates an exchange's work on the training thread from its waits for other ranks."""

import time
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

from structlearn.hpc.comm.communicator import Communicator
from structlearn.hpc.comm.mpi_communicator import MpiCommunicator


class WorkClock:
    """A stopwatch for the CPU time of the calling thread, which leaves out the communicator's waits.

    A rank that waits polls MPI, and so uses CPU time too. The exchanges' own `seconds_blocked` cannot be subtracted,
    because it is wall time, and under `sync` it includes the sums. So this wraps the communicator's one waiting loop.
    Create it before the exchanges, which keep a reference to that loop.

    Attributes:
        work_s: CPU time between :meth:`start` and :meth:`stop`, without the waits.
        waiting_s: wall time of these waits.
    """

    def __init__(self, comm: Communicator) -> None:
        assert isinstance(comm, MpiCommunicator)
        self.work_s = self.waiting_s = 0.0
        self._started: float | None = None
        self._wait = comm._wait  # noqa: SLF001
        comm._wait = self._timed_wait  # type: ignore[method-assign] # noqa: SLF001

    def start(self) -> None:
        """Start counting."""
        self._started = time.thread_time()

    def stop(self) -> None:
        """Stop counting."""
        assert self._started is not None
        self.work_s += time.thread_time() - self._started
        self._started = None

    @contextmanager
    def running(self) -> Iterator[None]:
        """Count within the block."""
        self.start()
        yield
        self.stop()

    def _timed_wait(self, request: Any, label: str) -> None:
        if self._started is None:
            self._wait(request, label)
            return
        self.stop()
        since = time.perf_counter()
        self._wait(request, label)
        self.waiting_s += time.perf_counter() - since
        self.start()
