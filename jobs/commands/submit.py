"""``structlearn submit``: check a sweep file, revise the sweep's plan for it, and submit the missing runs."""

import contextlib
import sys
from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import replace
from functools import partial
from importlib.util import find_spec
from pathlib import Path
from typing import cast

from structlearn.hpc.code_copy.names import names_in_values
from structlearn.hpc.config.sections.loggers import missing_library_warnings
from structlearn.hpc.run_folder import read_status
from structlearn.hpc.runtime.console import print_line, print_notice
from structlearn.hpc.runtime.errors import ConfigError, RunError
from structlearn.jobs.clusters.backends import BACKENDS, ClusterName, query_schedulers, runs_at_a_time
from structlearn.jobs.clusters.gpu_request import count_job_gpus
from structlearn.jobs.clusters.launchers import launcher_named
from structlearn.jobs.clusters.slurm import check_request
from structlearn.jobs.clusters.slurm_cli import check_log_folder, pin_clusters
from structlearn.jobs.commands.custom_defaults import find_custom_defaults
from structlearn.jobs.commands.debug_outcome import read_debug_outcome
from structlearn.jobs.commands.submit_code_check import check_custom_code
from structlearn.jobs.commands.submit_jobs import submit_runs, warn_of_several_arrays
from structlearn.jobs.commands.submit_proxy_check import review_proxy
from structlearn.jobs.commands.submit_savings import describe_shared_beginnings
from structlearn.jobs.commands.submit_summary import preview_lines, print_summary, site_presets, submission_summary
from structlearn.jobs.sweep.file.expansion import ExpandedSweep, SweepSource, load_sweep_source
from structlearn.jobs.sweep.file.run_kind import Run
from structlearn.jobs.sweep.file.run_labels import label_on_proxy
from structlearn.jobs.sweep.planning.edits import Edits
from structlearn.jobs.sweep.planning.moves import follow_move
from structlearn.jobs.sweep.planning.outdated_runs import CodeReview
from structlearn.jobs.sweep.planning.proposal import Proposal
from structlearn.jobs.sweep.planning.revision import Revision
from structlearn.jobs.sweep.published_values.published import PublishedRow, read_published, save_published
from structlearn.jobs.sweep.search.proposed import Site, Submitted
from structlearn.jobs.sweep.state.run_states import SchedulerState, newest_jobs
from structlearn.jobs.sweep.state.submitted_code import list_copy
from structlearn.jobs.sweep.state.sweep_folder import SweepFolder


def submit_sweep(
    path: Path,
    overrides: Sequence[str],
    cluster: ClusterName,
    *,
    dry_run: bool,
    as_json: bool,
    outdated: bool = False,
    harmless: bool = False,
    copy_code: bool = True,
    only: Sequence[str] = (),
) -> int:
    """Submit the runs that are new, stopped or lost, or `outdated`. Failed runs wait for ``retry --failed``.

    Raises:
        ConfigError: the sweep file is invalid, or new runs would join outdated ones, and the edit is not `harmless`.
        RunError: the cluster rejects the jobs. Jobs that it accepted earlier are recorded.
    """
    source = load_sweep_source(path, overrides, defer_inputs=bool(only))
    site = Site(
        room=partial(runs_at_a_time, cluster=cluster),
        place=pin_clusters if cluster == "slurm" else lambda resources: resources,
        prepare=partial(prepare_for_cluster, cluster=cluster),
        find_defaults=find_custom_defaults,
    )
    proposal = Proposal(source, path, only, site)
    file = proposal.file
    folder, expanded = file.folder, replace(file.whole, runs=tuple(proposal.samples))
    if not as_json:  # first: a preset may be the reason for an error that follows
        for preset in site_presets(expanded):
            print_line(f"site preset: {preset}", sys.stdout)
    if expanded.earlier:
        print_notice("this sweep keeps the earlier defaults of its runs; a new run_dir has today's")
    warnings = _print_warnings(file, expanded)
    published = _check_published(source, [*file.whole.runs, *file.finals])
    if cluster == "slurm":
        _check_torch(expanded.runs, dry_run=dry_run)
    launches = _describe_launches(expanded.runs, cluster)
    check_custom_code(expanded.runs, only_new=not outdated, may_refuse=not file.may_skip_sample)
    names = {name for run in (*file.whole.runs, *expanded.runs) for name in run.code_names()}
    names.update(names_in_values(source.sections.get("sweep")))
    edits = Edits(folder, expanded.runs, declare=harmless)
    code = CodeReview(folder, expanded.kind, names, source.file.code, edits, copy=copy_code, retrain=outdated)
    if dry_run:
        revision = Revision(proposal, code, *query_schedulers(folder))
        _print_preview(file, revision, code, cluster, launches, as_json=as_json)
        return 0
    with folder.locked():
        follow_move(folder)
        scheduled, unreachable = query_schedulers(folder)
        revision = Revision(proposal, code, scheduled, unreachable)
        revision.save()
        save_published(folder.path, published)
        _cancel_unused_jobs(folder, scheduled, revision.stopped)
        missing = [(run.id, run.resources) for run in revision.missing]
        warn_of_several_arrays(folder, revision.remaining_states, missing, cluster)
        earlier_submissions = len(folder.submissions())
        # With --cluster debug the runs print, too; --json promises one object.
        with contextlib.redirect_stdout(sys.stderr) if as_json else contextlib.nullcontext():
            if shows_plan_first := cluster == "debug" and bool(missing):
                print_summary(submission_summary(revision, cluster), as_json=False, trains_here=True)
            jobs = submit_runs(folder, missing, cluster, warnings)
    if as_json or not shows_plan_first:
        print_summary(submission_summary(revision, cluster) | {"jobs": jobs}, as_json=as_json)
    exit_code = _print_ending(folder, cluster, earlier_submissions, as_json=as_json) if jobs else 0
    failed_before = any(state.kind == "failed" and not state.cancelled for state in revision.states)
    return 1 if cluster == "debug" and failed_before else exit_code


def _print_preview(
    file: Submitted,
    revision: Revision,
    code: CodeReview,
    cluster: ClusterName,
    launches: Sequence[str],
    *,
    as_json: bool,
) -> None:
    """Print what a submission would do."""
    folder, missing, tuning = file.folder, revision.missing, file.source.file.sweep.tuning
    if tuning and tuning.proxy:
        trials = [run for run in revision.expanded.runs if run.variant and run.variant.stage == "tuning"]
        labels = {run.id: label_on_proxy(run, tuning.proxy) for run in reversed(trials)}
        missing = [replace(run, label=labels.get(run.id, run.label)) for run in missing]
    warn_of_several_arrays(folder, revision.remaining_states, [(run.id, run.resources) for run in missing], cluster)
    # Also for --json: it finds what the cluster refuses.
    preview = [*preview_lines(folder, revision.expanded, missing, cluster), *(launches if missing else ())]
    summary = submission_summary(revision, cluster) | {"copied_files": sorted(code.current.contents)}
    print_summary(summary, as_json=as_json)
    if not as_json:
        for text in (*describe_shared_beginnings(file), *preview, *list_copy(code.current)):
            print_line(text, sys.stdout)


def _check_published(source: SweepSource, runs: Sequence[Run]) -> list[PublishedRow]:
    """Return the published values that the file names, and print what was assumed. Raises ConfigError."""
    if source.file.sweep.published is None:
        return []
    rows, warnings = read_published(Path(source.file.sweep.published), runs)
    for warning in warnings:
        print_notice(warning)
    return rows


def _cancel_unused_jobs(folder: SweepFolder, scheduled: Mapping[str, SchedulerState], stopped: Collection[str]) -> None:
    """Free the places of the pending jobs that have only obsolete runs left. If that fails, they end as they start."""
    if not stopped:
        return
    jobs, obsolete = newest_jobs(folder.submissions()), set(stopped)
    unused = {jobs[run] for run in obsolete if run in jobs and scheduled.get(jobs[run][1]) == "pending"}
    for run, job in jobs.items():
        if job in unused and run not in obsolete and read_status(folder.run_dir(run)).get("state") != "done":
            unused.remove(job)
    for cluster in {cluster for cluster, _ in unused}:
        with contextlib.suppress(RunError):
            BACKENDS[cast("ClusterName", cluster)].cancel(sorted(job for where, job in unused if where == cluster))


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


def _print_warnings(file: Submitted, expanded: ExpandedSweep) -> list[str]:
    """Print and return the warnings about the runs. Raises ConfigError if the proxy cannot serve."""
    missing = missing_library_warnings(
        name for run in expanded.runs if not run.resources.python for name in run.logger_names
    )
    warnings = [*review_proxy(file, expanded.kind.warnings(expanded.runs)), *missing.values()]
    for text in warnings:
        print_notice(text)
    return warnings


def _describe_launches(runs: Sequence[Run], cluster: ClusterName) -> list[str]:
    """Return each way in which the runs start. Raises ConfigError if a launcher is missing."""
    needs = {(run.launcher, run.resources.ranks, run.resources.nodes): run for run in runs}.values()
    texts = (launcher_named(run.launcher).describe(run.resources, slurm=cluster == "slurm") for run in needs)
    return list(dict.fromkeys(filter(None, texts)))
