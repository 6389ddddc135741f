"""Check whether a folder lock excludes another rank of the SLURM test job."""

from collections.abc import Callable, Mapping, Sequence
from contextlib import ExitStack
from pathlib import Path
from typing import Any

from structlearn.hpc.locks import flock
from structlearn.hpc.locks.lease import TAKEOVER_S, Lease
from structlearn.hpc.run_folder import LOCK_FILE
from structlearn.jobs.doctor.machine_checks import Finding


def try_locks(folder: Path, rank: int, barrier: Callable[[], object], other: int = 1) -> dict[str, Any]:
    """Lock a folder as a run does, first on rank 0 and then on rank `other`; return this rank's result. Collective."""
    found: dict[str, Any] = {}
    with ExitStack() as stack:
        for turn in (0, other):
            if turn == rank:
                try:
                    lease = stack.enter_context(Lease(folder / LOCK_FILE))
                    locked = flock.try_flock(lease.descriptor)
                    scope = flock.lock_scope(lease.descriptor, locks=locked is not None)
                    found = {"flock": locked, "scope": scope, "taken": bool(lease.try_acquire())}
                except OSError as error:
                    found = {"problem": str(error)}
            barrier()
    return found


def lock_findings(reports: Sequence[Mapping[str, Any]]) -> list[Finding]:
    """Return the finding for the reports of both ranks; an empty list if they did not reach the lock check."""
    if any("locks" not in task for task in reports):
        return []
    for task in reports:
        if problem := task["locks"].get("problem"):
            message = f"this folder cannot be locked on {task['node']}: {problem}"
            return [Finding("locks", "fail", message, "use a file system that all nodes share and can write to")]
    (one, first), (other, second) = ((task["node"], task["locks"]) for task in reports)
    where = f"on {one} (not tried between nodes)" if one == other else f"between {one} and {other}"
    if second["taken"] or not first["taken"]:
        message = f"no lock holds {where}: {'both ranks have' if first['taken'] else 'rank 0 has not'} got this folder"
        return [Finding("locks", "fail", message, "choose a run_dir on another file system")]
    if second["flock"] is False:
        message = f"flock holds {where}"
    else:
        why = "does not hold" if first["flock"] and second["flock"] else "is not supported"
        message = f"flock {why} {where}; the owner's heartbeats keep a second run out"
    if first["scope"] != second["scope"]:
        message += f"; another node takes over from a killed run after {TAKEOVER_S:.0f} s"
    return [Finding("locks", "ok", message)]
