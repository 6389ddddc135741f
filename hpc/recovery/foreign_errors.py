"""Errors of other code than ours: whether a stop may have caused one, and how much of its text is shown.

A scheduler signals all processes of a job. The rank only sets a flag, but a compiler or a loader's worker dies, and the
code that waits for it may raise anything. So each foreign error after a stop request counts as that stop. If it has
another cause, the resumed run meets it again, and fails then.
"""

import time
from typing import Final

from structlearn.hpc.recovery.resource_errors import explain_disk_error, explain_memory_error
from structlearn.hpc.runtime.errors import EXIT_STOPPED, RankTimeoutError, ReadTimeoutError, RunError
from structlearn.hpc.runtime.stop_signals import StopRequest

SIGNAL_DELAY_S: Final = 0.25
"""A job's processes are signalled one by one, so a rank may get its signal this long after its child has died."""
MAX_LINES: Final = 20
MAX_LINE_LENGTH: Final = 1000


class StoppedError(RunError):
    """Stands for an error that has followed a stop request, whose signal may have killed a compiler or a worker.

    A sweep counts no failure for it. If the error had another cause, the resumed run meets it again, and fails.
    """

    exit_code = EXIT_STOPPED

    def __init__(self, error: BaseException) -> None:
        text = str(error) if isinstance(error, RunError) else f"{type(error).__name__}: {error}"
        first_line = text.strip().partition("\n")[0]
        super().__init__(f"stopped by a signal, without a new checkpoint, because this error followed it: {first_line}")


def find_foreign_error(error: BaseException) -> BaseException | None:
    """Return the error itself or the one that it reports; None if it is only a finding of ours."""
    found: BaseException | None = error
    while isinstance(found, RunError):
        found = found.__cause__ or found.__context__
    return found


def is_caused_by_stop(error: BaseException, stop: StopRequest) -> bool:
    """Return whether an error counts as a stop. A full disk, a lack of memory and a failed check of ours never do."""
    if isinstance(error, RankTimeoutError | ReadTimeoutError):
        return stop.requested
    foreign = find_foreign_error(error)
    if foreign is None or explain_memory_error(foreign) or explain_disk_error(foreign, ""):
        return False
    if not stop.requested:
        time.sleep(SIGNAL_DELAY_S)
    return stop.requested


def shorten_error(text: str) -> str:
    """Return a text without the middle of its long lines, and without its middle lines if it has many."""
    lines = text.split("\n")
    if len(lines) > MAX_LINES + 1:
        kept = MAX_LINES // 2
        lines = [*lines[:kept], f"[{len(lines) - MAX_LINES:,} lines left out]", *lines[-kept:]]
    half = MAX_LINE_LENGTH // 2
    return "\n".join(line if len(line) <= MAX_LINE_LENGTH else f"{line[:half]} [...] {line[-half:]}" for line in lines)
