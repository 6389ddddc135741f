"""Console output that never ends a run, even if the stream is closed, full, or has no reader."""

import contextlib
import os
import re
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import IO, Final, TextIO

_ESCAPE_CODES: Final = re.compile(r"\x1b(\[[0-?]*[ -/]*[@-~]|\][^\x07\x1b]*(\x07|\x1b\\)?)")


def message_stream(json_on_stdout: bool) -> TextIO | None:
    """Return the stream for messages: standard output, or standard error if JSON goes there; None if it was closed."""
    return sys.stderr if json_on_stdout else sys.stdout


def print_line(text: str, out: TextIO | None) -> None:
    """Print and flush a line, ignoring output errors.

    A reader that has exited (``| head``), a full disk or a closed stream must not end a run. After the first failure,
    all further output is discarded.
    """
    if out is not None:
        _write_safely(f"{text}\n", out)


def print_notice(text: str) -> None:
    """Print a warning or an error on standard error, after the program's name."""
    print_line(f"structlearn: {text}", sys.stderr)


def printable(text: str) -> str:
    """Return one line of a user's text without escape codes and control characters, which would move the cursor."""
    visible = _ESCAPE_CODES.sub("", text).rstrip("\r\n").rpartition("\r")[2]  # a progress bar overwrites its line
    return "".join(each if each.isprintable() else " " for each in visible.expandtabs(4))


def format_clock(seconds: float) -> str:
    """Format a duration as a clock shows it: 0:45, 2:05:09."""
    minutes, rest = divmod(round(seconds), 60)
    hours, minutes = divmod(minutes, 60)
    return f"{hours}:{minutes:02}:{rest:02}" if hours else f"{minutes}:{rest:02}"


def format_loss(loss: float) -> str:
    """Format a loss with four decimals, or a small or large one with four significant digits."""
    return f"{loss:.4f}" if loss == 0 or 0.01 <= abs(loss) < 1e4 else f"{loss:.4g}"


def format_metric(value: float) -> str:
    """Format a metric with four digits. A large one, such as the error of a price, is written out: 49,688."""
    return f"{value:,.0f}" if 1e3 <= abs(value) < 1e9 else f"{value:.4g}"


def format_count(count: int, noun: str) -> str:
    """Format a number with its noun: 1 row, 2,000 rows."""
    return f"{count:,} {noun}{'' if count == 1 else 's'}"


def format_bytes(count: int) -> str:
    """Format a number of bytes for display."""
    size = float(count)
    for unit in ("bytes", "kB", "MB", "GB"):
        if size < 1000:
            return f"{size:,.0f} {unit}" if unit == "bytes" else f"{size:,.1f} {unit}"
        size /= 1000
    return f"{size:,.1f} TB"


class SafeOutput:
    """A file object for rich whose writes never raise, whatever happens to the underlying stream."""

    def __init__(self, out: TextIO) -> None:
        self._out = out
        self.encoding = out.encoding

    def write(self, text: str) -> None:
        """Write and flush a text."""
        _write_safely(text, self._out)

    def flush(self) -> None:
        """Do nothing: :meth:`write` has already flushed."""

    def isatty(self) -> bool:
        """Return whether the output is a terminal."""
        return self._out.isatty()


@contextmanager
def redraw_last_line(out: IO[str]) -> Iterator[None]:
    """Redraw the last line of a terminal without leaving remnants if the terminal has become narrower.

    A terminal then wraps the line into several rows and keeps the cursor's position within it. The cursor is therefore
    left at the start of the line, from where all these rows are erased.
    """
    out.write("\x1b[J")
    yield
    out.write("\r")


def _write_safely(text: str, out: TextIO) -> None:
    try:
        out.write(text)
        out.flush()
    except UnicodeEncodeError:  # the name of a folder, perhaps
        _write_safely(text.encode(out.encoding, "backslashreplace").decode(out.encoding), out)
    except BlockingIOError:
        pass  # a busy terminal: this text is lost, but later ones may get through
    except OSError, ValueError:  # ValueError: the file is closed
        redirect_to_devnull(out)


def redirect_to_devnull(out: TextIO) -> None:
    """Discard the buffered and all future output of a stream.

    Python flushes its buffers at exit. That flush would fail again and turn the exit code into 120.
    """
    with contextlib.suppress(OSError, ValueError), Path(os.devnull).open("wb") as nowhere:
        os.dup2(nowhere.fileno(), out.fileno())
