"""``structlearn retry``: resume the stopped or lost runs of a sweep, or restart the failed ones."""

import sys
from collections.abc import Sequence
from functools import partial
from pathlib import Path
from typing import cast

from structlearn.hpc.runtime.console import format_count, print_line
from structlearn.hpc.runtime.errors import ConfigError
from structlearn.jobs.clusters.backends import ClusterName, query_run_states, runs_at_a_time
from structlearn.jobs.commands.debug_outcome import read_debug_outcome
from structlearn.jobs.commands.status_summary import sweep_advice
from structlearn.jobs.commands.submit_jobs import in_submission_directory, submit_runs, warn_of_several_arrays
from structlearn.jobs.commands.submit_summary import describe_foreground
from structlearn.jobs.sweep.planning.moves import follow_move
from structlearn.jobs.sweep.planning.plan import Plan
from structlearn.jobs.sweep.state.attempts import RETRIED, append_mark
from structlearn.jobs.sweep.state.restarts import can_start, set_damaged_files_aside
from structlearn.jobs.sweep.state.run_states import RunStatus
from structlearn.jobs.sweep.state.selection_rule import apply_requested_rule
from structlearn.jobs.sweep.state.submitted_code import renew_code
from structlearn.jobs.sweep.state.sweep_folder import SweepFolder


def retry_runs(path: Path, cluster: ClusterName | None, *, failed: bool) -> int:
    """Submit new jobs for the runs that are stopped, lost or new, or for those that failed.

    Unless only the failed runs are retried, a search that has too few jobs gets its next settings.

    Args:
        path: the sweep's folder.
        cluster: where the jobs run; None: the cluster that the sweep was last submitted to.
        failed: retry only the failed runs.

    Returns:
        0, or 1 if a run does not finish with the cluster `debug`.

    Raises:
        ConfigError: the folder contains no sweep, or has lost files that only `submit` can write.
        RunError: the cluster rejects the jobs.
    """
    folder = SweepFolder.existing(path.absolute())
    with folder.locked():
        if lost := folder.describe_lost_search():  # it would train runs that the search had ended or paused
            raise ConfigError(lost)
        follow_move(folder)
        for run in folder.runs():  # a job may have died between a run's end and this step
            apply_requested_rule(folder.run_dir(run))
        plan, states = Plan(folder), query_run_states(folder)
        chosen = plan.runs_to_retry(states, failed=failed)
        if not chosen and (failed or not plan.search.can_advance):
            nothing = f"nothing to retry: no run is {'failed' if failed else 'stopped, lost or new'}"
            print_line(f"{nothing}\n{sweep_advice(path, states)}".rstrip(), sys.stdout)
            return 0
        _check_folders(path, folder, chosen)
        submissions = folder.submissions()
        last = submissions[-1:]
        if not last and cluster is None:
            raise ConfigError(f"{path}: was never submitted to a cluster; choose one with --cluster")
        where = cluster or cast("ClusterName", last[0].cluster)
        with in_submission_directory(last):
            renew_code(folder, chosen)
        for state in chosen:
            set_damaged_files_aside(folder.run_dir(state.id))
            append_mark(folder.run_dir(state.id), RETRIED)
        room = partial(runs_at_a_time, cluster=where)
        wanted = plan.resume(states, [state.id for state in chosen], room, failed=failed)
        plan.backlog.discard(wanted)
        plan.save()
        planned = folder.runs()
        runs = [(run, planned[run].resources) for run in wanted]
        warn_of_several_arrays(folder, states, runs, where)
        if where == "debug" and runs:
            print_line(describe_foreground(str(path), len(runs)), sys.stdout)
        with in_submission_directory(last):
            jobs = submit_runs(folder, runs, where)
    submitted = f"submitted {format_count(len(runs), 'run')} in {format_count(len(jobs), 'job')} to {where}"
    waits = f"nothing to retry: the search waits for its unfinished runs\n{sweep_advice(path, states)}".rstrip()
    if where != "debug" or not jobs:
        print_line(submitted if runs else waits, sys.stdout)
        return 0
    outcome = read_debug_outcome(path, len(submissions))
    print_line(outcome.text, sys.stdout)
    return outcome.exit_code


def _check_folders(path: Path, folder: SweepFolder, states: Sequence[RunStatus]) -> None:
    """Raise ConfigError if runs have lost their configurations, which only the sweep's file can give them."""
    if lacking := [state.id for state in states if not can_start(folder.run_dir(state.id))]:
        raise ConfigError(
            f"{path}: no configuration is left of {format_count(len(lacking), 'run')} ({', '.join(lacking[:3])}); "
            f"submit the sweep's file again to recreate them"
        )
