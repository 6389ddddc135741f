"""Give runs to a cluster, and log their jobs. ``submit``, ``retry`` and the jobs themselves share this."""

import contextlib
import itertools
import shlex
import time
from collections import Counter
from collections.abc import Collection, Iterator, Sequence
from pathlib import Path

from structlearn.hpc.runtime.console import format_count, print_notice
from structlearn.hpc.runtime.errors import RunError
from structlearn.jobs.clusters.backends import BACKENDS, ClusterName, DebugBackend, query_run_states, runs_per_job
from structlearn.jobs.clusters.slurm import array_sizes
from structlearn.jobs.clusters.slurm_cli import QueueFullError
from structlearn.jobs.sweep.file.resources import Resources, group_by_resources
from structlearn.jobs.sweep.planning.shared_beginnings import SharedBeginnings
from structlearn.jobs.sweep.state.backlog import Backlog
from structlearn.jobs.sweep.state.disk_room import reserve_room
from structlearn.jobs.sweep.state.provenance import collect_provenance
from structlearn.jobs.sweep.state.run_states import RunStatus
from structlearn.jobs.sweep.state.sweep_folder import Submission, SweepFolder


def send_jobs(
    folder: SweepFolder, runs: Sequence[tuple[str, Resources]], cluster: ClusterName, said: Sequence[str] = ()
) -> Iterator[dict[str, list[str]]]:
    """Submit runs, one array per set of resources. The caller must hold the sweep's lock.

    `said` are the warnings that the caller has printed. Runs that train in this process do not repeat them.

    Yields:
        The runs of each job of an array, by the job's name, once that array is in the submission log.

    Raises:
        RunError: the cluster rejects an array.
    """
    planned = folder.runs() if runs else {}
    backend = DebugBackend(said) if cluster == "debug" else BACKENDS[cluster]
    for resources, group in group_by_resources(runs):
        file = planned[group[0]].file if group[0] in planned else ""
        size = runs_per_job(resources, cluster)
        packs = [group[start : start + size] for start in range(0, len(group), size)]
        run_dirs = [[folder.run_dir(run).absolute() for run in pack] for pack in packs]
        waiting, name = iter(packs), folder.path.absolute().name or "structlearn"
        for names in backend.submit(run_dirs, resources, folder.logs.absolute(), name):
            jobs = dict(zip(names, itertools.islice(waiting, len(names)), strict=True))
            folder.append_submission(Submission(time.time(), cluster, jobs, collect_provenance(), file=file))
            yield jobs


def submit_runs(
    folder: SweepFolder, runs: Sequence[tuple[str, Resources]], cluster: ClusterName, said: Sequence[str] = ()
) -> list[str]:
    """Submit runs for the user; return the job names. The caller must hold the sweep's lock.

    A run that waits for a shorter one gets no job yet. For `said`, see :func:`send_jobs`.

    Raises:
        RunError: the disk is full, or the cluster rejects some. If its queue is full, they wait in the backlog.
    """
    if runs:
        reserve_room(folder)
        waiting = _hold_longer_runs(folder, [run for run, _ in runs])
        if waiting and cluster != "debug":  # there, each run waits for the others anyway
            print_notice(
                f"waiting for a shorter run with the same beginning: {format_count(len(waiting), 'run')}; with "
                f"sweep.share_beginnings: false, none would wait"
            )
        runs = [(run, resources) for run, resources in runs if run not in waiting]
    submitted: list[str] = []
    left = dict(runs)
    try:
        for jobs in send_jobs(folder, runs, cluster, said):
            submitted += jobs
            for run in itertools.chain(*jobs.values()):
                del left[run]
    except QueueFullError as error:
        backlog = Backlog.read(folder)
        backlog.add(left)
        backlog.note_request()
        backlog.save()
        accepted = format_count(len(submitted), "job")
        raise RunError(f"{error}: accepted {accepted}; {_queue_full_advice(folder, left)}") from None
    except RunError as error:
        accepted = format_count(len(submitted), "job")
        before = f"; {accepted} already accepted: submit again for the rest" if submitted else ""
        raise RunError(f"{error}{before}") from None
    return submitted


def _hold_longer_runs(folder: SweepFolder, runs: Sequence[str]) -> Collection[str]:
    """Put those runs into the backlog that share their beginning with a shorter one that will train; return them."""
    beginnings = SharedBeginnings(folder, folder.runs())
    candidates = beginnings.find_waiting(runs, lambda _: True)
    if not candidates:
        return ()
    # They are saved before the states are read. A job that ends a shorter run afterwards then finds the backlog.
    backlog = Backlog.read(folder)
    backlog.add(candidates)
    backlog.after |= candidates
    backlog.save()
    coming = {*runs, *backlog.pending}
    if not coming.issuperset(candidates.values()):
        coming.update(state.id for state in query_run_states(folder) if state.is_active and state.job)
    waiting = beginnings.find_waiting(candidates, coming.__contains__)
    backlog.after |= waiting
    backlog.discard(candidates.keys() - waiting.keys())
    backlog.save()
    return waiting


def _queue_full_advice(folder: SweepFolder, left: Collection[str]) -> str:
    """Return advice about the runs that did not fit into SLURM's queue."""
    name, states, planned = shlex.quote(str(folder.path)), query_run_states(folder), folder.runs()
    jobs = {state.id: state.job for state in states if state.is_active and state.job}
    failed = any(state.kind == "failed" for state in states if state.id in left)
    again = f"structlearn retry {name} --cluster slurm{' --failed' if failed else ''}"
    # A job takes only runs with its own resources.
    offered = [planned[run].resources for run in jobs]
    others = sum(planned[run].resources not in offered for run in left)
    taken = ", which the sweep's jobs take as they become free" if jobs else ""
    if jobs and others:
        taken = f". The queued jobs lack the resources for {others:,} of them, and submit those only if there is room"
    later = f"{format_count(len(left), 'run')} left{taken}. When jobs have ended, {again} submits more"
    groups = group_by_resources([(run, planned[run].resources) for run in {*jobs, *left}])
    sizes = [-(-len(group) // resources.side_by_side) for resources, group in groups]
    room = len(set(jobs.values()))
    if failed or room < len(sizes):
        return f"{later}. With a larger resources.pack they need fewer jobs"
    pack = next(pack for pack in itertools.count(1) if sum(-(-size // pack) for size in sizes) <= room)
    return f"{later}. To queue all at once: structlearn cancel {name}, then submit with --resources.pack {pack}"


def warn_of_several_arrays(
    folder: SweepFolder, states: Sequence[RunStatus], runs: Sequence[tuple[str, Resources]], cluster: ClusterName
) -> None:
    """Say how many jobs can run at once, if the sweep's present arrays and those of `runs` exceed `parallel`."""
    if cluster == "debug" or not runs:
        return
    active = {state.job: state.id for state in states if state.is_active and state.job}
    planned = folder.runs() if active else {}
    present = {job: planned[run].resources.parallel for job, run in active.items() if run in planned}
    sizes = Counter((_array_of(job), parallel) for job, parallel in present.items())
    arrays = [(size, parallel) for (_, parallel), size in sizes.items()]
    for resources, group in group_by_resources(runs):
        count = -(-len(group) // runs_per_job(resources, cluster))
        # Only a group that SLURM may split can exceed its limit by itself, so others need no query.
        new_sizes = array_sizes(resources, count) if cluster == "slurm" and count > resources.parallel else [count]
        arrays += [(size, resources.parallel) for size in new_sizes]
    at_once, limit = sum(map(min, arrays)), max(parallel for _, parallel in arrays)
    if at_once > limit:
        print_notice(
            f"resources.parallel: {limit} holds for each job array, and this sweep has {len(arrays):,}, so up to "
            f"{at_once:,} of its jobs can run at once; lower it if that is too many"
        )


def _array_of(job: str) -> str:
    """Return what the names of the jobs of one array share."""
    number, _, cluster = job.partition("@")
    return f"{number.rpartition('_')[0] or number}@{cluster}"


def in_submission_directory(last: Sequence[Submission]) -> contextlib.AbstractContextManager[None]:
    """Change to the directory that the sweep was submitted from, which its relative paths refer to."""
    folder = Path(str(last[0].origin.get("folder", ""))) if last else Path()
    return contextlib.chdir(folder) if folder.is_absolute() and folder.is_dir() else contextlib.nullcontext()
