"""Deadlines for the waits on another rank that cannot be polled: in a library call, on the device, or at exit."""

import math
import os
import signal
import subprocess
import sys
import threading
import time
from collections import deque
from collections.abc import Callable
from concurrent.futures import Future
from typing import Final, Literal, Self

from structlearn.hpc.code_copy.overlay.files import unobserved
from structlearn.hpc.runtime.errors import RankTimeoutError

_MIN_EXIT_DEADLINE_S = 30  # torch's shutdown takes seconds on a busy machine
_MAX_ALARM_S: Final = 2**31 - 1  # the limit of signal.alarm
SIGNAL_CHECK_S: Final = 0.05
"""Longest time for which a wait keeps Python's signal handlers from running."""

KILL_SIGNAL: Final = signal.SIGALRM
"""MPICH's launcher cleans up after a rank that is killed by a signal, but not after one that exits."""

# The child waits on a pipe that only the watched process holds, so it exits with the block or with that process.
_WATCHDOG_SCRIPT: Final = """
import os, select, sys
if not select.select([0], [], [], min(float(sys.argv[2]), 1e9))[0]:
    os.write(2, sys.argv[4].encode())
    os.kill(int(sys.argv[1]), int(sys.argv[3]))
"""

WorkState = Literal["running", "complete", "failed"]

_DEVICE_POLL_S: Final = 0.1


class ConnectionLostError(RuntimeError):
    """torch.distributed has lost its connection to another rank."""


def rank_timeout(waited_s: float, label: str, deadline_s: float) -> RankTimeoutError:
    """Return the error of a wait that has passed its deadline."""
    return RankTimeoutError(f"waited {waited_s:.0f} s for another rank in: {label}", deadline_s)


def call_with_deadline[T](call: Callable[[], T], label: str, deadline_s: float) -> T:
    """Return the result of a blocking call that releases the GIL. Signals are handled meanwhile.

    Raises:
        RankTimeoutError: the call has not returned in time. It is left behind in a daemon thread.
    """
    result: Future[T] = Future()

    def run() -> None:
        try:
            result.set_result(call())
        except BaseException as error:  # noqa: BLE001 - raised in the calling thread
            result.set_exception(error)

    thread, start = threading.Thread(target=run, name=label, daemon=True), time.monotonic()
    thread.start()
    while thread.is_alive():
        if (waited := time.monotonic() - start) > deadline_s:
            raise rank_timeout(waited, label, deadline_s)
        thread.join(SIGNAL_CHECK_S)
    return result.result()


def set_exit_alarm(deadline_s: float) -> None:
    """End this process by a signal if it has not exited by the deadline: libraries wait for each other at exit."""
    signal.signal(signal.SIGALRM, signal.SIG_DFL)
    signal.alarm(max(_MIN_EXIT_DEADLINE_S, math.ceil(min(deadline_s, _MAX_ALARM_S))))


class Watchdog:
    """Context manager that prints ``message`` and kills the process if its block takes longer than ``seconds``.

    It is for library calls that Python cannot interrupt. The timer runs in a small child process. A thread would not
    work, because mpi4py holds the GIL during ``MPI_Init``. ``faulthandler`` would, but it prints a traceback, and exits
    instead of dying by a signal.
    """

    def __init__(self, seconds: float, message: str) -> None:
        self._seconds, self._message = seconds, message

    def __enter__(self) -> Self:
        line = [
            sys.executable,
            "-I",
            "-S",
            "-c",
            _WATCHDOG_SCRIPT,
            str(os.getpid()),
            str(self._seconds),
            str(int(KILL_SIGNAL)),
        ]
        with unobserved:
            # A separate process group, so that Ctrl-C reaches only the watched process.
            self._process = subprocess.Popen([*line, self._message], stdin=subprocess.PIPE, process_group=0)
        return self

    def __exit__(self, *_: object) -> None:
        assert self._process.stdin is not None
        self._process.stdin.close()
        self._process.wait()


class DeviceWatchdog:
    """A thread that ends the run if a collective of NCCL fails, or is not complete by its deadline.

    If a rank is missing, the training thread sooner or later blocks inside CUDA, where no exception reaches it.
    Aborting the group would release it, but with unfinished sums, which it might write to a checkpoint. So it stays
    blocked, and this thread reports the error. It makes no CUDA call, which could block it too.

    Args:
        on_error: reports an error and ends all ranks. Called from the thread, at most once.
    """

    def __init__(self, on_error: Callable[[Exception], object]) -> None:
        self._on_error = on_error
        self._watched: deque[tuple[Callable[[], WorkState], str, float, float]] = deque()
        self._closed = threading.Event()
        self._thread = threading.Thread(target=self._run, name="NCCL watchdog", daemon=True)
        self._thread.start()

    def watch(self, get_state: Callable[[], WorkState], label: str, deadline_s: float) -> None:
        """Expect a collective to complete within ``deadline_s`` from now."""
        self._watched.append((get_state, label, time.monotonic(), deadline_s))

    def close(self) -> None:
        """Stop the thread."""
        self._closed.set()
        self._thread.join(10 * _DEVICE_POLL_S)

    def _run(self) -> None:
        while not self._closed.wait(_DEVICE_POLL_S):
            if error := self._find_error():
                self._on_error(error)
                return

    def _find_error(self) -> Exception | None:
        while self._watched:
            get_state, label, start, deadline_s = self._watched[0]
            state = get_state()
            if state == "failed":
                return ConnectionLostError(f"in: {label}: NCCL has failed; torch has logged the cause")
            if state == "running":
                waited = time.monotonic() - start
                return rank_timeout(waited, label, deadline_s) if waited > deadline_s else None
            self._watched.popleft()
        return None
