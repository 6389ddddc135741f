"""User-facing errors: each is shown as one message without a traceback, and has an exit code."""

import errno
from collections.abc import Callable, Iterator, Sequence
from typing import Final

EXIT_STOPPED: Final = 75
"""Exit code of a run that stopped early and can be resumed (EX_TEMPFAIL)."""
RANK_LOST_MESSAGE: Final = "another rank, or the network to it, is gone"
"""Start of the message when MPI reports a lost rank; MPI does not say which one."""
DISK_FULL_ERRNOS: Final = frozenset({errno.ENOSPC, errno.EDQUOT, errno.EFBIG})
"""Error numbers of a full disk, an exceeded quota, and a limit on the size of files."""
NEEDED_ROOM: Final = "a checkpoint needs {} bytes"
"""Part of the error of a failed save. A job reads it there, since on a full disk only that text may reach it."""
OUT_OF_MEMORY_ADVICE: Final = (
    "If it ran out of memory (dmesg or sacct shows that), lower data.batch_size, evaluation.batch_size, the model's "
    "size or the ranks per machine, or give it more memory (in a sweep: resources.mem_gb)"
)
"""Advice for a rank that was killed: the kernel's OOM killer leaves it no time for a message."""


class RunError(Exception):
    """An error that the user can fix. The message says what was found, what is allowed and what to do."""

    exit_code = 1


class ConfigError(RunError):
    """A bad configuration or usage, found before any rank started."""

    exit_code = 2

    def __init__(self, problems: str | Sequence[str]) -> None:
        self.problems = (problems,) if isinstance(problems, str) else tuple(problems)
        super().__init__("\n".join(self.problems))


class RankTimeoutError(RunError):
    """Another rank did not respond in time. The exit code is 75 if a checkpoint makes the run resumable.

    Args:
        message: what this rank has waited for.
        deadline_s: the deadline that has passed; None if a longer one would not help.
    """

    exit_code = EXIT_STOPPED

    def __init__(self, message: str, deadline_s: float | None = None) -> None:
        super().__init__(message)
        self.message, self.deadline_s = message, deadline_s
        self.deadline_option = "compute.deadline_s"
        """Where the user sets the deadline."""

    def __str__(self) -> str:
        if self.deadline_s is None:
            return self.message
        return f"{self.message} ({self.deadline_option}: {self.deadline_s:g}; raise it if steps can take that long)"


class HostLostError(RankTimeoutError):
    """All ranks of another host are gone or out of reach. The message names the host."""


class ReadTimeoutError(RunError):
    """This rank's data gave no sample in time. Other ranks that wait for it time out at about the same moment."""


def collect_problems(run_check: Callable[[], object]) -> Iterator[str]:
    """Run a check that raises ConfigError, and yield its problems, so that all are reported at once."""
    try:
        run_check()
    except ConfigError as error:
        yield from error.problems
