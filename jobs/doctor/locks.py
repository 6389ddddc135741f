"""Check whether a folder lock excludes the other rank of the SLURM test job."""

from collections.abc import Callable, Mapping, Sequence
from contextlib import ExitStack
from pathlib import Path
from typing import Any

from structlearn.hpc.config import flocks
from structlearn.hpc.config.folder import LOCK
from structlearn.hpc.config.lease import SILENT_S, Lease
from structlearn.jobs.doctor.machine import Finding


def tried(folder: Path, rank: int, barrier: Callable[[], object]) -> dict[str, Any]:
    """Lock a folder as a run does, first on rank 0 and then on rank 1; return this rank's result. Collective."""
    found: dict[str, Any] = {}
    with ExitStack() as stack:
        for turn in range(2):
            if turn == rank:
                try:
                    lease = stack.enter_context(Lease(folder / LOCK))
                    flock = flocks.try_lock(lease.descriptor)
                    scope = flocks.scope(lease.descriptor, locks=flock is not None)
                    found = {"flock": flock, "scope": scope, "taken": bool(lease.attempt())}
                except OSError as error:
                    found = {"problem": str(error)}
            barrier()
    return found


def findings(up: Sequence[Mapping[str, Any]]) -> list[Finding]:
    """Return the finding for the reports of both ranks; an empty list if they did not reach the lock check."""
    if any("locks" not in task for task in up):
        return []
    for task in up:
        if problem := task["locks"].get("problem"):
            says = f"this folder cannot be locked on {task['node']}: {problem}"
            return [Finding("locks", "fail", says, "go to a disk that all nodes share, and may write to")]
    (one, first), (other, second) = ((task["node"], task["locks"]) for task in up)
    where = f"on {one} (not tried between nodes)" if one == other else f"between {one} and {other}"
    if second["taken"] or not first["taken"]:
        says = f"no lock holds {where}: {'both ranks have' if first['taken'] else 'rank 0 has not'} got this folder"
        return [Finding("locks", "fail", says, "choose a run_dir on another file system")]
    if second["flock"] is False:
        says = f"flock holds {where}"
    else:
        why = "does not hold" if first["flock"] and second["flock"] else "is not supported"
        says = f"flock {why} {where}; the owner's signs of life keep a second run out"
    if first["scope"] != second["scope"]:
        says += f"; another node takes over from a killed run after {SILENT_S:.0f} s"
    return [Finding("locks", "ok", says)]
