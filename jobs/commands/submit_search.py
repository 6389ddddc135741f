"""The part of ``structlearn submit`` and ``retry`` that concerns a search with TPE."""

from collections.abc import Sequence

from structlearn.hpc.runtime.console import print_notice
from structlearn.hpc.runtime.errors import ConfigError
from structlearn.jobs.clusters.backends import ClusterName
from structlearn.jobs.clusters.local import jobs_that_fit
from structlearn.jobs.clusters.slurm_cli import pin_clusters
from structlearn.jobs.sweep.expansion import ExpandedSweep, SweepSource
from structlearn.jobs.sweep.halving_state import HalvingState
from structlearn.jobs.sweep.resources import Resources
from structlearn.jobs.sweep.run_states import RunStatus
from structlearn.jobs.sweep.search.drawing import advance_search, runs_needing_workers
from structlearn.jobs.sweep.search.planning import new_search, plan_search
from structlearn.jobs.sweep.search.state import SearchState, end_search
from structlearn.jobs.sweep.search.tpe import check_optuna_installed
from structlearn.jobs.sweep.sweep_folder import SweepFolder


def check_search(source: SweepSource, cluster: ClusterName) -> tuple[SearchState, ExpandedSweep] | None:
    """Return a sweep file's search and a sample of its runs; None if it has no search. Raises ConfigError."""
    if source.file.sweep.sampler == "random":
        return None
    resources = pin_clusters(source.file.resources) if cluster == "slurm" else source.file.resources
    search, sample, warnings = new_search(source, resources)
    search.workers = _count_workers(search, cluster)
    for warning in warnings:
        print_notice(warning)
    return search, sample


def draw_first_settings(search: SearchState) -> ExpandedSweep:
    """Return the runs that a search has after this submission. Nothing is written. Raises ConfigError."""
    expanded, dropped = plan_search(search)
    if dropped:
        print_notice(
            f"{dropped:,} earlier setting(s) do not fit this file: the search neither counts nor learns from them"
        )
    return expanded


def save_search(folder: SweepFolder, search: SearchState | None) -> None:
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
    room = {"debug": 1, "local": jobs_that_fit(resources)} if cluster != "slurm" else {}
    return max(1, min(search.concurrent_runs, resources.parallel, room.get(cluster, resources.parallel)))
