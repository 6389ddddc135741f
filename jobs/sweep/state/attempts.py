"""The attempt log in a run's folder, and the rules that decide whether a failed run is restarted.

The scheduler's accounting cannot replace it: some clusters have none, and it records neither how a run failed nor how
far it had progressed.

### Attempts

`attempts.jsonl`, in a run's folder, has a line for each launch that has ended, and for each `retry` or `cancel`:
"""

import json
import re
import time
from dataclasses import dataclass
from itertools import takewhile
from pathlib import Path
from typing import Annotated, Final

from structlearn.arguments.stored_json import from_json, to_json
from structlearn.hpc.locks.atomic_write import append_line

ATTEMPTS_FILE: Final = "attempts.jsonl"
RETRIED: Final = "retried"
"""Mark in the attempt log: the user has requested another attempt, which resets the failure count."""
CANCELLED: Final = "cancelled"
"""Mark in the attempt log: the user has cancelled the run, so its job must not be requeued."""
WITH_SWEEP: Final = "the whole sweep was cancelled"
AS_OBSOLETE: Final = "the sweep no longer needs it"
WITHOUT_CONFIG: Final = "its configuration was gone when its job came to it"
"""The reasons of a cancellation that is no verdict on the run. Without a reason, the user has named the run."""
_DEBUG_JOB_NAME: Final = re.compile(r"debug-\d+")
"""Matches the job names of ``--cluster debug``, which never restarts a failed run."""
CONFIG_ERROR_CODE: Final = 2
"""Exit code of an attempt that found its configuration invalid."""
MAX_REPEATED_FAILURES: Final = 3
"""Number of identical failures without progress after which a run is no longer restarted."""


@dataclass(frozen=True)
class Attempt:
    """One launch of a run, or a mark.

    Attributes:
        job: the job's name in the scheduler.
        began: Unix time of the launch.
        ended: Unix time of the exit.
        code: the exit code.
        how: "done", "paused" (at a rung), "stopped" (on request; it can resume), "failed", "retried" or "cancelled".
        reason: the first line of the error, or why a run was cancelled that the user did not name; or empty.
        place: the name of the newest checkpoint afterwards; empty if there was none.
        code_version: structlearn's version.
        host: the machine that the job started on, which reveals failures specific to one machine.
        step: the last training step that the run reported; None if unknown.
        cause: why a script stopped, if that counts toward its `max_requeues`: "request" or "time limit".
        raised: whether it failed because its own code raised an error, or because its script exited by itself.
    """

    job: Annotated[str, "job"]
    began: Annotated[float, "began"]
    ended: Annotated[float, "ended"]
    code: Annotated[int, "code"]
    how: Annotated[str, "how"]
    reason: Annotated[str, "reason"] = ""
    place: Annotated[str, "place"] = ""
    code_version: Annotated[str, "code_version"] = ""
    host: Annotated[str, "host"] = ""
    step: Annotated[int | None, "step"] = None
    cause: Annotated[str, "cause"] = ""
    raised: Annotated[bool, "raised"] = False


def append_attempt(run_dir: Path, attempt: Attempt) -> None:
    """Append an attempt to the run's log, and sync it to disk."""
    append_line(run_dir / ATTEMPTS_FILE, json.dumps(to_json(attempt)))


def read_attempts(run_dir: Path) -> list[Attempt]:
    """Return all marks and completed attempts, oldest first. A line truncated by a crash is skipped."""
    try:
        lines = (run_dir / ATTEMPTS_FILE).read_text(encoding="utf-8").splitlines()
    except OSError:
        return []
    found = []
    for line in lines:
        try:
            found.append(from_json(Attempt, json.loads(line)))
        except ValueError, TypeError, AttributeError:
            continue
    return found


def append_mark(run_dir: Path, how: str, reason: str = "") -> None:
    """Append a mark to the attempt log: RETRIED or CANCELLED."""
    now = time.time()
    append_attempt(run_dir, Attempt("", now, now, 0, how, reason))


def is_cancelled(attempts: list[Attempt]) -> bool:
    """Return whether the run was cancelled, and not retried since."""
    marks = [each.how for each in attempts if each.how in {RETRIED, CANCELLED}]
    return marks[-1:] == [CANCELLED]


def is_cancelled_by_name(attempts: list[Attempt]) -> bool:
    """Return whether the user has cancelled this very run, and not retried it since."""
    marks = [attempt for attempt in attempts if attempt.how in {RETRIED, CANCELLED}]
    return bool(marks) and marks[-1].how == CANCELLED and not marks[-1].reason


def has_given_up(attempts: list[Attempt]) -> bool:
    """Return whether a run must not be restarted: it has failed repeatedly, or its configuration is invalid."""
    return failed_repeatedly(attempts) or bool(
        attempts and attempts[-1].how == "failed" and attempts[-1].code == CONFIG_ERROR_CODE
    )


def needs_manual_retry(attempts: list[Attempt]) -> bool:
    """Return whether no job will restart a run until the user requests it."""
    once = any(each.how == "failed" and _DEBUG_JOB_NAME.fullmatch(each.job) for each in attempts[-1:])
    return once or is_cancelled(attempts) or has_given_up(attempts)


def count_own_errors(attempts: list[Attempt]) -> int:
    """Return how many attempts have `raised` an error; 0 unless the last one has."""
    return sum(attempt.raised for attempt in attempts) if attempts and attempts[-1].raised else 0


def allow_restart(run_dir: Path) -> None:
    """Mark a run as retried if jobs would otherwise skip it."""
    if needs_manual_retry(read_attempts(run_dir)):
        append_mark(run_dir, RETRIED)


def failed_repeatedly(attempts: list[Attempt]) -> bool:
    """Return whether the last attempts failed with the same error, without progress.

    Numbers in the error, such as process ids, may differ. Other errors may lie between: ranks race to report theirs.
    """
    failures = list(takewhile(lambda attempt: attempt.how == "failed", reversed(attempts)))[::-1]
    errors = [re.sub(r"\d+", "", failure.reason) for failure in failures]
    repeats = [index for index, error in enumerate(errors) if error == errors[-1]]
    if len(repeats) < MAX_REPEATED_FAILURES:
        return False
    return not _made_progress(failures[repeats[-MAX_REPEATED_FAILURES] :])


def _made_progress(attempts: list[Attempt]) -> bool:
    """Return whether a later attempt wrote a new checkpoint and got further than the first one.

    A new checkpoint alone is no progress: timed checkpoints creep up on a failure that always comes at the same step.
    """
    if len({each.place for each in attempts}) == 1:
        return False
    steps = [each.step for each in attempts if isinstance(each.step, int)]
    return len(steps) < len(attempts) or max(steps) > steps[0]
