"""A thread that writes files while its rank trains. It calls neither MPI nor torch.

A process would need its own core to gain anything, and might outlive a killed rank.
"""

import signal
import threading
import time
import weakref
from collections.abc import Callable
from concurrent.futures import Future
from queue import SimpleQueue
from typing import Any, Final

from structlearn.hpc.runtime.errors import RunError

MIN_DEADLINE_S: Final = 60.0
"""Minimum deadline for the disk, however short the deadline for other ranks is."""

_Jobs = SimpleQueue[tuple[Callable[[], Any], Future[Any]] | None]


class WriterThread:
    """Runs jobs in order, in a thread that starts with the first job.

    Args:
        target: the file or folder that is written, for timeout errors.
        deadline_s: longest wait for a job.
    """

    def __init__(self, target: object, deadline_s: float) -> None:
        self._target = target
        self.deadline_s = min(max(deadline_s, MIN_DEADLINE_S), threading.TIMEOUT_MAX)
        self.failed = False
        """Whether a job has raised an error, which :meth:`wait` raises again."""
        self.timed_out = False
        """Whether a wait has timed out. Later waits then fail at once."""
        self.cpu_s = 0.0
        """CPU seconds of the jobs since this attribute was last reset."""
        self._jobs: _Jobs = SimpleQueue()
        self._thread: threading.Thread | None = None
        weakref.finalize(self, self._jobs.put, None)

    def submit[T](self, job: Callable[[], T]) -> Future[T]:
        """Queue a job, and return its future."""

        def watched() -> T:
            began = time.thread_time()
            try:
                return job()
            except BaseException:
                self.failed = True
                raise
            finally:
                self.cpu_s += time.thread_time() - began

        if self._thread is None:
            self._thread = threading.Thread(
                target=_worker_loop, args=(self._jobs,), name="structlearn-write", daemon=True
            )
            self._thread.start()
        future: Future[T] = Future()
        self._jobs.put((watched, future))
        return future

    def wait[T](self, future: Future[T]) -> T:
        """Return the result of a job, or raise its error. Raises RunError after the deadline."""
        try:
            future.exception(0 if self.timed_out else self.deadline_s)
        except TimeoutError:
            self.timed_out = True
            raise RunError(
                f"waited {self.deadline_s:g} s for the disk to write {self._target}; check the file system, or raise "
                f"compute.deadline_s if writing can take that long"
            ) from None
        return future.result()

    def close(self) -> None:
        """Stop the thread, after all jobs have been waited for. A later job starts a new one."""
        if self._thread is not None and not self.timed_out:
            self._jobs.put(None)
            self._thread.join(self.deadline_s)
            self.timed_out, self._thread = self._thread.is_alive(), None


def _worker_loop(jobs: _Jobs) -> None:
    signal.pthread_sigmask(signal.SIG_BLOCK, signal.valid_signals())  # signals go to the main thread
    while (each := jobs.get()) is not None:
        _run_job(*each)
        del each  # an idle thread keeps neither its writer nor any state alive


def _run_job[T](job: Callable[[], T], future: Future[T]) -> None:
    try:
        future.set_result(job())
    except BaseException as error:  # noqa: BLE001 - raised in the thread that waits
        future.set_exception(error)
