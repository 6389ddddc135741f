"""The limit on requeueing a script, which may start from the beginning each time and so never finish."""

from collections.abc import Callable, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Final

from structlearn.hpc.run_folder import read_status, write_final_status
from structlearn.jobs.scripts.launch_file import ScriptLaunch, is_script_run
from structlearn.jobs.scripts.outcome import ENDED_BY_REQUEST
from structlearn.jobs.sweep.attempts import CONFIG_ERROR_CODE, RETRIED, Attempt, read_attempts

MAX_TIMEOUTS: Final = 2
"""Default number of requeues in a row at the time limit, without a new checkpoint."""
MAX_REQUESTS: Final = 20
"""The same for a script that exits with code 75: it has probably saved a checkpoint of its own."""
TIME_LIMIT: Final = "time limit"


def limit_requeues(run_dir: Path, attempt: Attempt, reached_time_limit: Callable[[], bool]) -> Attempt:
    """Return an attempt with the `cause` of its stop, or as a final failure if the script must not be requeued again.

    Preemptions do not count: they are no sign that the script needs more time than it has.
    """
    if not is_script_run(run_dir):
        return attempt
    status = read_status(run_dir)
    if not status.get("resumes"):  # checkpoints that are never loaded are no progress, also between failures
        attempt = replace(attempt, place="")
    if attempt.how != "stopped":
        return attempt
    requested = status.get("ended_by") == ENDED_BY_REQUEST
    attempt = replace(attempt, cause=ENDED_BY_REQUEST if requested else TIME_LIMIT if reached_time_limit() else "")
    limit = ScriptLaunch.read(run_dir).max_requeues
    if limit is None:
        limit = MAX_REQUESTS if status.get("saves_itself") else MAX_TIMEOUTS
    count = _stops_without_progress([*read_attempts(run_dir), attempt])
    if not attempt.cause or count <= limit:
        return attempt
    what = "asked to be requeued" if requested else "reached its time limit"
    advice = "" if requested else "raise resources.timeout_min, or "
    reason = (
        f"the script {what} {count} time(s) without a new checkpoint of structlearn.job(); {advice}raise max_requeues "
        f"if it resumes from checkpoints of its own"
    )
    write_final_status(run_dir, "failed", reason, CONFIG_ERROR_CODE)
    return replace(attempt, how="failed", code=CONFIG_ERROR_CODE, reason=reason)


def _stops_without_progress(attempts: Sequence[Attempt]) -> int:
    """Return how many of the latest attempts had a `cause` to stop, since the last new checkpoint, rung or retry."""
    count = 0
    for index, attempt in reversed(list(enumerate(attempts))):
        before = next((each.place for each in reversed(attempts[:index]) if each.job), "")
        if attempt.how in {RETRIED, "paused"} or (attempt.job and attempt.place != before):
            break
        count += bool(attempt.cause)
    return count
