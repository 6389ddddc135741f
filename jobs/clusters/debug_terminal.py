"""The streams of ``--cluster debug``: the process writes into a run's log, while the user's terminal stays usable."""

import contextlib
import os
import re
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Final, TextIO

from rich.cells import cell_len, set_cell_size

from structlearn.hpc.run_folder import CAPTURED_VARIABLE
from structlearn.hpc.runtime.console import (
    SafeOutput,
    print_line,
    redirect_to_devnull,
)

_VARYING: Final = re.compile(r"\b[0-9a-f]{12}\b|\d[\d.,]*(e[-+]?\d+)?")
"""Ids of runs and numbers. Messages that differ only in these are one message."""


class Terminal:
    """The user's output streams, which stay usable while those of the process lead into a log.

    Args:
        out: takes the lines of the runs.
        err: takes warnings and errors.
        said: what the command has said so far; this adds to it.
    """

    def __init__(self, out: TextIO | None, err: TextIO | None, said: list[str]) -> None:
        self._out, self._err, self._said = out, err, said
        self.is_live = out is not None and out.isatty() and os.environ.get("TERM") != "dumb"

    def is_new(self, message: str) -> bool:
        """Return whether nothing like this message has been said, and count it as said."""
        pattern = _VARYING.sub("0", message.removeprefix("warning: "))
        if any(pattern in _VARYING.sub("0", earlier) for earlier in self._said):
            return False
        self._said.append(message)
        return True

    def write(self, text: str) -> None:
        """Write a text as it is, in place of the line of progress."""
        if self._out is not None:
            SafeOutput(self._out).write(f"\r\x1b[J{text}" if self.is_live else text)

    def relay(self, text: str) -> None:
        """Continue a debugger's output where it has left the cursor."""
        if self._out is not None:
            SafeOutput(self._out).write(text)

    def warn(self, text: str) -> None:
        """Print a line on standard error, in place of the line of progress."""
        self.write("")
        print_line(text, self._err)

    def warn_from_signal(self, text: bytes) -> None:
        """Do the same without Python's buffers, which the interrupted code may hold."""
        with contextlib.suppress(OSError, ValueError):
            if self._err is not None:
                os.write(self._err.fileno(), b"\r\x1b[J" + text if self._err.isatty() else text)

    def show_progress(self, name: str, progress: str) -> None:
        """Redraw the line of progress. The name gives way if the terminal is narrow."""
        if self._out is None:
            return
        width = 79
        with contextlib.suppress(OSError):
            width = (os.get_terminal_size(self._out.fileno()).columns or 80) - 1
        room = max(width // 2, width - cell_len(progress) - 2)
        if cell_len(name) > room:
            name = f"{set_cell_size(name, room - 2)}.."
        # With the cursor at its start, the line is erased whole even if a narrower terminal has wrapped it.
        self.write(f"{set_cell_size(f'{name}: {progress}', width).rstrip()}\r")


@contextlib.contextmanager
def open_terminal(said: list[str]) -> Iterator[Terminal]:
    """Yield the present output streams."""
    with contextlib.ExitStack() as stack:
        out, err = (stack.enter_context(_keep_stream(stream)) for stream in (sys.stdout, sys.stderr))
        yield Terminal(out, err, said)


@contextlib.contextmanager
def _keep_stream(stream: TextIO | None) -> Iterator[TextIO | None]:
    """Yield a stream that leads where this one does now, whatever becomes of the descriptors 1 and 2."""
    descriptor = None
    with contextlib.suppress(OSError, ValueError, AttributeError):  # closed, or not a file
        descriptor = stream.fileno()  # type: ignore[union-attr]
    if stream is None or descriptor not in {1, 2}:
        yield stream
        return
    copy = os.fdopen(os.dup(descriptor), "w", encoding=stream.encoding, errors=stream.errors)
    try:
        yield copy
    finally:
        with contextlib.suppress(OSError):
            copy.close()


@contextlib.contextmanager
def capture_output(run_dir: Path, log: int) -> Iterator[None]:
    """Redirect the descriptors, and not only ``sys.stdout``: libraries write to them, and keep streams across runs."""
    with contextlib.ExitStack() as stack:
        out = stack.enter_context(_redirect_stream(sys.__stdout__, log))
        err = stack.enter_context(_redirect_stream(sys.__stderr__, log))
        stack.enter_context(contextlib.redirect_stdout(out))
        stack.enter_context(contextlib.redirect_stderr(err))
        os.environ[CAPTURED_VARIABLE] = run_dir.name
        stack.callback(lambda: os.environ.pop(CAPTURED_VARIABLE, None))
        yield


@contextlib.contextmanager
def _redirect_stream(stream: TextIO | None, log: int) -> Iterator[TextIO]:
    """Let one of the process's own streams write into the log, and yield it. One that is closed gets a substitute."""
    with contextlib.ExitStack() as stack:
        if stream is None or stream.closed:  # its descriptor may belong to another file
            stream = stack.enter_context(os.fdopen(os.dup(log), "w", encoding="utf-8"))
        _flush(stream)
        descriptor = stream.fileno()
        before = os.dup(descriptor)
        stack.callback(os.close, before)
        stack.callback(os.dup2, before, descriptor)
        stack.callback(_flush, stream)
        os.dup2(log, descriptor)
        yield stream


def _flush(stream: TextIO) -> None:
    try:
        stream.flush()
    except OSError:  # a full disk, or a pipe without a reader
        redirect_to_devnull(stream)
        stream.flush()
