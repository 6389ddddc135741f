"""Watchdog that kills this process if it hangs in a library call that Python cannot interrupt."""

import os
import signal
import subprocess
import sys
from typing import Final, Self

KILL_SIGNAL: Final = signal.SIGALRM
"""MPICH's launcher cleans up after a rank that is killed by a signal, but not after one that exits."""

# The child waits on a pipe that only the watched process holds, so it exits with the block or with that process.
_WATCHDOG_SCRIPT: Final = """
import os, select, sys
if not select.select([0], [], [], min(float(sys.argv[2]), 1e9))[0]:
    os.write(2, sys.argv[4].encode())
    os.kill(int(sys.argv[1]), int(sys.argv[3]))
"""


class Watchdog:
    """Context manager that prints ``message`` and kills the process if its block takes longer than ``seconds``.

    The timer runs in a small child process. A thread would not work, because mpi4py holds the GIL during ``MPI_Init``.
    ``faulthandler`` would, but it prints a traceback, and exits instead of dying by a signal.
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
        # A separate process group, so that Ctrl-C reaches only the watched process.
        self._process = subprocess.Popen([*line, self._message], stdin=subprocess.PIPE, process_group=0)
        return self

    def __exit__(self, *_: object) -> None:
        assert self._process.stdin is not None
        self._process.stdin.close()
        self._process.wait()
