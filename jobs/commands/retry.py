"""``structlearn retry``: resume the stopped or lost runs of a sweep, or restart the failed ones."""

import contextlib
import sys
from collections.abc import Sequence
from pathlib import Path
from typing import cast

from structlearn.hpc.run_folder import CONFIG_FILE, set_damaged_record_aside
from structlearn.hpc.runtime.console import format_count, print_line
from structlearn.hpc.runtime.errors import ConfigError
from structlearn.jobs.clusters.backends import ClusterName, query_run_states
from structlearn.jobs.commands.debug_outcome import read_debug_outcome
from structlearn.jobs.commands.status_summary import sweep_advice
from structlearn.jobs.commands.submit import continue_search, submit_runs
from structlearn.jobs.sweep.attempts import RETRIED, append_mark
from structlearn.jobs.sweep.halving_state import HalvingState
from structlearn.jobs.sweep.run_states import SUBMITTABLE_STATES
from structlearn.jobs.sweep.search.state import SearchState
from structlearn.jobs.sweep.submitted_code import renew_code
from structlearn.jobs.sweep.sweep_folder import Submission, SweepFolder
from structlearn.jobs.sweep.tuning.state import Study
from structlearn.jobs.sweep.tuning.winners import advance_study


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
        ConfigError: the folder contains no sweep.
        RunError: the cluster rejects the jobs.
    """
    folder = SweepFolder.existing(path.absolute())
    with folder.locked():
        states = query_run_states(folder)
        chosen = [state for state in states if (state.kind == "failed" if failed else state.kind in SUBMITTABLE_STATES)]
        study = Study.read(folder)
        search = None if failed else SearchState.read(folder)
        has_open_cells = not failed and study is not None and bool(study.undecided or study.waiting_runs())
        if not chosen and not (search and search.remaining) and not has_open_cells:
            nothing = f"nothing to retry: no run is {'failed' if failed else 'stopped, lost or new'}"
            print_line(f"{nothing}\n{sweep_advice(path, states)}".rstrip(), sys.stdout)
            return 0
        if lacking := [state.id for state in chosen if not (folder.run_dir(state.id) / CONFIG_FILE).exists()]:
            raise ConfigError(
                f"{path}: no folder is left of {format_count(len(lacking), 'run')} ({', '.join(lacking[:3])}); submit "
                f"the sweep's file again to recreate them"
            )
        submissions = folder.submissions()
        last = submissions[-1:]
        if not last and cluster is None:
            raise ConfigError(f"{path}: was never submitted to a cluster; choose one with --cluster")
        where = cluster or cast("ClusterName", last[0].cluster)
        with in_submission_directory(last):
            renew_code(folder, chosen)
        for state in chosen:
            set_damaged_record_aside(folder.run_dir(state.id))
            append_mark(folder.run_dir(state.id), RETRIED)
        runs = [state.id for state in chosen]
        if not failed:
            folder.halted_file.unlink(missing_ok=True)
        halving = HalvingState.read(folder)
        if search:
            runs = continue_search(search, halving, states, runs, where)
        if study:
            runs = _continue_study(study, runs)
        known = folder.runs()
        if halving:
            runs = halving.claim_runs(states, runs, promote=not folder.halted_file.exists())
            halving.save()
        with in_submission_directory(last):
            jobs = submit_runs(folder, [(run, known[run].resources) for run in runs], where)
    submitted = f"submitted {format_count(len(runs), 'run')} in {format_count(len(jobs), 'job')} to {where}"
    waits = f"nothing to retry: the search waits for its unfinished runs\n{sweep_advice(path, states)}".rstrip()
    print_line(submitted if runs or chosen else waits, sys.stdout)
    if where != "debug" or not jobs:
        return 0
    outcome = read_debug_outcome(path, len(submissions))
    print_line(outcome.text, sys.stdout)
    return outcome.exit_code


def _continue_study(study: Study, runs: Sequence[str]) -> list[str]:
    """Choose the winners that are due; return the retried `runs` and the winners' runs that have no job.

    Raises:
        ConfigError: a winner's runs cannot be created, and there is nothing else to do.
    """
    advance_study(study)
    listed = study.folder.runs()  # a new winner takes the unfinished runs of the old one off the list
    wanted = [run for run in dict.fromkeys([*runs, *study.waiting_runs()]) if run in listed]
    errors = [f"{cell.label}: {cell.error}" for cell in study.undecided if cell.error]
    if errors and not wanted:
        raise ConfigError(errors)
    return wanted


def in_submission_directory(last: Sequence[Submission]) -> contextlib.AbstractContextManager[None]:
    """Change to the directory that the sweep was submitted from, which its relative paths refer to."""
    folder = Path(str(last[0].origin.get("folder", ""))) if last else Path()
    return contextlib.chdir(folder) if folder.is_absolute() and folder.is_dir() else contextlib.nullcontext()
