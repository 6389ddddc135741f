"""Signals that request a resumable stop, and the signal that ends a process together with its parent."""

import ctypes
import os
import signal
import sys
from collections.abc import Callable
from types import FrameType
from typing import Final, Self

STOP_SIGNALS: Final = (signal.SIGTERM, signal.SIGUSR1, signal.SIGUSR2, signal.SIGINT)
ENDED_BY_SIGNAL: Final = "signal"
"""The reason for every stop but that at a rung: preemption, a time limit, a cancellation."""


class StopRequest:
    """A flag that signals set; the loop reads it between steps. A second Ctrl-C ends the process at once.

    Use it as a context manager: it installs the signal handlers on entry and restores them on exit. Inside another
    one, it shares the request with that, so a signal that comes too late for the inner loop stops the outer one.

    Args:
        last: whether the process exits after this context, which takes a while with torch and MPI. Signals are then
            ignored from the exit on: the exit code is already known, and another signal must not change it.
        report: shows the message about a second Ctrl-C, also for inner contexts; None: it goes to standard error.
    """

    def __init__(self, *, last: bool = False, report: Callable[[bytes], None] | None = None) -> None:
        self.last, self.report = last, report
        self.requested = False
        self.name = ""
        self._previous_handlers: dict[int, object] = {}
        self._outer: StopRequest | None = None

    def __enter__(self) -> Self:
        self._previous_handlers = {number: signal.signal(number, self._handle_signal) for number in STOP_SIGNALS}
        owner = getattr(self._previous_handlers[signal.SIGTERM], "__self__", None)
        if isinstance(owner, StopRequest):
            self._outer, self.report = owner, self.report or owner.report
            self._pass_request(owner, self)
        return self

    def __exit__(self, *_: object) -> None:
        for number, before in self._previous_handlers.items():
            handler = signal.SIG_IGN if self.last and self._outer is None else before
            if handler is not None:  # None: a handler installed outside Python, which cannot be restored
                signal.signal(number, handler)  # type: ignore[arg-type]
        if self._outer is not None:
            self._outer.last |= self.last
            self._pass_request(self, self._outer)

    @staticmethod
    def _pass_request(source: StopRequest, target: StopRequest) -> None:
        if source.requested:
            target.requested, target.name = True, source.name

    def _handle_signal(self, number: int, _frame: FrameType | None) -> None:
        if number == signal.SIGINT and self.requested and self.name == "SIGINT":
            message = b"interrupted twice: ending without a checkpoint\n"
            if self.report is not None:
                self.report(message)
            elif sys.stderr is not None:  # descriptor 2 may belong to another file
                os.write(2, message)
            os._exit(130)
        self.requested, self.name = True, signal.Signals(number).name


def _end_at_sigterm() -> None:
    """Let a forked child end at SIGTERM, as ``multiprocessing`` expects. It would take that for a request to stop."""
    if isinstance(getattr(signal.getsignal(signal.SIGTERM), "__self__", None), StopRequest):
        signal.signal(signal.SIGTERM, signal.SIG_DFL)


os.register_at_fork(after_in_child=_end_at_sigterm)


def end_with_parent(parent: int | None = None, by: signal.Signals = signal.SIGKILL) -> None:
    """Ask Linux to end this process when its parent dies, however it dies.

    Args:
        parent: the parent's process id, if known: the parent may have died just before this call.
        by: the signal that ends this process.
    """
    if sys.platform == "linux":
        pr_set_pdeathsig = 1
        ctypes.CDLL(None).prctl(pr_set_pdeathsig, by, 0, 0, 0)
        if parent is not None and os.getppid() != parent:
            os.kill(os.getpid(), by)
