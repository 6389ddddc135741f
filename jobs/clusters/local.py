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

from structlearn.hpc.errors import ConfigError, RunError
from structlearn.hpc.output import say
from structlearn.jobs.clusters.queues import Queue, tidy
from structlearn.jobs.clusters.runner import Order, beat, train_command
from structlearn.jobs.clusters.tokens import Need, Tokens, machine
from structlearn.jobs.sweep.resources import Resources
from structlearn.jobs.sweep.states import SILENT_S, Scheduled

_OURS: Final = frozenset({"ranks", "cpus_per_rank", "gpus_per_rank", "parallel", "pack"})
"""The keys of `resources` that apply to local jobs; the others are for SLURM only."""
_STARTING_S: Final = 120.0


def submit(jobs: Sequence[Sequence[Path]], resources: Resources, logs: Path) -> list[str]:
    """Start a background runner for the jobs, and return the job names in order once it is up.

    Args:
        jobs: for each job, the folders of its runs.
        resources: the resources of each run.
        logs: the folder for the submission file and the jobs' output.

    Raises:
        ConfigError: a run needs more than this machine has.
        RunError: the runner does not start.
    """
    check(resources, machine())
    for line in remarks(resources, machine()):
        say(line, sys.stderr)
    order = Order(
        f"{_host()}-{secrets.token_hex(4)}", time.time(), [list(map(str, run_dirs)) for run_dirs in jobs], resources
    )
    path, tokens = logs / f"{order.name}.json", Tokens()
    order.write(path)
    with tokens.locked():
        tidy(tokens)
        queue, descriptor = Queue.make(tokens.path / order.name, len(jobs))
    try:
        _detach(path, descriptor)
    except RunError:
        shutil.rmtree(queue.path, ignore_errors=True)
        raise
    finally:
        os.close(descriptor)
    return [order.job(index) for index in range(len(jobs))]


def _detach(path: Path, descriptor: int) -> None:
    """Start the runner of a submission in its own session, so that it outlives the terminal."""
    log = path.with_suffix(".log")
    program = [sys.executable, "-m", "structlearn.jobs.clusters.runner", "queue", str(path), str(descriptor)]
    with log.open("ab") as file:
        try:
            done = subprocess.run(
                program, stdin=subprocess.DEVNULL, stdout=file, stderr=file, pass_fds=(descriptor,),
                start_new_session=True, timeout=_STARTING_S, check=False,
            )  # fmt: skip
        except subprocess.TimeoutExpired:
            raise RunError(
                f"{log}: the process that starts the jobs did not begin in {_STARTING_S:g} s; try again"
            ) from None
    if done.returncode:
        raise RunError(f"{log}: the process that starts the jobs ended with {done.returncode}; it says there why")


def check(resources: Resources, most: Need) -> None:
    """Reject jobs that could never start.

    More ranks than CPU cores are allowed: such a run takes all cores and its ranks share them, as with
    ``structlearn train --ranks``.

    Raises:
        ConfigError: a rank needs more CPU cores, or a run more GPUs, than this machine has.
    """
    if resources.cpus_per_rank > most.cpus:
        raise ConfigError(
            f"resources.cpus_per_rank: got {resources.cpus_per_rank}, but this machine has {most.cpus} CPU core(s); "
            f"give --resources.cpus_per_rank {most.cpus} or fewer"
        )
    if resources.ranks * resources.gpus_per_rank > most.gpus:
        fewer = most.gpus // resources.ranks
        raise ConfigError(
            f"resources.gpus_per_rank: {resources.ranks} rank(s) with {resources.gpus_per_rank} each need "
            f"{resources.ranks * resources.gpus_per_rank} GPU(s), but {most.gpus} can be used on this machine; give "
            f"--resources.gpus_per_rank {fewer}, or fewer ranks"
        )


def remarks(resources: Resources, most: Need) -> list[str]:
    """Return warnings about resources that behave differently here than under SLURM."""
    standard, found = Resources(), []
    other = [field.name for field in fields(Resources) if field.name not in _OURS]
    if given := [name for name in other if getattr(resources, name) != getattr(standard, name)]:
        found.append(
            f"resources: {', '.join(given)}: SLURM's, and without effect here: all ranks are on this machine, "
            f"and there is no limit of time"
        )
    if (wanted := resources.ranks * resources.cpus_per_rank) > most.cpus:
        found.append(
            f"resources: a run asks for {wanted} CPU core(s), and this machine has {most.cpus}: runs go on one after "
            f"the other, and their ranks share the cores"
        )
    if most.gpus and not resources.gpus_per_rank:
        found.append(
            f"resources.gpus_per_rank: 0, so these runs do not see the {most.gpus} GPU(s) of this machine; "
            f"--resources.gpus_per_rank 1 gives one to each rank"
        )
    return found


def preview(resources: Resources, count: int) -> str:
    """Return the command of each run, and how many jobs run at the same time.

    Raises:
        ConfigError: a run needs more than this machine has.
    """
    most = machine()
    check(resources, most)
    need = Order("", 0.0, [], resources).need
    fit = min(have // each for have, each in ((most.cpus, need.cpus), (most.gpus, need.gpus)) if each)
    cards = f" and {need.gpus} GPU(s)" if need.gpus else ""
    takes = f"each job takes {need.cpus} CPU core(s){cards} of this machine"
    goes = f"at most {min(fit, count, resources.parallel)} go on at the same time, without a limit of time"
    line = " ".join(train_command(Path("RUN"), resources.ranks))
    return "\n".join([*remarks(resources, most), f"{takes}; {goes}; each run is", line, ""])


def scheduled(names: Iterable[str], logs: Path) -> dict[str, Scheduled]:
    """Return the states of the jobs that are pending or running.

    Args:
        names: the job names.
        logs: the sweep's log folder, where the runners of other machines and users write their heartbeats.

    Raises:
        RunError: this machine's slot pool is locked, or its folder is unusable.
    """
    found: dict[str, Scheduled] = {}
    for name, jobs in _by_order(names).items():
        has = _held(name) if name.rpartition("-")[0] == _host() else None
        has = _heard(logs / f"{name}.json") if has is None else has
        found |= {f"{name}_{index}": has[index] for index in jobs if index in has}
    return found


def cancel(names: Iterable[str]) -> None:
    """Cancel jobs: pending ones never start, and running ones are signalled to stop.

    Jobs on another machine receive no signal; they see the cancellation mark in their run folders
    (:class:`~structlearn.jobs.ranks.job_controller.RunProcess`).

    Raises:
        RunError: this machine's slot pool is locked, or its folder is unusable.
    """
    for name, jobs in _by_order(names).items():
        if name.rpartition("-")[0] == _host():
            tokens = Tokens()
            with tokens.locked():
                for index in jobs:
                    Queue(tokens.path / name).cancel(index)


def _by_order(names: Iterable[str]) -> dict[str, list[int]]:
    """Group job indices by the name of their submission."""
    found: dict[str, list[int]] = {}
    for name in names:
        order, _, index = name.rpartition("_")
        found.setdefault(order, []).append(int(index))
    return found


def _held(name: str) -> dict[int, Scheduled] | None:
    """Return the job states of a submission on this machine; None if it has finished or belongs to another user."""
    tokens = Tokens()
    with tokens.locked():
        return Queue(tokens.path / name).jobs() if (tokens.path / name).is_dir() else None


def _heard(path: Path) -> dict[int, Scheduled]:
    """Return the job states in the last heartbeat of a submission's runner; empty if the heartbeat is stale."""
    try:
        said = json.loads(beat(path).read_text(encoding="utf-8"))
        fresh = time.time() - said["time"] < SILENT_S
        return {index: kind for kind in ("pending", "running") for index in said[kind]} if fresh else {}
    except (OSError, ValueError, KeyError, TypeError):
        return {}


def _host() -> str:
    return socket.gethostname()
