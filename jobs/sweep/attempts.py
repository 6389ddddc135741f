"""The history of a run's starts, in its folder: when, in which job, and how each ended.

Rejected: the scheduler's accounting. Some clusters have none, and it does not say in which way a run failed, and how
far it had come.
"""

import json
import re
import time
from dataclasses import asdict, dataclass, fields
from pathlib import Path
from typing import Any, Final

from structlearn.hpc.config.folder import append_line

ATTEMPTS: Final = "attempts.jsonl"
RETRIED: Final = "retried"
"""Mark in the history: the user has asked for another start, and failures are counted anew."""
CANCELLED: Final = "cancelled"
"""Mark in the history: the user has cancelled the run's job, which must not be requeued."""
_DEBUG: Final = re.compile(r"debug-\d+")
"""Names of jobs with ``--cluster debug``, which do not start a failed run again."""
USAGE: Final = 2
"""The exit code of a start that found a mistake in its configuration."""
SAME: Final = 3
"""Number of equal failures without progress after which a run is not started again."""


@dataclass(frozen=True)
class Attempt:
    """One start of a run.

    Attributes:
        job: the job's name in the scheduler.
        began: seconds since 1970.
        ended: seconds since 1970.
        code: the exit code.
        how: "done", "paused" (at a rung), "stopped" (it was asked to, and can go on), "failed"; or RETRIED, CANCELLED.
        reason: the first line of the error; empty: no error.
        place: the newest checkpoint that it left; empty: none.
        code_version: structlearn's version (:func:`structlearn.jobs.sweep.origin.code_version`).
        host: the machine that the job began on: it shows failures that only one machine has.
    """

    job: str
    began: float
    ended: float
    code: int
    how: str
    reason: str = ""
    place: str = ""
    code_version: str = ""
    host: str = ""


def note(run_dir: Path, attempt: Attempt) -> None:
    """Add a start to the history. It is on the disk when this returns."""
    append_line(run_dir / ATTEMPTS, json.dumps(asdict(attempt)))


def history(run_dir: Path) -> list[Attempt]:
    """Return all marks and all starts that have ended, oldest first. A line that a crash cut short is skipped."""
    try:
        lines = (run_dir / ATTEMPTS).read_text(encoding="utf-8").splitlines()
    except OSError:
        return []
    names = {field.name for field in fields(Attempt)}
    found = []
    for line in lines:
        try:
            values: dict[str, Any] = json.loads(line)
            found.append(Attempt(**{key: value for key, value in values.items() if key in names}))
        except (ValueError, TypeError, AttributeError):
            continue
    return found


def mark(run_dir: Path, how: str) -> None:
    """Add a mark to the history: RETRIED or CANCELLED."""
    now = time.time()
    note(run_dir, Attempt("", now, now, 0, how))


def cancelled(past: list[Attempt]) -> bool:
    """Return whether the run was cancelled, and not retried since."""
    marks = [each.how for each in past if each.how in {RETRIED, CANCELLED}]
    return marks[-1:] == [CANCELLED]


def given_up(past: list[Attempt]) -> bool:
    """Return whether a run must not start again: it is hopeless, or its configuration has an error."""
    return hopeless(past) or bool(past and past[-1].how == "failed" and past[-1].code == USAGE)


def left_out(past: list[Attempt]) -> bool:
    """Return whether no job starts a run again until the user asks for it."""
    once = any(each.how == "failed" and _DEBUG.fullmatch(each.job) for each in past[-1:])
    return once or cancelled(past) or given_up(past)


def revive(run_dir: Path) -> None:
    """Let jobs start a run again that was left out."""
    if left_out(history(run_dir)):
        mark(run_dir, RETRIED)


def hopeless(past: list[Attempt]) -> bool:
    """Return whether the last starts failed in the same way at the same checkpoint.

    Numbers in the reason, such as process ids, may differ.
    """
    last = past[-SAME:]
    return (
        len(last) == SAME
        and all(each.how == "failed" for each in last)
        and len({(re.sub(r"\d+", "", each.reason), each.place) for each in last}) == 1
    )
