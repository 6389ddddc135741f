"""End the jobs of cancelled runs, after their ranks have written a checkpoint.

scancel kills ranks after KillWait, 30 s by default (slurm.conf, 20.11 to 26.05), however long a step and a checkpoint
take. So a run is told by a mark in its folder. Its job sees the mark, stops the ranks, and ends by itself.

Rejected: ``scancel --signal``. It is a request for each job, and is repeated for a minute while an array has pending
tasks (22.05).
"""

import contextlib
import sys
import time
from collections.abc import Collection, Mapping
from pathlib import Path
from typing import Final, cast

from structlearn.hpc.config.folder import read_status, under_way
from structlearn.hpc.errors import RunError
from structlearn.hpc.output import say
from structlearn.jobs.clusters.cluster import CLUSTERS, Name, states_of
from structlearn.jobs.sweep.attempts import CANCELLED, history, mark
from structlearn.jobs.sweep.folder import SweepFolder
from structlearn.jobs.sweep.ladder import Ladder
from structlearn.jobs.sweep.states import State, newest_jobs

NOTICE_S: Final = 60.0
"""Seconds until another node sees a mark, at most: NFS keeps what it knows of a folder so long by default (nfs(5))."""
LOOK_S: Final = 1.0
"""Seconds between two looks at the folders of runs that are stopping."""
ASK_S: Final = 30.0
"""Seconds between two questions to SLURM about their jobs: a job that was killed leaves no word in a folder."""


def cancel_runs(folder: SweepFolder, states: Mapping[str, State], wanted: Collection[str]) -> int:
    """Cancel those of the wanted runs that wait or train, and end the jobs that have no others; return their number.

    Raises:
        RunError: a cluster does not answer. The jobs of other clusters are ended all the same.
    """
    jobs = newest_jobs(folder.submissions())
    live = {run for run, state in states.items() if state.kind in {"pending", "running"} and run in jobs}
    # Pending runs come first: they would start in the place of those that stop.
    ending = sorted((run for run in wanted if run in live), key=lambda run: states[run].kind == "running")
    for run in ending:
        if folder.run_dir(run).is_dir():
            mark(folder.run_dir(run), CANCELLED)  # its job stops it, does not start it later, and is not requeued
    needed = {jobs[run] for run in live.difference(ending)}
    over = {run: jobs[run] for run in ending if jobs[run] not in needed}
    training = {run: job for run, (where, job) in over.items() if where == "slurm" and states[run].kind == "running"}
    later = {jobs[run] for run in training}
    refusals = _end([job for job in dict.fromkeys(over.values()) if job not in later])
    if training:
        _let_stop(folder, training)
        refusals += _end([("slurm", job) for job in dict.fromkeys(_scheduled(folder, training).values())])
    if refusals:
        raise RunError("; ".join(dict.fromkeys(refusals)))
    return len(ending)


def withdraw(folder: SweepFolder, states: Collection[State]) -> int:
    """Cancel runs under halving, paused ones too; return their number. Their jobs stay, to promote others."""
    run_dirs = [folder.run_dir(state.id) for state in states if state.kind not in {"done", "failed"}]
    for run_dir in filter(Path.is_dir, run_dirs):
        mark(run_dir, CANCELLED)
    _tell_jobs(folder, [run_dir.name for run_dir in run_dirs])
    return len(run_dirs)


def halt(folder: SweepFolder, states: Mapping[str, State]) -> int:
    """Cancel a whole sweep under halving; return the number of runs that were waiting or training. Raises RunError."""
    live = {run: state for run, state in states.items() if state.kind in {"pending", "running"}}
    if not live:
        return 0
    folder.halted.touch()  # else jobs would promote other runs in place of those that are cancelled
    _tell_jobs(folder, ())
    now = {state.id: state for state in states_of(folder)}  # jobs may have taken other runs meanwhile
    promoted = sum(not state.job and now[run].kind == "stopped" for run, state in live.items())
    return promoted + cancel_runs(folder, now, now)


def _tell_jobs(folder: SweepFolder, runs: Collection[str]) -> None:
    """Wait for a decision that is under way, and let the next ones know that these runs are cancelled."""
    if any(each.cluster == "debug" for each in folder.submissions()[-1:]):  # it keeps the lock while it trains
        return
    with contextlib.suppress(RunError), folder.locked():  # a process that hangs must not keep runs from being cancelled
        if runs and (ladder := Ladder.read(folder)):
            for run in ladder.trials.keys() & runs:
                ladder.observe(ladder.trials[run])
            ladder.save()


def _end(jobs: Collection[tuple[str, str]]) -> list[str]:
    """End jobs, each given as (cluster, name); return the errors of the clusters that refuse."""
    refusals = []
    for cluster in dict.fromkeys(cluster for cluster, _ in jobs):
        try:
            CLUSTERS[cast("Name", cluster)].cancel([job for where, job in jobs if where == cluster])
        except RunError as error:
            refusals.append(str(error))
    return refusals


def _let_stop(folder: SweepFolder, jobs: Mapping[str, str]) -> None:
    """Wait until runs, given with their jobs, have stopped, or have had the time that their resources give them."""
    planned = folder.runs()
    patience = max(planned[run].resources.signal_s for run in jobs) + NOTICE_S
    say(
        f"structlearn: waiting for {len(jobs)} run(s) to stop at a checkpoint, at most {patience:.0f} s "
        f"(after Ctrl-C they still stop)",
        sys.stderr,
    )
    began = asked = time.monotonic()
    while jobs := {run: job for run, job in jobs.items() if not _stopped(folder.run_dir(run))}:
        if time.monotonic() - began > patience:
            say(
                f"structlearn: {len(jobs)} run(s) did not stop in time ({', '.join(list(jobs)[:3])}), and may lose "
                f"what they trained since their last checkpoint; resources.signal_s gives runs more time",
                sys.stderr,
            )
            return
        time.sleep(LOOK_S)
        if time.monotonic() - asked > ASK_S:
            jobs, asked = _scheduled(folder, jobs), time.monotonic()


def _stopped(run_dir: Path) -> bool:
    """Return whether a run's ranks have ended, and its job has noted that."""
    status = read_status(run_dir)
    if status.get("state") == "running" or under_way(run_dir):
        return False
    return max((each.ended for each in history(run_dir) if each.job), default=0) >= float(status.get("started", 0))


def _scheduled(folder: SweepFolder, jobs: Mapping[str, str]) -> dict[str, str]:
    """Return the runs, with their jobs, whose jobs SLURM still has; all if it does not answer."""
    known = CLUSTERS["slurm"].scheduled(list(jobs.values()), folder.logs)
    return {run: job for run, job in jobs.items() if known is None or job in known}
