"""Derive the state of each run (pending, running, lost, ...) from its folder, and from the scheduler if it responds."""

import math
import time
from collections import Counter
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any, Final, Literal, get_args

from structlearn.hpc.config.sections.metrics import metric_scores
from structlearn.hpc.files.stored_results import with_stored_results
from structlearn.hpc.run_folder import process_state, read_status, watch_locks
from structlearn.hpc.run_warnings import read_warnings_and_notes
from structlearn.jobs.sweep.state.attempts import (
    CANCELLED,
    RETRIED,
    Attempt,
    has_given_up,
    is_cancelled,
    is_cancelled_by_name,
    needs_manual_retry,
    read_attempts,
)
from structlearn.jobs.sweep.state.disk_room import DISK_FULL, DISK_FULL_FILE
from structlearn.jobs.sweep.state.job_names import job_log_path
from structlearn.jobs.sweep.state.log_tail import read_last_line
from structlearn.jobs.sweep.state.sweep_folder import PlannedRun, Submission, SweepFolder

StateKind = Literal["new", "pending", "running", "stopped", "lost", "failed", "paused", "done"]
"""The state of a run, as commands show it. `RunStatus.kind` says what each word means.

It is not stored. :func:`derive_run_state` derives it from the run's status file, attempts and locks, and from its job.

| from | event | to |
|---|---|---|
| `new`, `stopped`, `lost` | `submit` or `retry` gives it a job. | `pending` |
| `failed` | `retry --failed` gives it a job. | `pending` |
| `pending` | Its job launches it. | `running` |
| `pending` | It is cancelled, or its job ends first. | `new`, or what its last attempt has left |
| `running` | It reaches its end, stops early or diverges. | `done` |
| `running` | It stops or fails, and its job will launch it again. | `pending` |
| `running` | It stops on request, and no job will resume it. | `stopped` |
| `running` | It fails, and its job has ended or gives up (``attempts.py``). | `failed` |
| `running` | Its job, locks and heartbeat are gone, without a final status. | `lost` |
| `running` | It reaches a rung. | `paused` |
| `paused` | Halving promotes it. | `pending`; `stopped` if the sweep has no job |
| `done` | Its record is deleted or damaged. | `lost` |

`Plan.adjust_states` then adds what only the sweep knows. A run is `paused` at a rung, or `pending` without a job while
it waits for a free one. A trial whose score its search remembers keeps its state without a record, and is `purged`.
A run is also `lost` if it must train again because a model that runs start from is gone or has changed.

Four flags of `RunStatus` say that the sweep can end without a run: see `RunStatus.is_needed`. `cancelled` is a flag
too, and no state. Searches ask no scheduler, and so have their own states, in ``jobs/sweep/trial_ranking.py``.
"""
STATE_KINDS: Final[tuple[StateKind, ...]] = get_args(StateKind)
SUBMITTABLE_STATES: Final = frozenset({"new", "stopped", "lost"})
"""States of the runs that are submitted; a run that failed waits for ``structlearn retry --failed``."""
HEARTBEAT_TIMEOUT_S: Final = 120.0
"""Seconds without a heartbeat after which a run no longer counts as running, unless a scheduler says that it is."""
SHORT_ID_LENGTH: Final = 6
"""Characters of an id that the terminal shows where room is short. `logs` and `cancel` accept such prefixes."""
_NUM_THREADS: Final = 16
"""Number of threads that read files. On a network file system they mostly wait for the server."""
_RUNS_PER_TASK: Final = 32
"""Number of runs in one task of the thread pool."""
_MIN_WAIT_S: Final = 0.05
"""Seconds of waiting for files before threads are used."""

SchedulerState = Literal["pending", "running"]
"""State of a job in a scheduler. Finished jobs are not listed."""


@dataclass(frozen=True)
class RunStatus:
    """The state of one run. The field names are keys of ``status --json``.

    Attributes:
        id: the run's id.
        label: the run's values of the keys that vary over the sweep.
        kind: "new": never submitted, or its jobs ended before it began. "pending": its job has not launched it yet.
            "running": its ranks are starting or training. "stopped": stopped on request; a pending job or `structlearn
            retry` resumes it. "lost": it was running, and its processes are gone; or it was done, and its record is
            gone or damaged. "failed". "paused": halving has left it at a rung. "done".
        job: the name of its most recent job in the scheduler; empty if there is none.
        epoch: the number of epochs trained.
        epochs: the number of epochs planned; 0 if not known yet.
        samples_per_second: recent throughput; None unless it is training.
        seconds_left: estimated from its speed so far; None unless it is training.
        accuracy: the test accuracy, of a script in its own unit; None unless it is done.
        error: the first line of the error.
        failed: how a finished run failed to learn: "diverged" or "chance"; empty if it learned, or if that is unknown.
        starts: the number of attempts.
        stops: how often it was preempted, reached its time limit or found the disk full, and could resume.
        host: the machine on which its last completed attempt began.
        starting: whether it is running, but has not begun to train in this attempt.
        cancelled: whether it is unfinished, was cancelled, and has not been submitted since.
        monitor: the score that selects its model, such as `valid_f1`; empty for the default rule.
        metrics: the monitor, and `valid_NAME` and `test_NAME` of each metric, for the model that is selected so far.
            It has the test loss if the validation loss selects the model. For a finished script, `status` adds the
            scores in `latest` and all test scores, with the values that `paper` shows.
        latest: the last training loss and then the last value of the monitored metric, by name; None if not finite.
        curves: the course of these two from the run's start, as at most 24 means of equal stretches.
        last_lines: the end of the output of a script that has crashed, as the script wrote it.
        steps: the steps made and planned; None unless its length is given in steps.
        variant: the name of its variant; empty if it has none.
        stage: in a sweep with `tune`, "tuning" for a trial, "final", or "replaced" for a run of an earlier winner.
        ranks: its number of ranks.
        communication: its exchange in words, with frequency and compression; empty until it runs on several ranks.
        warnings: what it has warned of, such as a pruner that removed nothing.
        notes: what it has found, left out or assumed at its start, such as rows without a target.
        code_checksum: the checksum of the user's code that has trained it; empty if that is not known.
        selected: the validation score in `latest`, but of the selected model; empty unless it is done.
        step: the steps made in all epochs, or the last step that a script has logged; 0 if that is not known.
        epoch_steps: the steps made and planned in the epoch that is under way; None unless it is training, and for
            a script or a run whose length is given in steps.
        obsolete: whether the submitted file no longer needs it. Such a run is shown only if it has a job or a result.
        given_up: whether it is an unfinished trial that the user has cancelled by its id, so its cell continues.
        purged: whether it is a trial that has lost its record, and counts with the score that its search remembers.
        refused: whether it is a failed trial whose value its climb takes as a bound, so its cell continues.
    """

    id: str
    label: str
    kind: StateKind
    job: str = ""
    epoch: int = 0
    epochs: int = 0
    samples_per_second: float | None = None
    seconds_left: float | None = None
    accuracy: float | None = None
    error: str = ""
    failed: str = ""
    starts: int = 0
    stops: int = 0
    host: str = ""
    starting: bool = False
    cancelled: bool = False
    monitor: str = ""
    metrics: Mapping[str, float | None] = field(default_factory=dict, hash=False)
    latest: Mapping[str, float | None] = field(default_factory=dict, hash=False)
    curves: Mapping[str, Sequence[float | None]] = field(default_factory=dict, hash=False)
    last_lines: tuple[str, ...] = ()
    steps: tuple[int, int] | None = None
    variant: str = ""
    ranks: int = 1
    communication: str = ""
    warnings: tuple[str, ...] = ()
    notes: tuple[str, ...] = ()
    stage: str = ""
    code_checksum: str = ""
    selected: Mapping[str, float | None] = field(default_factory=dict, hash=False)
    step: int = 0
    epoch_steps: tuple[int, int] | None = None
    obsolete: bool = False
    given_up: bool = False
    purged: bool = False
    refused: bool = False

    @property
    def is_active(self) -> bool:
        """Whether it trains, or a job will train it."""
        return self.kind in {"pending", "running"}

    @property
    def is_needed(self) -> bool:
        """Whether the sweep is incomplete until this run has trained."""
        return not (self.obsolete or self.given_up or self.purged or self.refused)

    def as_purged(self, kind: StateKind = "done") -> RunStatus:
        """Return the state of a trial that has lost its record, and need not train again."""
        notes = (*self.notes, "the record is gone, but the search remembers the score, so nothing trains again")
        return replace(self, kind=kind, error="", cancelled=False, given_up=False, purged=True, notes=notes)

    @property
    def is_idle(self) -> bool:
        """Whether it has no job, and is neither done nor failed."""
        return self.kind in {*SUBMITTABLE_STATES, "paused"} or (self.kind == "pending" and not self.job)


def count_states(states: Sequence[RunStatus]) -> dict[str, int]:
    """Return the number of runs in each state that occurs."""
    found = Counter(state.kind for state in states)
    return {kind: found[kind] for kind in STATE_KINDS if found[kind]}


def newest_jobs(submissions: list[Submission]) -> dict[str, tuple[str, str]]:
    """Return (cluster, the name of its newest job in the scheduler) for each submitted run."""
    found = {}
    for submission in submissions:
        for job, runs in submission.jobs.items():
            for run in runs:
                found[run] = submission.cluster, job
    return found


def read_run_states(
    folder: SweepFolder,
    scheduled: Mapping[str, SchedulerState],
    now: float | None = None,
    *,
    unreachable: Collection[str] = (),
    only: Iterable[PlannedRun] | None = None,
) -> list[RunStatus]:
    """Return the state of every run of a sweep, in the sweep's order.

    Args:
        folder: the sweep's folder.
        scheduled: the job states in the scheduler.
        now: the current Unix time.
        unreachable: the jobs on clusters that did not respond.
        only: the runs to read, which need not be listed yet; None: all listed ones.
    """
    runs = folder.runs() if only is None else {run.id: run for run in only}
    jobs = newest_jobs(folder.submissions())
    now = time.time() if now is None else now
    was_disk_full = (folder.metadata / DISK_FULL_FILE).exists()

    def one(run: PlannedRun, run_dir: Path, status: Mapping[str, Any]) -> RunStatus:
        _, job = jobs.get(run.id, ("", ""))
        job_state = scheduled.get(job)
        known = job not in unreachable
        doing = "" if status.get("state") == "done" else process_state(run_dir)
        # On a full disk, a job may have ended without a final status. Its last heartbeat is then no sign of life.
        at = math.inf if was_disk_full and job and known else now
        state = derive_run_state(run, job, status, read_attempts(run_dir), job_state, known=known, now=at, doing=doing)
        if state.kind == "new" and (log := find_job_log(folder, job)) is not None:  # its job ended before the run began
            line = read_last_line(log, 0)
            return replace(state, error=f"its job has ended because {DISK_FULL}" if DISK_FULL in line else line)
        if state.kind in {"stopped", "lost"} and (log := find_job_log(folder, job)) is not None:
            line = read_last_line(log, 0)
            if line.startswith("structlearn: resources."):  # its job could not set up the environment to resume it
                return replace(state, error=line)
        warnings, notes = read_warnings_and_notes(run_dir) if status else ((), ())
        return replace(state, warnings=warnings, notes=notes) if warnings or notes else state

    def if_done(run: PlannedRun) -> RunStatus | None:
        """Return the state of a finished run, which locks cannot change; for any other, start watching its locks."""
        run_dir = folder.run_dir(run.id)
        if (status := read_status(run_dir)).get("state") == "done":
            return one(run, run_dir, status if run.is_trial else with_stored_results(run_dir, status))
        watch_locks([run_dir])
        return None

    def watched(run: PlannedRun) -> RunStatus:
        run_dir = folder.run_dir(run.id)
        return one(run, run_dir, read_status(run_dir))

    found = _map_in_threads(if_done, list(runs.values()))
    found |= _map_in_threads(watched, [run for run in runs.values() if run.id not in found])
    return [found[name] for name in runs]


def _map_in_threads(
    state: Callable[[PlannedRun], RunStatus | None], runs: Sequence[PlannedRun]
) -> dict[str, RunStatus]:
    """Call `state` for all runs; return the results that are not None, by run id.

    Threads take over once most of the time has gone to waiting. Where the files are cached, they would only compete
    for the interpreter lock, and take several times as long.
    """
    found: list[RunStatus | None] = []
    began, cpu_began = time.monotonic(), time.thread_time()
    for run in runs:
        found.append(state(run))
        worked_s = time.thread_time() - cpu_began
        waited_s = time.monotonic() - began - worked_s
        if waited_s > max(worked_s, _MIN_WAIT_S):
            break
    parts = [runs[start : start + _RUNS_PER_TASK] for start in range(len(found), len(runs), _RUNS_PER_TASK)]
    with ThreadPoolExecutor(_NUM_THREADS) as pool:
        for states in pool.map(lambda part: list(map(state, part)), parts):
            found.extend(states)
    return {each.id: each for each in found if each}


def find_job_log(folder: SweepFolder, job: str) -> Path | None:
    """Return the file with a job's own output, from before and between its runs; None if there is none."""
    # submitit writes the first, --cluster local the second.
    files = (job_log_path(folder.logs, job), folder.logs / f"{job}.log")
    return next((file for file in files if job and file.exists()), None)


def derive_run_state(
    run: PlannedRun,
    job: str,
    status: Mapping[str, Any],
    attempts: list[Attempt],
    job_state: SchedulerState | None,
    *,
    known: bool,
    now: float,
    doing: Literal["", "starting", "running"] = "",
) -> RunStatus:
    """Return the state of one run.

    Args:
        run: the run.
        job: its most recent job.
        status: the content of its status file.
        attempts: its attempt log.
        job_state: the job's state in the scheduler.
        known: whether the scheduler responded.
        now: the current Unix time.
        doing: what its processes are doing, according to the locks on its folder.
    """
    reported = status.get("state")
    if (doing == "starting" and reported != "done") or (doing and reported == "running"):
        kind: StateKind = "running"
    elif is_cancelled(attempts) and reported != "running":  # its job, if any, trains other runs
        # A failed trial that is cancelled stays failed, so that `retry` does not restart it with its cell's winner.
        given_up = has_given_up(attempts)
        if run.is_trial:
            given_up = needs_manual_retry([attempt for attempt in attempts if attempt.how != CANCELLED])
        kind = _state_kind("", status, None, given_up=given_up, known=True, now=now)
    else:
        kind = _state_kind(job, status, job_state, given_up=has_given_up(attempts), known=known, now=now)
    starting = kind == "running" and (doing == "starting" or status.get("doing") == "starting")
    trains = kind == "running" and not starting
    finished = [each for each in attempts if each.how not in {RETRIED, CANCELLED}]
    under_way = status.get("started", 0) > max((each.ended for each in finished), default=0)  # not in the history yet
    error = str(status.get("error", "")).partition("\n")[0] if kind in {"failed", "lost", "stopped"} else ""
    validated = [name for name in status.get("latest", {}) if name.startswith("valid_") and name in status]
    return RunStatus(
        id=run.id,
        label=run.label,
        kind=kind,
        job=job,
        epoch=int(status.get("epoch", 0)),
        epochs=int(status.get("epochs", 0)),
        steps=(status.get("step", 0), status["total_steps"]) if "total_steps" in status else None,
        samples_per_second=status.get("samples_per_second") if trains else None,
        seconds_left=status.get("seconds_left") if trains else None,
        accuracy=status.get("test_accuracy") if kind == "done" else None,
        error=error,
        failed=str(status.get("failed") or "") if kind == "done" else "",
        starts=len(finished) + under_way,
        stops=sum(each.how == "stopped" for each in finished),
        host=finished[-1].host if finished else "",
        starting=starting,
        cancelled=kind != "done" and is_cancelled(attempts),
        monitor=(monitor := str(status.get("monitor", ""))),
        metrics=_read_metrics(status, monitor),
        latest=status.get("latest", {}),
        curves=status.get("curves", {}),
        last_lines=tuple(status.get("last_lines", ())) if error else (),
        variant=run.variant.name if run.variant else "",
        stage=run.variant.stage if run.variant else "",
        ranks=status.get("world_size", run.resources.ranks),
        communication=str(status.get("communication", "")),
        code_checksum=str(status.get("code_checksum", "")),
        selected={name: status[name] for name in validated} if kind == "done" else {},
        step=int(status.get("step", 0)),
        epoch_steps=_steps_of_epoch(status) if trains else None,
        obsolete=run.obsolete,
        given_up=kind != "done" and run.is_trial and is_cancelled_by_name(attempts),
    )


def _read_metrics(status: Mapping[str, Any], monitor: str) -> dict[str, Any]:
    validated = monitor or next(reversed(status.get("latest", {})), "")
    tested = "" if validated == "valid_accuracy" else validated.replace("valid_", "test_", 1)
    names = [monitor, tested] if validated.startswith("valid_") else [monitor]
    return {name: status[name] for name in names if name in status} | metric_scores(status)


def _steps_of_epoch(status: Mapping[str, Any]) -> tuple[int, int] | None:
    """Return the steps made and planned in the current epoch. Unless `steps` is given, all epochs are equally long."""
    epoch, epochs = status.get("epoch", 0), status.get("epochs", 0)
    if "steps_planned" not in status or "total_steps" in status or epoch >= epochs:
        return None
    planned = status["steps_planned"] // epochs
    made = status.get("step", 0) - epoch * planned
    return max(0, min(made, planned)), planned  # asynchronous ranks may pass an epoch's end before they pause


def _state_kind(
    job: str, status: Mapping[str, Any], job_state: SchedulerState | None, *, given_up: bool, known: bool, now: float
) -> StateKind:
    reported = status.get("state")
    if reported == "done":
        return "done"
    if reported == "running" and job_state != "pending":
        # A run without a job may have been started by hand.
        alive = job_state == "running" or now - status.get("heartbeat", 0) < HEARTBEAT_TIMEOUT_S
        return "running" if alive else "lost"
    if given_up:  # even if its job is still running: it trains other runs
        return "failed"
    if job_state is not None or (job and not known and reported is None):
        return "pending"  # its job will launch or restart it, possibly after other runs
    kinds: dict[Any, StateKind] = {"failed": "failed", "stopped": "stopped", "running": "lost", "lost": "lost"}
    return kinds.get(reported, "new")
