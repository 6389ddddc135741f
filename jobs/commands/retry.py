"""``structlearn retry``, ``cancel`` and ``logs``: restart, stop or follow the runs of a sweep."""

import contextlib
import os
import sys
import time
from collections.abc import Collection, Sequence
from pathlib import Path
from typing import Final, cast

from structlearn.hpc.console import print_line
from structlearn.hpc.errors import ConfigError
from structlearn.hpc.run_folder import CONFIG_FILE, LOGS_DIR
from structlearn.jobs.clusters.backends import ClusterName, query_run_states
from structlearn.jobs.commands.cancel import SLURM_POLL_S, cancel_runs, cancel_trials, halt_sweep
from structlearn.jobs.commands.submit import SUBMITTABLE_STATES, submit_runs
from structlearn.jobs.sweep.attempts import RETRIED, append_mark, read_attempts
from structlearn.jobs.sweep.halving_state import HalvingState
from structlearn.jobs.sweep.log_tail import OUTPUT_LOG
from structlearn.jobs.sweep.run_states import find_job_log, newest_jobs
from structlearn.jobs.sweep.sweep_folder import Submission, SweepFolder

FOLLOW_POLL_S: Final = 1.0
"""Seconds between two polls of a followed log."""


def retry_runs(path: Path, cluster: ClusterName | None, *, failed: bool) -> int:
    """Submit new jobs for the runs that are stopped, lost or new, or for those that failed.

    Args:
        path: the sweep's folder.
        cluster: where the jobs run; None: the cluster that the sweep was last submitted to.
        failed: retry only the failed runs.

    Raises:
        ConfigError: the folder contains no sweep.
        RunError: the cluster rejects the jobs.
    """
    folder = SweepFolder.existing(path.absolute())
    with folder.locked():
        states = query_run_states(folder)
        chosen = [state for state in states if (state.kind == "failed" if failed else state.kind in SUBMITTABLE_STATES)]
        if not chosen:
            print_line(f"nothing to retry: no run is {'failed' if failed else 'stopped, lost or new'}", sys.stdout)
            return 0
        if lacking := [state.id for state in chosen if not (folder.run_dir(state.id) / CONFIG_FILE).exists()]:
            raise ConfigError(
                f"{path}: the folders of {len(lacking)} run(s) are gone ({', '.join(lacking[:3])}); submit the sweep's "
                f"file again, which makes them anew"
            )
        known = folder.runs()
        last = folder.submissions()[-1:]
        if not last and cluster is None:
            raise ConfigError(f"{path}: was never handed to a cluster; say which one with --cluster")
        where = cluster or cast("ClusterName", last[0].cluster)
        for state in chosen:
            append_mark(folder.run_dir(state.id), RETRIED)
        runs = [state.id for state in chosen]
        if not failed:
            folder.halted_file.unlink(missing_ok=True)
        if halving := HalvingState.read(folder):
            runs = halving.claim_runs(states, runs, promote=not folder.halted_file.exists())
            halving.save()
        with _in_submission_directory(last):
            jobs = submit_runs(folder, [(run, known[run].resources) for run in runs], where)
    print_line(f"submitted {len(runs)} run(s) in {len(jobs)} job(s) to {where}", sys.stdout)
    return 0


def _in_submission_directory(last: Sequence[Submission]) -> contextlib.AbstractContextManager[None]:
    """Change to the directory that the sweep was submitted from, which its relative paths refer to."""
    folder = Path(str(last[0].origin.get("folder", ""))) if last else Path()
    return contextlib.chdir(folder) if folder.is_absolute() and folder.is_dir() else contextlib.nullcontext()


def cancel_sweep(path: Path, runs: Sequence[str]) -> int:
    """Cancel a sweep, or some of its runs. A run that is training stops at a checkpoint.

    A job that also has other runs continues with them. SLURM jobs that are training are cancelled once their ranks have
    stopped, or after `resources.signal_s` plus a minute; all other jobs are cancelled immediately.

    Under halving, the jobs of the named runs continue with other runs. If no run is named, promotions stop as well.

    Raises:
        ConfigError: the folder contains no sweep, or not these runs.
        RunError: the cluster does not respond.
    """
    folder = SweepFolder.existing(path)
    states = {state.id: state for state in query_run_states(folder)}
    named = dict.fromkeys(_resolve_run_id(states, run) for run in runs)
    if not folder.halving_file.exists():
        count = cancel_runs(folder, states, named or states)
    else:
        count = cancel_trials(folder, [states[run] for run in named]) if named else halt_sweep(folder, states)
    print_line(f"cancelled {count} run(s)" if count else "nothing to cancel: no run waits or is made", sys.stdout)
    return 0


def print_logs(path: Path, run: str, *, follow: bool) -> int:
    """Print the output of a run's ranks from all its attempts; with `follow`, keep printing until the run ends.

    Raises:
        ConfigError: the folder contains no sweep, or not this run, or the run has no output yet.
    """
    folder = SweepFolder.existing(path)
    known = folder.runs()
    run_dir = folder.run_dir(_resolve_run_id(known, run))
    output = run_dir / LOGS_DIR / OUTPUT_LOG
    if not output.exists() and not follow:
        _, job = newest_jobs(folder.submissions()).get(run_dir.name, ("", ""))
        output = find_job_log(folder, job) or output  # its job ended before the run began
    if not output.exists() and not follow:
        raise ConfigError(f"{output}: not there yet; the run has not started (structlearn status {path})")
    offset, finished = 0, not follow
    pause, due, noted = FOLLOW_POLL_S, 0.0, 0
    while True:
        if output.exists():
            with output.open("rb") as file:
                file.seek(offset)
                while text := file.read(1 << 16):
                    os.write(1, text)
                    offset += len(text)
        if finished:
            return 0
        time.sleep(FOLLOW_POLL_S)
        if noted != (noted := len(read_attempts(run_dir))):  # an attempt has ended, so its job may end soon
            pause, due = FOLLOW_POLL_S, 0.0
        if time.monotonic() >= due:  # back off: squeue's manual warns against polling
            states = {state.id: state.kind for state in query_run_states(folder)}
            finished = states.get(run_dir.name) not in {
                "pending",
                "running",
            }  # then read once more, for its last output
            pause, due = min(2 * pause, SLURM_POLL_S), time.monotonic() + pause


def _resolve_run_id(known: Collection[str], run: str) -> str:
    """Return the run id that starts with `run`. Raises ConfigError unless exactly one does."""
    names = [name for name in known if name.startswith(run)]
    if len(names) == 1:
        return names[0]
    few = f"; it begins {len(names)} of them: {', '.join(names[:3])}" if names else ""
    raise ConfigError(f"{run}: no run of this sweep is called that{few}; structlearn status lists their ids")
