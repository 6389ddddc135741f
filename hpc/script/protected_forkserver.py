"""Imported by multiprocessing's fork server in a script of a sweep, so that the server survives a preemption's signals.

The server is the parent of the workers. If it died, those of a DataLoader would exit and those of a Pool would seem
dead, before the script has saved. Its list of modules to preload is the only way to run code in it.
"""

import os
import signal
import sys
from functools import partial
from types import FrameType


def _protect_server() -> None:
    for number in (signal.SIGUSR1, signal.SIGUSR2):
        if signal.getsignal(number) is signal.SIG_DFL:
            signal.signal(number, lambda *_: None)  # the workers inherit it, as forked ones do from the script
    if signal.getsignal(signal.SIGTERM) is signal.SIG_DFL:
        signal.signal(signal.SIGTERM, partial(_end_if_orphaned, os.getppid()))
        os.register_at_fork(after_in_child=partial(_restore_sigterm, os.getpid()))


def _end_if_orphaned(script: int, number: int, _frame: FrameType | None) -> None:
    if os.getppid() != script:  # also true in a worker that has only just been forked
        signal.signal(number, signal.SIG_DFL)
        signal.raise_signal(number)


def _restore_sigterm(server: int) -> None:
    if os.getppid() == server:  # a worker's own children inherit its handler
        signal.signal(signal.SIGTERM, signal.SIG_DFL)  # multiprocessing ends a worker with it


if any("from multiprocessing.forkserver import main" in word for word in sys.orig_argv):
    _protect_server()
