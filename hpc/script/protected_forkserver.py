"""Let multiprocessing's fork server and resource tracker survive a preemption's signals, in a script of a sweep.

The server is the parent of the workers. If it died, those of a DataLoader would exit and those of a Pool would seem
dead, before the script has saved. If the tracker died, Python would warn of leaks. multiprocessing has no public way to
set up either.

1. The script starts both with the signals blocked. The tracker never unblocks them.
2. The server imports the script, which can take seconds, and then this module, the last on its list to preload.
3. That import installs the server's handlers, and unblocks the signals for it and its workers.
"""

import os
import signal
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from functools import cache, partial
from multiprocessing.forkserver import ForkServer
from multiprocessing.resource_tracker import ResourceTracker
from types import FrameType
from typing import Any, Final

_WARNING_SIGNALS: Final = (signal.SIGUSR1, signal.SIGUSR2)
_SIGNALS: Final = (*_WARNING_SIGNALS, signal.SIGTERM)


@cache
def protect_helper_processes() -> None:
    """Protect the fork server and the resource tracker that this process starts from now on."""
    server_class: Any = ForkServer
    tracker_class: Any = ResourceTracker
    start_server, start_tracker = server_class.ensure_running, tracker_class._launch  # noqa: SLF001

    def start_protected_server(server: Any) -> None:
        if __name__ not in (modules := server._preload_modules):  # noqa: SLF001
            server.set_forkserver_preload([*modules, __name__])
        with _blocking_signals():
            start_server(server)

    def start_protected_tracker(tracker: Any) -> None:
        with _blocking_signals():
            start_tracker(tracker)

    server_class.ensure_running = start_protected_server
    tracker_class._launch = start_protected_tracker  # noqa: SLF001


@contextmanager
def _blocking_signals() -> Iterator[None]:
    before = signal.pthread_sigmask(signal.SIG_BLOCK, _SIGNALS)
    try:
        yield
    finally:
        signal.pthread_sigmask(signal.SIG_SETMASK, before)


def _protect_server() -> None:
    for number in _WARNING_SIGNALS:
        if signal.getsignal(number) is signal.SIG_DFL:
            signal.signal(number, lambda *_: None)  # the workers inherit it, as forked ones do from the script
    if signal.getsignal(signal.SIGTERM) is signal.SIG_DFL:
        signal.signal(signal.SIGTERM, partial(_end_if_orphaned, os.getppid()))
        os.register_at_fork(after_in_child=partial(_restore_sigterm, os.getpid()))
    signal.pthread_sigmask(signal.SIG_UNBLOCK, _SIGNALS)


def _end_if_orphaned(script: int, number: int, _frame: FrameType | None) -> None:
    if os.getppid() != script:  # also true in a worker that has only just been forked
        signal.signal(number, signal.SIG_DFL)
        signal.raise_signal(number)


def _restore_sigterm(server: int) -> None:
    if os.getppid() == server:  # a worker's own children inherit its handler
        signal.signal(signal.SIGTERM, signal.SIG_DFL)  # multiprocessing ends a worker with it


if any("from multiprocessing.forkserver import main" in word for word in sys.orig_argv):
    _protect_server()
