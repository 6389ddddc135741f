"""Keep the processes of a user's pool alive when a signal reaches every process of a job, as at a preemption.

The rank needs their samples until it has written a checkpoint. And a pool whose idle process has died can hang for
ever, since that process held the lock of its queue.
"""

import os
import signal
import weakref
from contextlib import suppress
from functools import cache, partial, wraps
from multiprocessing.process import BaseProcess
from typing import Any

from structlearn.hpc.runtime.stop_signals import STOP_SIGNALS


@cache
def protect_child_processes() -> None:
    """Let ``multiprocessing`` start its processes with the stop signals blocked, and end them with SIGKILL.

    Unlike a handler, the signal mask reaches the child under every start method. It lasts, so call this only in a
    process that is structlearn's own.
    """
    start = BaseProcess.start

    @wraps(start)
    def start_protected(process: Any) -> None:
        mask = signal.pthread_sigmask(signal.SIG_BLOCK, STOP_SIGNALS)
        try:
            start(process)
        finally:
            signal.pthread_sigmask(signal.SIG_SETMASK, mask)
        popen = process._popen  # noqa: SLF001 - Python's exit ends a daemon through this, and not through `terminate`
        popen.terminate = partial(_kill, weakref.proxy(popen))  # a reference cycle would keep its pipes open

    BaseProcess.start = start_protected  # type: ignore[method-assign, assignment]


def _kill(popen: Any) -> None:
    if popen.poll() is None:
        with suppress(ProcessLookupError):
            os.kill(popen.pid, signal.SIGKILL)
