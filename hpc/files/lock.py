"""Lock that allows one run at a time in a folder."""

import os
import secrets
import sys
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import Final

from structlearn.hpc.comm.communicator import Communicator
from structlearn.hpc.config.fence import confirm, fenced
from structlearn.hpc.config.folder import LOCK
from structlearn.hpc.config.lease import LATE_S, POLL_S, SILENT_S, Lease
from structlearn.hpc.errors import ConfigError, RunError
from structlearn.hpc.output import say

_marks: Final[dict[Path, str]] = {}
"""The token in the lock file of each folder that this rank trains in. It is kept when another rank becomes rank 0."""


@contextmanager
def alone_in(run_dir: Path, comm: Communicator) -> Iterator[None]:
    """Lock the run folder: two runs in one folder would overwrite each other's checkpoints.

    If the run is suspended and another takes over the folder, each rank exits before its next write.
    """
    with ExitStack() as stack:
        lease, folder = None, run_dir.absolute()
        if comm.rank == 0:
            run_dir.mkdir(parents=True, exist_ok=True)
            lease = stack.enter_context(Lease(run_dir / LOCK))
        mark = _lock(lease, run_dir, comm)
        _share(run_dir, mark, comm)
        if run_dir not in _marks:
            _marks[run_dir] = mark
            stack.callback(_marks.pop, run_dir, None)
        stack.enter_context(fenced(lambda: _end_if_replaced(folder, mark, lease)))
        try:
            yield
        except BaseException:
            with suppress(OSError):
                confirm()  # the caller writes the error into the folder
            raise


def _lock(lease: Lease | None, run_dir: Path, comm: Communicator, patience_s: float = 10.0) -> str:
    """Acquire the lock on rank 0, and return this attempt's token on all ranks. Collective.

    It retries for a while, because a killed run needs a moment to release its lock. The ranks synchronize after each
    try, because waiting out a silent owner may take longer than their deadline.
    """
    began = alive = time.monotonic()
    told = False
    while True:
        problem, mark = None, ""
        if lease is not None:
            taken, now = lease.attempt(), time.monotonic()
            if taken:
                confirm()
                mark = _marks.get(run_dir) or _new_mark(lease.descriptor)
            elif taken is False and (alive := now) - began >= patience_s:
                problem = (
                    f"{run_dir}: another process is training in this folder; wait for it, or choose another run_dir"
                )
            elif now - alive > LATE_S and not told:
                told, then = True, f"this one takes over after {SILENT_S:.0f} s of silence"
                say(f"structlearn: {run_dir}: the run that holds this folder gives no sign of life; {then}", sys.stderr)
        problem, mark = comm.gather([problem, mark], "lock the run folder")[0]
        if problem:
            raise RunError(problem)
        if mark:
            return str(mark)
        time.sleep(POLL_S)


def _new_mark(descriptor: int) -> str:
    """Overwrite the token in place: the ranks of a replaced run must never find the file empty."""
    mark = secrets.token_hex(8)
    os.truncate(descriptor, os.write(descriptor, mark.encode()))
    os.fsync(descriptor)
    return mark


def _end_if_replaced(run_dir: Path, mark: str, lease: Lease | None) -> None:
    """Exit if this run has lost the folder. Raising would run cleanup code that deletes the other run's files."""
    found = _read(run_dir)
    if found and (found != mark or (lease is not None and not lease.kept())):
        say(
            f"structlearn: {run_dir}: another process has taken this folder while this run was suspended or cut off; "
            f"this one ends and writes nothing more. structlearn status says how the other is doing",
            sys.stderr,
        )
        os._exit(1)


def _share(run_dir: Path, mark: str, comm: Communicator, patience_s: float = 10.0) -> None:
    """Check that every rank sees rank 0's folder: a checkpoint spread over node-local disks is useless.

    It compares the token that rank 0 has just written, not the inode number, which a network file system may change.
    """
    until = time.monotonic() + (patience_s if comm.rank else 0.0)
    seen = _read(run_dir)
    while seen != mark and time.monotonic() < until:  # a network file system may need a moment
        time.sleep(0.1)
        seen = _read(run_dir)
    for rank, theirs in enumerate(comm.gather(seen, "look for the run folder")):
        if theirs != mark:
            raise ConfigError(
                f"run_dir: rank {rank} does not see the {run_dir} of rank 0; give all ranks one folder, on a file "
                f"system that their machines share"
            )


def _read(run_dir: Path) -> str:
    try:
        return (run_dir / LOCK).read_text()
    except OSError:
        return ""
