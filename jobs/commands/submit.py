"""``structlearn submit``: submit the missing runs of a sweep to a cluster. ``retry`` shares its steps."""

import contextlib
import itertools
import shlex
import sys
import time
from collections.abc import Collection, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from functools import partial
from importlib.util import find_spec
from pathlib import Path
from typing import Final

from structlearn.hpc.code_copy.names import names_in_values
from structlearn.hpc.config.sections.loggers import missing_library_warnings
from structlearn.hpc.run_folder import RECORD_LOST, read_status, set_damaged_record_aside
from structlearn.hpc.runtime.console import format_count, print_line, print_notice
from structlearn.hpc.runtime.errors import ConfigError, RunError
from structlearn.jobs.clusters.backends import BACKENDS, ClusterName, query_run_states, runs_per_job
from structlearn.jobs.clusters.gpu_request import count_job_gpus
from structlearn.jobs.clusters.launchers import launcher_named
from structlearn.jobs.clusters.local import jobs_that_fit
from structlearn.jobs.clusters.slurm import check_request
from structlearn.jobs.clusters.slurm_cli import QueueFullError, check_log_folder, pin_clusters
from structlearn.jobs.commands.debug_outcome import read_debug_outcome
from structlearn.jobs.commands.submit_code_check import check_custom_code
from structlearn.jobs.commands.submit_summary import preview_lines, print_summary, site_presets, submission_summary
from structlearn.jobs.sweep.attempts import allow_restart
from structlearn.jobs.sweep.defaults import save_defaults_version
from structlearn.jobs.sweep.expansion import ExpandedSweep, SweepSource, expand_sweep, load_sweep_source
from structlearn.jobs.sweep.halving_rule import LOSSES_DIFFER
from structlearn.jobs.sweep.halving_state import HalvingState, plan_halving
from structlearn.jobs.sweep.outdated_runs import CodeReview
from structlearn.jobs.sweep.provenance import collect_provenance
from structlearn.jobs.sweep.published import PublishedRow, read_published, save_published
from structlearn.jobs.sweep.resources import Resources, group_by_resources
from structlearn.jobs.sweep.run_kind import Run
from structlearn.jobs.sweep.run_states import SUBMITTABLE_STATES, RunStatus, derive_run_state
from structlearn.jobs.sweep.search.drawing import advance_search, runs_needing_workers
from structlearn.jobs.sweep.search.planning import new_search, plan_search
from structlearn.jobs.sweep.search.state import SearchState, end_search
from structlearn.jobs.sweep.search.tpe import check_optuna_installed
from structlearn.jobs.sweep.submitted_code import list_copy
from structlearn.jobs.sweep.sweep_folder import PlannedRun, Submission, SweepFolder
from structlearn.jobs.sweep.tuning.cell import Cell
from structlearn.jobs.sweep.tuning.planning import (
    describe_dropped_runs,
    keep_earlier_draws,
    make_cells,
    plan_study,
)
from structlearn.jobs.sweep.tuning.state import Study
from structlearn.jobs.sweep.tuning.winners import replace_earlier_winners

_NUM_THREADS: Final = 16
"""Number of threads that create run folders. They mostly wait for the disk or the file server."""


def submit_sweep(
    path: Path,
    overrides: Sequence[str],
    cluster: ClusterName,
    *,
    dry_run: bool,
    as_json: bool,
    outdated: bool = False,
    copy_code: bool = True,
) -> int:
    """Submit the runs that are new, stopped or lost, or `outdated`. Failed runs wait for ``retry --failed``.

    Raises:
        ConfigError: the sweep file is invalid.
        RunError: the cluster rejects the jobs. Jobs that it accepted earlier are recorded.
    """
    source = keep_earlier_draws(load_sweep_source(path, overrides))
    search, expanded = _expand(source, cluster)
    expanded = prepare_for_cluster(expanded, cluster)
    folder, cells = SweepFolder(expanded.folder), make_cells(source, expanded)
    if not as_json:  # first: a preset may be the reason for an error that follows
        for preset in site_presets(expanded):
            print_line(f"site preset: {preset}", sys.stdout)
    if expanded.earlier:
        print_notice("this sweep keeps the earlier defaults of its runs; a new run_dir has today's")
    if expanded.halving and expanded.kind.loss_columns(expanded.runs):
        print_notice(LOSSES_DIFFER)
    _print_warnings(expanded)
    published = _check_published(source, expanded)
    if cluster == "slurm":
        _check_torch(expanded.runs, dry_run=dry_run)
    launches = _describe_launches(expanded.runs, cluster)
    continues_search = search is not None and folder.search_file.exists()  # its sample of runs may never be trained
    check_custom_code(expanded.runs, only_new=not outdated, may_refuse=not continues_search)
    names = {name for run in expanded.runs for name in run.code_names()}.union(
        names_in_values(source.sections.get("sweep"))
    )
    code = CodeReview(folder, expanded.kind, names, source.file.code, copy=copy_code, retrain=outdated)
    if dry_run:
        expanded = _draw_first_settings(search) if search else expanded
        study, expanded = _add_winners(source, expanded, cells, code)
        _, missing, states = _plan_submission(folder, expanded, search, code)
        # Also for --json: it finds what the cluster refuses.
        preview = [*preview_lines(folder, expanded, missing, cluster), *(launches if missing else ())]
        summary = submission_summary(expanded, missing, states, cluster, search, cells)
        print_summary(summary | {"copied_files": sorted(code.current.contents)}, as_json=as_json)
        for text in () if as_json else (*preview, *list_copy(code.current)):
            print_line(text, sys.stdout)
        return 0
    with folder.locked():
        expanded = _draw_first_settings(search) if search else expanded
        study, expanded = _add_winners(source, expanded, cells, code)
        folder.add_runs(expanded.runs)
        _save_study(study)
        save_published(folder.path, published)
        save_defaults_version(folder.path, expanded.defaults_version)
        halving, missing, states = _plan_submission(folder, expanded, search, code)
        code.apply()
        _save_search(folder, search)
        _save_halving_state(folder, halving, promote=expanded.halving is not None)
        with ThreadPoolExecutor(_NUM_THREADS) as pool:
            for _ in pool.map(partial(_prepare_run_folder, folder), expanded.runs, states):
                pass
        earlier_submissions = len(folder.submissions())
        # With --cluster debug the runs print, too; --json promises one object.
        with contextlib.redirect_stdout(sys.stderr) if as_json else contextlib.nullcontext():
            jobs = submit_runs(folder, [(run.id, run.resources) for run in missing], cluster)
    summary = submission_summary(expanded, missing, states, cluster, search, cells)
    print_summary(summary | {"jobs": jobs}, as_json=as_json)
    exit_code = _print_ending(folder, cluster, earlier_submissions, as_json=as_json) if jobs else 0
    failed_before = cluster == "debug" and any(state.kind == "failed" and not state.cancelled for state in states)
    return 1 if failed_before else exit_code


def _check_published(source: SweepSource, expanded: ExpandedSweep) -> list[PublishedRow]:
    """Return the published values that the file names, and print what was assumed. Raises ConfigError."""
    if source.file.sweep.published is None:
        return []
    rows, warnings = read_published(Path(source.file.sweep.published), expanded.runs)
    for warning in warnings:
        print_notice(warning)
    return rows


def _add_winners(
    source: SweepSource, expanded: ExpandedSweep, cells: list[Cell], code: CodeReview
) -> tuple[Study | None, ExpandedSweep]:
    """Return the folder's study after this submission, and the runs with those of known winners. Nothing is written."""
    folder = SweepFolder(expanded.folder)
    if not cells and not folder.tuning_file.exists():
        return None, expanded
    states = query_run_states(folder)
    restarting = {state.id for state in states if _is_idle(state)} | code.find_restarted(states)
    study, finals = plan_study(source, expanded, cells, restarting)
    for sentence in describe_dropped_runs(study, expanded.runs):
        print_notice(sentence)
    return study, replace(expanded, runs=(*expanded.runs, *finals))


def _save_study(study: Study | None) -> None:
    if study:
        replace_earlier_winners(study)
        study.save()


def _print_ending(folder: SweepFolder, cluster: ClusterName, earlier_submissions: int, *, as_json: bool) -> int:
    """Print how to follow the submitted runs, or with `debug` how they have ended. Return the exit code."""
    ending, exit_code = f"structlearn status {folder.path}   shows their progress", 0
    if cluster == "debug":
        ending, exit_code = read_debug_outcome(folder.path, earlier_submissions)
    if not as_json:
        print_line(ending, sys.stdout)
    return exit_code


def prepare_for_cluster(expanded: ExpandedSweep, cluster: ClusterName) -> ExpandedSweep:
    """Check that SLURM can start and log the runs, and name the clusters that the environment selects."""
    if cluster != "slurm":
        return expanded
    if any(run.survives_lost_ranks for run in expanded.runs):
        # Rejected: mpiexec inside the job. SLURM's stop signals kill its daemons, and so the ranks while they save.
        raise ConfigError(
            "compute.fault_tolerance: got shrink, but srun ends all ranks when one is lost; set it to none: a sweep "
            "on SLURM resumes from the last checkpoint by itself"
        )
    check_log_folder(expanded.folder)
    for run in expanded.runs:
        check_request(run.resources)
    for warning in dict.fromkeys(warning for run in expanded.runs for warning in _slurm_warnings(run)):
        print_notice(warning)
    return replace(expanded, runs=tuple(run.with_resources(pin_clusters(run.resources)) for run in expanded.runs))


def _slurm_warnings(run: Run) -> Iterator[str]:
    """Yield the reasons why a run's job would not get or not use what the file means."""
    has_gpus = count_job_gpus(run.resources) > 0
    if run.resources.gpu_type and not has_gpus:
        yield f"resources.gpu_type: got {run.resources.gpu_type}, but jobs ask for no GPU; set resources.gpus_per_rank"
    if has_gpus and not run.launcher and run.config.compute.device == "cpu":
        yield "compute.device: got cpu, so the GPUs that the jobs ask for stay idle"
    if run.resources.mpi == "none" and run.resources.ranks > 1 and not run.launcher:
        exchange = run.config.exchange
        if exchange.is_asynchronous:  # no error: a library that links SLURM's own PMI needs no plugin
            yield f"resources.mpi: got none, but exchange.name: {exchange.name} needs MPI; give its library's plugin"


def _check_torch(runs: Sequence[Run], *, dry_run: bool) -> None:
    """Raise ConfigError if SLURM's jobs would train in this environment, and it has no torch. A dry run only warns."""
    if all(run.launcher or run.resources.has_own_environment for run in runs) or find_spec("torch"):
        return
    problem = (
        f"resources.python: the ranks would use {sys.executable}, which has no torch; give the Python of a container "
        f"or a module, or pip install 'structlearn[train]'"
    )
    if not dry_run:
        raise ConfigError(problem)
    print_notice(problem)


def _print_warnings(expanded: ExpandedSweep) -> None:
    missing = missing_library_warnings(
        name for run in expanded.runs if not run.resources.python for name in run.logger_names
    )
    for text in (*expanded.kind.warnings(expanded.runs), *missing.values()):
        print_notice(text)


def _save_halving_state(folder: SweepFolder, halving: HalvingState | None, *, promote: bool) -> None:
    """Save the halving state, or remove it if there is none. `promote` re-enables promotions after a cancellation."""
    if halving:
        halving.save()
    else:
        folder.halving_file.unlink(missing_ok=True)
    if promote and halving and (aside := sum(trial.aside for trial in halving.trials.values())):
        print_notice(f"not in this file, and so no longer competing: {format_count(aside, 'earlier run')}")
    if promote or not halving:
        folder.halted_file.unlink(missing_ok=True)


def _describe_launches(runs: Sequence[Run], cluster: ClusterName) -> list[str]:
    """Return each way in which the runs start. Raises ConfigError if a launcher is missing."""
    needs = {(run.launcher, run.resources.ranks, run.resources.nodes): run for run in runs}.values()
    texts = (launcher_named(run.launcher).describe(run.resources, slurm=cluster == "slurm") for run in needs)
    return list(dict.fromkeys(filter(None, texts)))


def _prepare_run_folder(folder: SweepFolder, run: Run, state: RunStatus) -> None:
    """Create the folder of a run without a job. A failed run gets the file's values too, but waits for its retry."""
    if _is_idle(state):
        run.freeze()
        if state.error == RECORD_LOST:
            set_damaged_record_aside(folder.run_dir(run.id))
        allow_restart(folder.run_dir(run.id))
    elif state.kind == "failed":
        with contextlib.suppress(RunError):  # its damaged folder must not hold up the other runs
            run.freeze()


def submit_runs(folder: SweepFolder, runs: Sequence[tuple[str, Resources]], cluster: ClusterName) -> list[str]:
    """Submit runs, one array per set of resources; return the job names. The caller must hold the sweep's lock."""
    submitted, left = [], dict(runs)
    for resources, group in group_by_resources(runs):
        size = runs_per_job(resources, cluster)
        packs = [group[start : start + size] for start in range(0, len(group), size)]
        run_dirs = [[folder.run_dir(run).absolute() for run in pack] for pack in packs]
        waiting, name = iter(packs), folder.path.absolute().name or "structlearn"
        try:
            for names in BACKENDS[cluster].submit(run_dirs, resources, folder.logs.absolute(), name):
                jobs = dict(zip(names, itertools.islice(waiting, len(names)), strict=True))
                folder.append_submission(Submission(time.time(), cluster, jobs, collect_provenance()))
                submitted += names
                for run in itertools.chain(*jobs.values()):
                    del left[run]
        except QueueFullError as error:
            raise RunError(
                f"{error}: accepted {format_count(len(submitted), 'job')}; {_queue_full_advice(folder, left)}"
            ) from None
        except RunError as error:
            accepted = format_count(len(submitted), "job")
            before = f"; {accepted} already accepted: submit again for the rest" if submitted else ""
            raise RunError(f"{error}{before}") from None
    return submitted


def _queue_full_advice(folder: SweepFolder, left: Collection[str]) -> str:
    """Return advice about the runs that did not fit into SLURM's queue."""
    name, states, planned = shlex.quote(str(folder.path)), query_run_states(folder), folder.runs()
    failed = any(state.kind == "failed" for state in states if state.id in left)
    again = f"structlearn retry {name} --cluster slurm{' --failed' if failed else ''}"
    later = f"{format_count(len(left), 'run')} left. When jobs have ended, {again} submits more"
    jobs = {state.id: state.job for state in states if state.kind in {"pending", "running"}}
    groups = group_by_resources([(run, planned[run].resources) for run in {*jobs, *left}])
    sizes = [-(-len(group) // resources.side_by_side) for resources, group in groups]
    room = len(set(jobs.values()))
    if failed or room < len(sizes):
        return f"{later}. With a larger resources.pack they need fewer jobs"
    pack = next(pack for pack in itertools.count(1) if sum(-(-size // pack) for size in sizes) <= room)
    return f"{later}. To queue all at once: structlearn cancel {name}, then submit with --resources.pack {pack}"


def _is_idle(state: RunStatus) -> bool:
    """Return whether a run has no job, and is neither done nor failed."""
    return state.kind in {*SUBMITTABLE_STATES, "paused"} or (state.kind == "pending" and not state.job)


def _unlisted_state(folder: SweepFolder, run: Run) -> RunStatus:
    """Return the state of a run that is not in the sweep's list. It is new, unless a purge has taken that list."""
    planned, status = PlannedRun(run.id, run.label, run.resources), read_status(folder.run_dir(run.id))
    return derive_run_state(planned, "", status, [], None, known=True, now=time.time())


def _plan_submission(
    folder: SweepFolder, expanded: ExpandedSweep, search: SearchState | None, code: CodeReview
) -> tuple[HalvingState | None, list[PlannedRun], list[RunStatus]]:
    """Return (the halving state after the submission, the runs to submit, the states of the sweep file's runs)."""
    runs, states = expanded.runs, {state.id: state for state in query_run_states(folder)}
    file_states = code.review(runs, [states.get(run.id) or _unlisted_state(folder, run) for run in runs])
    for run_id in code.restarted:
        states.pop(run_id, None)
        if search:
            search.results.pop(run_id, None)
    if lost := sum(state.error == RECORD_LOST for state in file_states):
        print_notice(
            f"the record of {format_count(lost, 'finished run')} is missing or damaged. Submitting restores it from "
            f"the last checkpoint, or else trains the run again"
        )
    idle = [state.id for state in file_states if _is_idle(state)]
    losses = expanded.kind.loss_columns(runs) if expanded.halving else None
    growing = bool(search and search.remaining)
    halving, missing = plan_halving(
        folder, expanded.halving, runs, list(states.values()), idle, losses, growing=growing, restarted=code.restarted
    )
    known = (folder.runs() if halving else {}) | {run.id: PlannedRun(run.id, run.label, run.resources) for run in runs}
    return halving, [known[run] for run in missing], file_states


def _expand(source: SweepSource, cluster: ClusterName) -> tuple[SearchState | None, ExpandedSweep]:
    """Return a sweep file's search and a sample of its runs; without a search, all runs. Raises ConfigError."""
    if source.file.sweep.sampler == "random":
        return None, expand_sweep(source)
    resources = pin_clusters(source.file.resources) if cluster == "slurm" else source.file.resources
    search, sample, warnings = new_search(source, resources)
    search.workers = _count_workers(search, cluster)
    for warning in warnings:
        print_notice(warning)
    return search, sample


def _draw_first_settings(search: SearchState) -> ExpandedSweep:
    """Return the runs that a search has after this submission. Nothing is written. Raises ConfigError."""
    expanded, dropped = plan_search(search)
    if dropped:
        print_notice(f"the search ignores what does not fit this file: {format_count(dropped, 'earlier setting')}")
    return expanded


def _save_search(folder: SweepFolder, search: SearchState | None) -> None:
    """Save a submission's search; if it has none, end that of the folder. The caller must hold the sweep's lock."""
    if search:
        search.save()
    elif folder.search_file.exists():
        end_search(folder)
        print_notice("this file has no sweep.sampler: tpe, so the folder's search draws no more settings")


def continue_search(
    search: SearchState,
    halving: HalvingState | None,
    states: Sequence[RunStatus],
    runs: list[str],
    cluster: ClusterName,
) -> list[str]:
    """Draw settings until all workers have a run; return the retried `runs` and the others that need a job.

    Raises:
        ConfigError: Optuna is missing, or no setting can be drawn and there is nothing else to do.
    """
    check_optuna_installed()
    if halving:
        halving.refresh_changed(states)
    search.workers = _count_workers(search, cluster)
    advance_search(search, halving)
    runs = list(dict.fromkeys([*runs, *runs_needing_workers(search, halving)]))
    if search.error and not runs:
        raise ConfigError(search.error)
    return runs


def _count_workers(search: SearchState, cluster: ClusterName) -> int:
    """Return the size of the pool of jobs: as many as the search wants, and the cluster has room for."""
    resources = Resources(**search.file["resources"])
    if cluster == "slurm":
        room = resources.parallel * resources.side_by_side
    else:
        room = min(resources.parallel, jobs_that_fit(resources) if cluster == "local" else 1)
    return max(1, min(search.concurrent_runs, room))
