"""``structlearn cancel``: stop runs at a checkpoint, then cancel their jobs.

scancel kills ranks after KillWait, 30 s by default (slurm.conf, 20.11 to 26.05), however long a step and a checkpoint
take. So the order is:

1. This command appends a cancellation mark to each run's attempt log, and cancels the jobs that are not training.
2. A training job sees the mark and signals its ranks. They write a checkpoint and exit, and so does the job.
3. This command waits for that, for at most `resources.signal_s` plus a minute, and cancels the jobs that remain.

``scancel --signal`` is avoided: it sends one request per job, and repeats them for a minute while an array has pending
tasks (22.05).
"""

import contextlib
import shlex
import sys
import time
from collections.abc import Collection, Mapping, Sequence
from pathlib import Path
from typing import Final, cast

from structlearn.hpc.run_folder import process_state, read_status
from structlearn.hpc.runtime.console import format_count, print_line, print_notice
from structlearn.hpc.runtime.errors import RunError
from structlearn.jobs.clusters.backends import BACKENDS, ClusterName, query_run_states, query_schedulers
from structlearn.jobs.clusters.run_watcher import SLURM_POLL_S
from structlearn.jobs.commands.promote import submit_promoted
from structlearn.jobs.commands.submit_jobs import in_submission_directory
from structlearn.jobs.sweep.planning.moves import follow_move
from structlearn.jobs.sweep.planning.plan import Plan
from structlearn.jobs.sweep.state.attempts import CANCELLED, WITH_SWEEP, append_mark, read_attempts
from structlearn.jobs.sweep.state.run_states import RunStatus, newest_jobs
from structlearn.jobs.sweep.state.sweep_folder import SweepFolder, resolve_run_id

MARK_DELAY_S: Final = 60.0
"""Maximum delay in seconds until another node sees a mark: NFS's default cache time for directories (nfs(5))."""
POLL_S: Final = 1.0
"""Seconds between two polls of the folders of stopping runs."""


def cancel_sweep(path: Path, runs: Sequence[str]) -> int:
    """Cancel a sweep, or some of its runs. A run that is training stops at a checkpoint.

    A job that also has other runs continues with them. SLURM jobs that are training are cancelled once their ranks have
    stopped, or after `resources.signal_s` plus a minute; all other jobs are cancelled immediately.

    Under halving, TPE and tuning, the jobs of the named runs continue with other runs. If no run is named, no further
    run is promoted, drawn or chosen. A failed trial can be cancelled too, and its cell then continues without it.

    Raises:
        ConfigError: the folder contains no sweep, or not these runs.
        RunError: the cluster does not respond.
    """
    folder = SweepFolder.existing(path)
    states = {state.id: state for state in query_run_states(folder)}
    named = dict.fromkeys(resolve_run_id(states, run) for run in runs)
    is_dynamic = Plan.is_dynamic(folder)
    trials = _mark_trials(folder, [states[run] for run in named]) if is_dynamic else []
    if not is_dynamic:
        count = _cancel_runs(folder, states, named or states, "" if named else WITH_SWEEP)
    else:
        count = len(trials) if named else _halt_sweep(folder, states)
    print_line(
        f"cancelled {format_count(count, 'run')}" if count else "nothing to cancel: no run is pending or running",
        sys.stdout,
    )
    if trials:
        _continue_without(SweepFolder(path.absolute()), trials)
    return 0


def _continue_without(folder: SweepFolder, runs: Collection[str]) -> None:
    """Tell the plan of cancelled runs, and start those that waited for them: no job may be left to. Raises RunError."""
    if _is_debugged(folder):
        if Plan(folder).outstanding().without_winner:
            print_line(
                f"structlearn retry {shlex.quote(str(folder.path))}   trains the winners that are due", sys.stdout
            )
        return
    with folder.locked():
        follow_move(folder)
        plan = Plan(folder)
        has_new_runs = plan.note_cancelled(runs)
        plan.save()
    if has_new_runs:
        last = folder.submissions()[-1:]
        with in_submission_directory(last):
            submit_promoted(folder, cast("ClusterName", last[0].cluster))
        print_line("the runs that have waited for these continue without them", sys.stdout)


def _is_debugged(folder: SweepFolder) -> bool:
    """Return whether the sweep has no other cluster than `debug`, which holds the lock and trains in the command."""
    return all(submission.cluster == "debug" for submission in folder.submissions()[-1:])


def _cancel_runs(folder: SweepFolder, states: Mapping[str, RunStatus], wanted: Collection[str], reason: str) -> int:
    """Cancel the wanted runs that are pending or running, and the jobs that have no other runs; return the run count.

    Raises:
        RunError: a cluster does not respond. The jobs on other clusters are still cancelled.
    """
    jobs = newest_jobs(folder.submissions())
    live = {run for run, state in states.items() if state.kind in {"pending", "running"} and run in jobs}
    # Mark pending runs first; otherwise they would start as the running ones stop.
    ending = sorted((run for run in wanted if run in live), key=lambda run: states[run].kind == "running")
    for run in ending:
        if folder.run_dir(run).is_dir():
            # Its job stops it, does not start it later, and is not requeued.
            append_mark(folder.run_dir(run), CANCELLED, reason)
    needed = {jobs[run] for run in live.difference(ending)}
    ending_jobs = {run: jobs[run] for run in ending if jobs[run] not in needed}
    training = {
        run: job for run, (where, job) in ending_jobs.items() if where == "slurm" and states[run].kind == "running"
    }
    later = {jobs[run] for run in training}
    refusals = _cancel_jobs([job for job in dict.fromkeys(ending_jobs.values()) if job not in later])
    if training:
        _wait_for_runs(folder, training)
        refusals += _cancel_jobs([("slurm", job) for job in dict.fromkeys(_still_scheduled(folder, training).values())])
    if refusals:
        raise RunError("; ".join(dict.fromkeys(refusals)))
    return len(ending)


def _mark_trials(folder: SweepFolder, states: Collection[RunStatus]) -> list[str]:
    """Cancel runs, including paused ones, but not their jobs, which continue with others; return their ids."""
    unfinished = [state for state in states if state.kind != "done"]
    runs = [state.id for state in unfinished if state.kind != "failed" or state.stage == "tuning"]
    for run_dir in filter(Path.is_dir, map(folder.run_dir, runs)):
        append_mark(run_dir, CANCELLED)
    return runs


def _halt_sweep(folder: SweepFolder, states: Mapping[str, RunStatus]) -> int:
    """Cancel a whole sweep whose jobs take further runs; return how many were pending or running. Raises RunError."""
    live = {run: state for run, state in states.items() if state.is_active}
    if not (live or any(query_schedulers(folder)) or Plan(folder).outstanding().undrawn):  # a job may be between runs
        return 0
    folder.halted_file.touch()  # else jobs would take other runs in place of those that are cancelled
    if not _is_debugged(folder):
        with contextlib.suppress(RunError), folder.locked():  # a job that hangs must not keep runs from being cancelled
            pass  # a decision that has begun has ended now
    now = {state.id: state for state in query_run_states(folder)}  # jobs may have taken other runs meanwhile
    waiting = sum(not state.job and run in now and now[run].is_idle for run, state in live.items())
    return waiting + _cancel_runs(folder, now, now, WITH_SWEEP)


def _cancel_jobs(jobs: Collection[tuple[str, str]]) -> list[str]:
    """Cancel jobs, given as (cluster, name); return the error messages of the clusters that refuse."""
    refusals = []
    for cluster in dict.fromkeys(cluster for cluster, _ in jobs):
        try:
            BACKENDS[cast("ClusterName", cluster)].cancel([job for where, job in jobs if where == cluster])
        except RunError as error:
            refusals.append(str(error))
    return refusals


def _wait_for_runs(folder: SweepFolder, jobs: Mapping[str, str]) -> None:
    """Wait until the runs in `jobs` (run id to job name) have stopped, or their `resources.signal_s` has run out."""
    planned = folder.runs()
    timeout = max(planned[run].resources.signal_s for run in jobs) + MARK_DELAY_S
    print_notice(
        f"waiting for {format_count(len(jobs), 'run')} to stop at a checkpoint, at most {timeout:.0f} s "
        f"(after Ctrl-C they still stop)"
    )
    began = asked = time.monotonic()
    while jobs := {run: job for run, job in jobs.items() if not _has_stopped(folder.run_dir(run))}:
        if time.monotonic() - began > timeout:
            print_notice(
                f"{format_count(len(jobs), 'run')} did not stop in time ({', '.join(list(jobs)[:3])}), and may lose "
                f"their progress since the last checkpoint; resources.signal_s gives runs more time"
            )
            return
        time.sleep(POLL_S)
        if time.monotonic() - asked > SLURM_POLL_S:
            jobs, asked = _still_scheduled(folder, jobs), time.monotonic()


def _has_stopped(run_dir: Path) -> bool:
    """Return whether a run's ranks have exited, and its job has recorded the attempt."""
    status = read_status(run_dir)
    if status.get("state") == "running" or process_state(run_dir):
        return False
    return max((each.ended for each in read_attempts(run_dir) if each.job), default=0) >= float(
        status.get("started", 0)
    )


def _still_scheduled(folder: SweepFolder, jobs: Mapping[str, str]) -> dict[str, str]:
    """Return the entries of `jobs` whose job SLURM still lists; all of them if SLURM does not respond."""
    known = BACKENDS["slurm"].job_states(list(jobs.values()), folder.logs)
    return {run: job for run, job in jobs.items() if known is None or job in known}
