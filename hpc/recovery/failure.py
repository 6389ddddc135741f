"""Abort a run that cannot continue: one rank reports the reason, and all ranks exit."""

import contextlib
import math
import os
import signal
import sys
import time
import traceback
from pathlib import Path
from typing import Final

from structlearn.hpc.comm.communicator import Communicator
from structlearn.hpc.comm.ulfm import Ulfm
from structlearn.hpc.config.folder import LOGS, ended, read_status, resumable, trained
from structlearn.hpc.config.launcher import BrokenPromiseError, Promise, promise
from structlearn.hpc.config.root import Config
from structlearn.hpc.errors import LOST, STOPPED, ConfigError, RankTimeoutError, RunError
from structlearn.hpc.files.heartbeat import GONE, last_seen, unresponsive
from structlearn.hpc.output import say
from structlearn.hpc.resource_errors import explain_disk, explain_memory

GONE_S: Final = 0.3
"""Longest wait, in seconds, for the process of a lost rank to disappear."""
MAX_NAMED: Final = 8


def end_all(error: BaseException, config: Config, comm: Communicator, *, holding: bool, began: float = math.inf) -> int:
    """Report this rank's error and abort all ranks, even if reporting fails too.

    Args:
        error: what went wrong.
        config: the run.
        comm: the ranks.
        holding: whether this run has locked its folder. If not, it must not change the status of another run there.
        began: when this rank started, as Unix time. An error that another rank has reported since then stays in the
            status, because this rank's timeout is only its consequence.

    Returns:
        The exit code, if there are no other ranks to abort.
    """
    run_dir = Path(config.run_dir)
    rank = _rank(comm)
    original, no_memory = error, explain_memory(error, config)
    error = no_memory or explain_disk(error, config.run_dir) or error
    code = error.exit_code if isinstance(error, RunError) else 1
    message = str(error) if isinstance(error, RunError) else f"{type(error).__name__}: {error}"
    if lost := comm.lost(error):
        message = f"{LOST} ({message.strip()})"
    if left := isinstance(error, RankTimeoutError) or lost:
        code = STOPPED if resumable(run_dir) else 1
        message += _other_ranks(config, comm, lost=lost, holding=holding)
        message += "\nRun the same command again to go on from the last checkpoint." if code == STOPPED else ""
    if isinstance(error, RunError) and rank > 0:
        time.sleep(0.5)  # an error of all ranks is reported by rank 0, which ends this one meanwhile
    prefix = f"rank {rank}: " if _launched(comm) else ""
    try:
        if not isinstance(error, RunError):  # unexpected: the traceback is needed to find the reason
            where = f" (traceback in {_keep_traceback(error, run_dir, rank)})" if holding else f"\n{_traceback(error)}"
            message += where
        elif no_memory and holding:
            message += f" (details in {_keep_traceback(original, run_dir, rank)})"
        if holding and not _leaves_run_alone(error, run_dir) and not (left and _reported(run_dir, began)):
            ended(run_dir, "stopped" if code == STOPPED else "failed", f"{prefix}{message}", code)
    except OSError as trouble:  # a full disk, perhaps
        if "cannot be written" not in message:
            message += f"\n(and {run_dir} could not be written to: {trouble})"
    finally:
        if not isinstance(error, BrokenPromiseError) or rank == 0:  # all ranks have this error: one message is enough
            say(f"structlearn: {prefix}{message}", sys.stderr)
        comm.abort(code)
    return code


def end_alone(error: BaseException, config: Config, comm: Communicator) -> None:
    """Exit only this rank if its device has failed and the others can continue without it; otherwise return.

    The process kills itself, so the other ranks see an ordinary lost rank.
    """
    if not isinstance(comm, Ulfm) or comm.size == 1 or not _of_device(error):
        return
    where = ""
    with contextlib.suppress(OSError):
        where = f" (traceback in {_keep_traceback(error, Path(config.run_dir), comm.started[comm.rank])})"
    first = str(error).strip().partition("\n")[0]
    say(f"structlearn: rank {comm.started[comm.rank]} ends alone: {first}{where}", sys.stderr)
    os.kill(os.getpid(), signal.SIGKILL)


def _of_device(error: BaseException) -> bool:
    """Return whether an error concerns this rank's device or memory, rather than the run."""
    return type(error).__name__ in {"OutOfMemoryError", "AcceleratorError"} or isinstance(error, MemoryError)


def _other_ranks(config: Config, comm: Communicator, *, lost: bool, holding: bool) -> str:
    """Return the end of the message about a rank that is lost or hangs: which one it is, and what each did last."""
    run_dir, deadline_s = Path(config.run_dir), config.compute.deadline_s
    if not holding:  # the files are those of another start
        return ""
    late = [] if lost else unresponsive(run_dir, comm.rank, comm.size, deadline_s)
    named = ", ".join(f"rank {rank}" for rank in late[:MAX_NAMED]) + ", ..." * (len(late) > MAX_NAMED)
    seen = _last_seen(run_dir, deadline_s, lost=lost)
    return (f". No response from {named}" if late else "") + (f". Last signs of life:\n  {seen}" if seen else "")


def _last_seen(run_dir: Path, deadline_s: float, *, lost: bool) -> str:
    """Describe the last heartbeats. MPI reports a killed rank before the kernel does, which first frees its memory."""
    until = time.monotonic() + GONE_S
    while GONE not in (seen := last_seen(run_dir, deadline_s=deadline_s)) and lost and time.monotonic() < until:
        time.sleep(0.005)
    return seen


def _leaves_run_alone(error: BaseException, run_dir: Path) -> bool:
    """Return whether to leave the status unchanged: the run is done, or only the command to resume it was wrong."""
    done = read_status(run_dir).get("state") == "done"
    return done or (isinstance(error, ConfigError) and trained(run_dir))


def _reported(run_dir: Path, since: float) -> bool:
    status = read_status(run_dir)
    return "exit_code" in status and status.get("heartbeat", 0) >= since


def _keep_traceback(error: BaseException, run_dir: Path, rank: int) -> Path:
    (run_dir / LOGS).mkdir(exist_ok=True)
    log = run_dir / LOGS / f"rank-{rank:04d}.err"
    log.write_text(_traceback(error), encoding="utf-8")
    return log


def _traceback(error: BaseException) -> str:
    return "".join(traceback.format_exception(error))


def _rank(comm: Communicator) -> int:
    """Return this rank's number; before the ranks are connected, the one that the launcher gave."""
    made = _promise()
    return comm.rank if comm.size > 1 or made is None else made.rank or 0


def _launched(comm: Communicator) -> bool:
    """Return whether there are other ranks, connected or not."""
    made = _promise()
    return comm.size > 1 or (made is not None and made.binding)


def _promise() -> Promise | None:
    try:
        return promise()
    except ConfigError:  # the launcher's variables are invalid, and the error says so
        return None
