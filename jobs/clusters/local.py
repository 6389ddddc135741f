"""The ``--cluster local`` backend: detached jobs on this machine, as many at a time as its CPU cores and GPUs allow.

Lock files show which jobs are pending and running (``local_queue.py``). Several machines may share a sweep's folder, so
job names include the host name. For jobs on another machine, only the last heartbeat of their runner is known.
"""

import json
import os
import secrets
import shutil
import socket
import subprocess
import sys
import time
from collections.abc import Iterable, Sequence
from dataclasses import fields
from pathlib import Path
from typing import Final

from structlearn.hpc.runtime.console import format_count, print_line
from structlearn.hpc.runtime.errors import ConfigError, RunError
from structlearn.jobs.clusters.local_queue import LocalQueue, remove_stale_queues
from structlearn.jobs.clusters.local_runner import LocalSubmission, heartbeat_path
from structlearn.jobs.clusters.local_slots import SlotCount, SlotPool, machine_capacity
from structlearn.jobs.sweep.file.resources import Resources
from structlearn.jobs.sweep.state.run_states import HEARTBEAT_TIMEOUT_S, SchedulerState

_LOCAL_RESOURCES: Final = frozenset({"ranks", "cpus_per_rank", "gpus_per_rank", "parallel", "pack", "signal_s"})
"""The keys of `resources` that apply to local jobs; the others are for SLURM only."""
_START_TIMEOUT_S: Final = 120.0


def submit_jobs(jobs: Sequence[Sequence[Path]], resources: Resources, logs: Path) -> list[str]:
    """Start a background runner for the jobs, and return the job names in order once it is up.

    Args:
        jobs: for each job, the folders of its runs.
        resources: the resources of each run.
        logs: the folder for the submission file and the jobs' output.

    Raises:
        ConfigError: a run needs more than this machine has.
        RunError: the runner does not start.
    """
    check_resources(resources, machine_capacity())
    for line in resource_warnings(resources, machine_capacity()):
        print_line(line, sys.stderr)
    submission = LocalSubmission(
        f"{_hostname()}-{secrets.token_hex(4)}", time.time(), [list(map(str, run_dirs)) for run_dirs in jobs], resources
    )
    path, slots = logs / f"{submission.name}.json", SlotPool()
    submission.write(path)
    with slots.locked():
        remove_stale_queues(slots)
        queue, descriptor = LocalQueue.create(slots.path / submission.name, len(jobs))
    try:
        _start_runner(path, descriptor)
    except RunError:
        shutil.rmtree(queue.path, ignore_errors=True)
        raise
    finally:
        os.close(descriptor)
    return [submission.job_name(index) for index in range(len(jobs))]


def _start_runner(path: Path, descriptor: int) -> None:
    """Start the runner of a submission in its own session, so that it outlives the terminal."""
    log = path.with_suffix(".log")
    program = [sys.executable, "-m", "structlearn.jobs.clusters.local_runner", "queue", str(path), str(descriptor)]
    with log.open("ab") as file:
        try:
            done = subprocess.run(
                program, stdin=subprocess.DEVNULL, stdout=file, stderr=file, pass_fds=(descriptor,),
                start_new_session=True, timeout=_START_TIMEOUT_S, check=False,
            )  # fmt: skip
        except subprocess.TimeoutExpired:
            raise RunError(
                f"{log}: the local job runner did not start within {_START_TIMEOUT_S:g} s; try again"
            ) from None
    if done.returncode:
        raise RunError(f"{log}: the local job runner exited with code {done.returncode}; this file has the reason")


def check_resources(resources: Resources, capacity: SlotCount) -> None:
    """Reject jobs that could never start.

    More ranks than CPU cores are allowed: such a run takes all cores and its ranks share them, as with
    ``structlearn train --ranks``.

    Raises:
        ConfigError: a rank needs more CPU cores, or a run more GPUs, than this machine has.
    """
    if resources.cpus_per_rank > capacity.cpus:
        raise ConfigError(
            f"resources.cpus_per_rank: got {resources.cpus_per_rank}, but this machine has "
            f"{format_count(capacity.cpus, 'CPU core')}; give --resources.cpus_per_rank {capacity.cpus} or fewer"
        )
    if resources.ranks * resources.gpus_per_rank > capacity.gpus:
        fewer = capacity.gpus // resources.ranks
        raise ConfigError(
            f"resources.gpus_per_rank: {format_count(resources.ranks, 'rank')} with {resources.gpus_per_rank} each "
            f"would need {format_count(resources.ranks * resources.gpus_per_rank, 'GPU')}, but {capacity.gpus} can be "
            f"used on this machine; give --resources.gpus_per_rank {fewer}, or fewer ranks"
        )


def resource_warnings(resources: Resources, capacity: SlotCount) -> list[str]:
    """Return warnings about resources that behave differently here than under SLURM."""
    standard, found = Resources(), []
    other = [field.name for field in fields(Resources) if field.name not in _LOCAL_RESOURCES]
    if given := [name for name in other if getattr(resources, name) != getattr(standard, name)]:
        found.append(
            f"resources: {', '.join(given)}: SLURM only, ignored here: all ranks are on this machine, "
            f"and there is no time limit"
        )
    if (wanted := resources.ranks * resources.cpus_per_rank) > capacity.cpus:
        found.append(
            f"resources: a run asks for {format_count(wanted, 'CPU core')}, and this machine has {capacity.cpus}: runs "
            f"train one after the other, and their ranks share the cores"
        )
    if capacity.gpus and not resources.gpus_per_rank:
        found.append(
            f"resources.gpus_per_rank: 0, so these runs do not see the {format_count(capacity.gpus, 'GPU')} of this "
            f"machine; --resources.gpus_per_rank 1 gives one to each rank"
        )
    return found


def jobs_that_fit(resources: Resources) -> int:
    """Return the number of jobs with these resources that this machine has CPU cores and GPUs for."""
    capacity, need = machine_capacity(), LocalSubmission("", 0.0, [], resources).slots_per_job
    return min(have // each for have, each in ((capacity.cpus, need.cpus), (capacity.gpus, need.gpus)) if each)


def preview_jobs(resources: Resources, count: int) -> str:
    """Return how many jobs run at the same time.

    Raises:
        ConfigError: a run needs more than this machine has.
    """
    capacity = machine_capacity()
    check_resources(resources, capacity)
    need = LocalSubmission("", 0.0, [], resources).slots_per_job
    cards = f" and {format_count(need.gpus, 'GPU')}" if need.gpus else ""
    takes = f"each job takes {format_count(need.cpus, 'CPU core')}{cards} of this machine"
    concurrency = (
        f"at most {min(jobs_that_fit(resources), count, resources.parallel)} run at the same time, without a time limit"
    )
    return "\n".join([*resource_warnings(resources, capacity), f"{takes}; {concurrency}", ""])


def query_job_states(names: Iterable[str], logs: Path) -> dict[str, SchedulerState]:
    """Return the states of the jobs that are pending or running.

    Args:
        names: the job names.
        logs: the sweep's log folder, where the runners of other machines and users write their heartbeats.

    Raises:
        RunError: this machine's slot pool is locked, or its folder is unusable.
    """
    found: dict[str, SchedulerState] = {}
    for name, jobs in _group_by_submission(names).items():
        states = _states_from_locks(name) if name.rpartition("-")[0] == _hostname() else None
        states = _states_from_heartbeat(logs / f"{name}.json") if states is None else states
        found |= {f"{name}_{index}": states[index] for index in jobs if index in states}
    return found


def cancel_jobs(names: Iterable[str]) -> None:
    """Cancel jobs: pending ones never start, and running ones are signalled to stop.

    Jobs on another machine receive no signal; they see the cancellation mark in their run folders
    (:class:`~structlearn.jobs.ranks.job_controller.RunProcess`).

    Raises:
        RunError: this machine's slot pool is locked, or its folder is unusable.
    """
    for name, jobs in _group_by_submission(names).items():
        if name.rpartition("-")[0] == _hostname():
            slots = SlotPool()
            with slots.locked():
                for index in jobs:
                    LocalQueue(slots.path / name).cancel(index)


def _group_by_submission(names: Iterable[str]) -> dict[str, list[int]]:
    """Group job indices by the name of their submission."""
    found: dict[str, list[int]] = {}
    for name in names:
        submission, _, index = name.rpartition("_")
        found.setdefault(submission, []).append(int(index))
    return found


def _states_from_locks(name: str) -> dict[int, SchedulerState] | None:
    """Return the job states of a submission on this machine; None if it has finished or belongs to another user."""
    slots = SlotPool()
    with slots.locked():
        return LocalQueue(slots.path / name).job_states() if (slots.path / name).is_dir() else None


def _states_from_heartbeat(path: Path) -> dict[int, SchedulerState]:
    """Return the job states in the last heartbeat of a submission's runner; empty if the heartbeat is stale."""
    try:
        heartbeat = json.loads(heartbeat_path(path).read_text(encoding="utf-8"))
        fresh = time.time() - heartbeat["time"] < HEARTBEAT_TIMEOUT_S
        return {index: kind for kind in ("pending", "running") for index in heartbeat[kind]} if fresh else {}
    except OSError, ValueError, KeyError, TypeError:
        return {}


def _hostname() -> str:
    return socket.gethostname()
