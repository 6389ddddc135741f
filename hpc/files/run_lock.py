"""Lock that allows one run at a time in a folder.

The lock file's first line is the token of the attempt that holds it. A further line, `TOKEN RANK`, excludes a rank that
the others have given up. Ranks have the numbers that they were started with.
"""

import os
import secrets
import time
from collections.abc import Iterable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import Final

from structlearn.hpc.comm.communicator import Communicator
from structlearn.hpc.locks.fence import confirm_ownership, write_fence
from structlearn.hpc.locks.lease import POLL_S, PRESUMED_DEAD_S, TAKEOVER_S, Lease
from structlearn.hpc.run_folder import LOCK_FILE
from structlearn.hpc.runtime.console import print_notice
from structlearn.hpc.runtime.errors import ConfigError, RunError

_tokens: Final[dict[Path, str]] = {}
"""The token in the lock file of each folder that this rank trains in. It is kept when another rank becomes rank 0."""


@contextmanager
def lock_run_dir(
    run_dir: Path, comm: Communicator, *, owns_process: bool = True, takes_over: bool = False
) -> Iterator[None]:
    """Lock the run folder: two runs in one folder would overwrite each other's checkpoints.

    If the run is suspended and another takes over the folder, each rank exits before its next write. Without
    `owns_process`, as in a notebook, that write and all later ones raise RunError instead. With `takes_over`, these
    ranks already train in the folder, and have lost the rank that locked it.
    """
    with ExitStack() as stack:
        lease, folder = None, run_dir.absolute()
        if comm.rank == 0:
            run_dir.mkdir(parents=True, exist_ok=True)
            lease = stack.enter_context(Lease(run_dir / LOCK_FILE))
        token = _acquire_lock(lease, run_dir, comm, takes_over)
        _check_shared_dir(run_dir, token, comm)
        if run_dir not in _tokens:
            _tokens[run_dir] = token
            stack.callback(_tokens.pop, run_dir, None)
        rank = None if takes_over else comm.rank  # the first lock's fence stays, and has the number from the start
        stack.enter_context(write_fence(lambda: _end_if_replaced(folder, token, rank, lease, owns_process)))
        try:
            yield
        except BaseException:
            with suppress(OSError):
                confirm_ownership()  # the caller writes the error into the folder
            raise


def exclude_ranks(run_dir: Path, ranks: Iterable[int]) -> None:
    """Make ranks of this attempt exit before their next write. If they have excluded this rank first, it exits."""
    lines = {f"{_tokens[run_dir]} {rank}" for rank in ranks} - set(_read_lines(run_dir))
    confirm_ownership()
    with (run_dir / LOCK_FILE).open("a") as file:
        file.write("".join(f"\n{line}" for line in sorted(lines)))


def _acquire_lock(lease: Lease | None, run_dir: Path, comm: Communicator, evict: bool, timeout_s: float = 10.0) -> str:
    """Acquire the lock on rank 0, and return this attempt's token on all ranks. Collective.

    It retries for a while, because a killed run needs a moment to release its lock. The ranks synchronize after each
    try, because waiting out a silent owner may take longer than their deadline.
    """
    began = alive = time.monotonic()
    warned = False
    while True:
        problem, token = None, ""
        if lease is not None:
            confirm_ownership()  # never evict a later attempt
            taken, now = lease.try_acquire(evict=evict), time.monotonic()
            if taken:
                confirm_ownership()
                token = _tokens.get(run_dir) or _write_new_token(lease.descriptor)
            elif taken is False and (alive := now) - began >= timeout_s:
                problem = (
                    f"{run_dir}: another process is training in this folder; wait for it, or choose another run_dir"
                )
            elif now - alive > PRESUMED_DEAD_S and not warned:
                warned, then = True, f"this one takes over after {TAKEOVER_S:.0f} s of silence"
                print_notice(f"{run_dir}: the run that holds this folder has no heartbeat; {then}")
        problem, token = comm.all_gather([problem, token], "lock the run folder")[0]
        if problem:
            raise RunError(problem)
        if token:
            return str(token)
        time.sleep(POLL_S)


def _write_new_token(descriptor: int) -> str:
    """Overwrite the token in place: the ranks of a replaced run must never find the file empty."""
    token = secrets.token_hex(8)
    os.truncate(descriptor, os.write(descriptor, token.encode()))
    os.fsync(descriptor)
    return token


def _end_if_replaced(run_dir: Path, token: str, rank: int | None, lease: Lease | None, owns_process: bool) -> None:
    """End a run that has lost the folder. Exiting is safer than raising, which runs the cleanup code of callbacks."""
    found, *excluded = _read_lines(run_dir)
    if found and (found != token or f"{token} {rank}" in excluded or (lease is not None and not lease.is_still_held())):
        message = (
            f"{run_dir}: another process has taken this folder while this run was suspended or cut off; "
            f"this one ends and writes nothing more. structlearn status says how the other is doing"
        )
        if not owns_process:
            raise RunError(message)
        print_notice(message)
        os._exit(1)


def _check_shared_dir(run_dir: Path, token: str, comm: Communicator, timeout_s: float = 10.0) -> None:
    """Check that every rank sees rank 0's folder: a checkpoint spread over node-local disks is useless.

    It compares the token that rank 0 has just written, not the inode number, which a network file system may change.
    """
    until = time.monotonic() + (timeout_s if comm.rank else 0.0)
    seen = _read_lines(run_dir)[0]
    while seen != token and time.monotonic() < until:  # a network file system may need a moment
        time.sleep(0.1)
        seen = _read_lines(run_dir)[0]
    for rank, theirs in enumerate(comm.all_gather(seen, "look for the run folder")):
        if theirs != token:
            raise ConfigError(
                f"run_dir: rank {rank} does not see the {run_dir} of rank 0; give all ranks one folder, on a file "
                f"system that their machines share"
            )


def _read_lines(run_dir: Path) -> list[str]:
    try:
        return (run_dir / LOCK_FILE).read_text().split("\n")
    except OSError:
        return [""]
