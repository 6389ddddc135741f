"""The errors of a wait for another rank, and a deadline for library calls that block."""

import math
import signal
import threading
import time
from collections.abc import Callable
from concurrent.futures import Future
from typing import Final, TypeVar

from structlearn.hpc.runtime.errors import RankTimeoutError

T = TypeVar("T")

_MIN_EXIT_DEADLINE_S = 30  # torch's shutdown takes seconds on a busy machine
_MAX_ALARM_S: Final = 2**31 - 1  # the limit of signal.alarm
SIGNAL_CHECK_S: Final = 0.05
"""Longest time for which a wait keeps Python's signal handlers from running."""


class ConnectionLostError(RuntimeError):
    """torch.distributed has lost its connection to another rank."""


def rank_timeout(waited_s: float, label: str, deadline_s: float) -> RankTimeoutError:
    """Return the error of a wait that has passed its deadline."""
    return RankTimeoutError(f"waited {waited_s:.0f} s for another rank in: {label}", deadline_s)


def call_with_deadline(call: Callable[[], T], label: str, deadline_s: float) -> T:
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
