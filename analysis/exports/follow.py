"""The process of one logger: it follows a run's record, and copies it to a tracker.

`hpc/reporting/loggers.py` starts it, and describes the messages on its standard input and output.
"""

from __future__ import annotations

import json
import os
import signal
import threading
import time
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

from structlearn.analysis import RecordError, load
from structlearn.analysis.exports.history import iter_histories
from structlearn.analysis.exports.live_runs import open_live_run
from structlearn.analysis.exports.wandb_run import ENVIRONMENT

if TYPE_CHECKING:
    from collections.abc import Callable
    from typing import TextIO

    from structlearn.analysis.exports.live_runs import LiveRun

_POLL_S: Final = 1.0
_MAX_CPU_FRACTION: Final = 0.02
"""Fraction of a core that reading the record may take: a long record is read less often."""
_ORPHAN_TIMEOUT_S: Final = 10
_EXIT_TIMEOUT_S: Final = 120
"""Seconds after which this process ends itself if the run was killed, and if it was killed while waiting for this."""
_MAX_MESSAGE_LENGTH: Final = 400


class _Attempt:
    """What the run's process has said so far."""

    def __init__(self, messages: TextIO) -> None:
        self.header: dict[str, Any] = json.loads(messages.readline())
        self.saved: dict[str, int] = self.header["saved"]
        self.ended_well, self.is_over = False, threading.Event()
        threading.Thread(target=self._listen, args=(messages,), daemon=True).start()

    def _listen(self, messages: TextIO) -> None:
        for message in map(json.loads, messages):
            self.saved = message.get("saved", self.saved)
            self.ended_well = message.get("ended", False)
        signal.alarm(_EXIT_TIMEOUT_S if self.ended_well else _ORPHAN_TIMEOUT_S)
        self.is_over.set()


def _follow_record(attempt: _Attempt, live: LiveRun) -> None:
    """Update a tracker's copy until the attempt is over. An earlier attempt's record may have stale rows: skip it."""
    file, read_mtime = Path(attempt.header["record"]), attempt.header["stale_mtime_ns"]
    run, updated_for, pause_s = None, None, _POLL_S
    while True:
        # In this order: the record is then at least as new as both.
        is_last, saved = attempt.is_over.is_set(), attempt.saved
        try:
            if (mtime := file.stat().st_mtime_ns) != read_mtime or (is_last and run):
                began = time.process_time()
                run, read_mtime = next(iter_histories(load(file))), mtime
                pause_s = max(_POLL_S, (time.process_time() - began) / _MAX_CPU_FRACTION)
        except FileNotFoundError:
            pass  # no epoch has ended yet
        except (OSError, RecordError):  # on a network file system, reading fails while the file is replaced
            if is_last:
                raise
        if run is not None and (is_last or updated_for != (read_mtime, saved)):
            live.update(run, saved)
            updated_for = read_mtime, saved
        if is_last:
            live.finish(run if attempt.ended_well else None)
            return
        attempt.is_over.wait(pause_s)


def _reserve_stdout() -> Callable[[str, str], None]:
    """Send what libraries print to the log, and return a function that writes a reply of some kind to the run."""
    replies = os.dup(1)
    os.dup2(2, 1)

    def reply(kind: str, text: str) -> None:
        line = "".join(filter(str.isprintable, " ".join(text.split())))[:_MAX_MESSAGE_LENGTH]
        with suppress(OSError):  # the run was killed
            os.write(replies, f"{json.dumps({kind: line})}\n".encode())

    return reply


def main() -> None:
    """Run the logger that the first line of standard input describes."""
    reply, attempt = _reserve_stdout(), _Attempt(open(0, encoding="ascii"))  # noqa: SIM115 - open until the exit
    os.environ.pop("WANDB_SERVICE", None)  # that of a program which has called `structlearn.train`
    os.environ.update(ENVIRONMENT)
    header = attempt.header
    try:
        folder = Path(header["folder"])
        live = open_live_run(header["options"], folder, header["saved"], lambda text: reply("notice", text))
        _follow_record(attempt, live)
    except Exception as error:
        reply("error", f"{type(error).__name__}: {error}")
        raise


if __name__ == "__main__":
    main()
