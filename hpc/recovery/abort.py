"""Abort a run that cannot continue: one rank reports the reason, and all ranks exit."""

import contextlib
import math
import os
import re
import signal
import sys
import time
import traceback
from pathlib import Path
from typing import Final

from structlearn.arguments.secrets import hide_environment_secrets
from structlearn.hpc.comm.communicator import Communicator
from structlearn.hpc.comm.ulfm import UlfmCommunicator
from structlearn.hpc.config.run_config import Config
from structlearn.hpc.files.heartbeat import describe_last_heartbeats, find_unresponsive_ranks, is_any_process_gone
from structlearn.hpc.machine.launcher import LaunchInfo, WorldSizeMismatchError, detect_launch
from structlearn.hpc.recovery.foreign_errors import StoppedError, find_foreign_error, shorten_error
from structlearn.hpc.recovery.hung_mpiexec import kill_open_mpi_launcher
from structlearn.hpc.recovery.resource_errors import explain_disk_error, explain_memory_error
from structlearn.hpc.run_folder import (
    LOGS_DIR,
    has_results,
    is_in_sweep_job,
    is_resumable,
    read_status,
    write_final_status,
)
from structlearn.hpc.runtime.console import print_line
from structlearn.hpc.runtime.errors import (
    EXIT_STOPPED,
    RANK_LOST_MESSAGE,
    ConfigError,
    HostLostError,
    RankTimeoutError,
    ReadTimeoutError,
    RunError,
)
from structlearn.hpc.runtime.stop_signals import ENDED_BY_SIGNAL

PROCESS_EXIT_WAIT_S: Final = 0.3
"""Longest wait, in seconds, for the process of a lost rank to disappear."""
MAX_RANKS_LISTED: Final = 8
_MEMORY_READ_REFUSED: Final = re.compile(r"process_vm_readv failed \(errno (1|38)\)")
"""MPICH's error if the kernel forbids (EPERM) or lacks (ENOSYS) the call with which it copies between ranks."""


def abort_all_ranks(
    error: BaseException,
    config: Config,
    comm: Communicator,
    *,
    holding: bool,
    began: float = math.inf,
    is_stop: bool = False,
) -> int:
    """Report this rank's error and abort all ranks, even if reporting fails too.

    Args:
        error: what went wrong.
        config: the run.
        comm: the ranks.
        holding: whether this run has locked its folder. If not, it must not change the status of another run there.
        began: when this rank started, as Unix time. An error that another rank has reported since then stays in the
            status, because this rank's timeout is only its consequence.
        is_stop: whether a stop has caused the error. The run then ends as stopped, even if it has no checkpoint.

    Returns:
        The exit code, if there are no other ranks to abort.
    """
    run_dir = Path(config.run_dir)
    rank = _rank_number(comm)
    original, no_memory = error, explain_memory_error(error, config)
    error = no_memory or explain_disk_error(error, config.run_dir) or error
    is_consequence = isinstance(error, RankTimeoutError) or comm.is_rank_failure(error)
    if is_stop and not is_consequence:
        error = StoppedError(error)
    (code, message), lost = _code_and_message(error, comm), comm.is_rank_failure(error)
    shown = shorten_error(message) if holding and find_foreign_error(original) is not None else message
    has_details, message = is_stop or no_memory is not None or shown != message, shown
    # A rank whose data hangs races with those that wait for it. Report and exit code must not depend on who is first.
    hangs = isinstance(error, ReadTimeoutError) and comm.size > 1
    if is_consequence or hangs:
        code = EXIT_STOPPED if is_stop or is_resumable(run_dir) else 1
        message += _describe_other_ranks(error, config, comm, lost=lost, hangs=hangs, holding=holding)
        message += _resume_advice(run_dir)
    if isinstance(error, RunError) and rank > 0:
        time.sleep(0.5)  # an error of all ranks is reported by rank 0, which ends this one meanwhile
    _exit_if_reported(comm, code)
    prefix = f"rank {rank}: " if _has_other_ranks(comm) else ""
    try:
        if not isinstance(error, RunError):  # unexpected: the traceback is needed to find the reason
            if holding:
                message += f" (traceback in {_save_traceback(error, run_dir, rank)})"
            else:
                message += f"\n{_format_traceback(error)}"
        elif has_details and holding:
            message += f" (details in {_save_traceback(original, run_dir, rank)})"
        is_reported = holding and is_consequence and _error_reported_since(run_dir, began)
        if holding and not _keeps_status(error, run_dir) and not is_reported:
            state = "stopped" if code == EXIT_STOPPED else "failed"
            raised = not (is_consequence or is_stop) and (no_memory is not None or _is_raised_by_code(original, comm))
            ended_by = ENDED_BY_SIGNAL if is_stop else ""
            write_final_status(run_dir, state, f"{prefix}{message}", code, raised=raised, ended_by=ended_by)
    except OSError as trouble:  # a full disk, perhaps
        if explain_disk_error(original.__cause__ or original, config.run_dir) is None:  # or the message says so
            message += f"\n(and {run_dir} could not be written to: {trouble})"
    finally:
        _print_and_abort(error, f"{prefix}{message}", comm, code)
    return code


def abort_command(error: BaseException, comm: Communicator, folder: Path) -> int:
    """Like :func:`abort_all_ranks`, for a command that has no run status and can always resume from its ``folder``."""
    error = explain_memory_error(error) or explain_disk_error(error, str(folder)) or error
    code, message = _code_and_message(error, comm)
    if comm.is_rank_failure(error):
        code = EXIT_STOPPED
    elif not isinstance(error, RunError | OSError):
        message += f"\n{_format_traceback(error)}"
    if comm.rank:
        time.sleep(2.0)  # an error of all ranks is reported by rank 0, which ends this one meanwhile
    _exit_if_reported(comm, code)
    remedy = "; run the same command again to resume" if code == EXIT_STOPPED else ""
    print_line(f"structlearn: rank {comm.rank}: {message}{remedy}", sys.stderr)
    comm.abort(code)
    return code


def exit_on_device_failure(error: BaseException, config: Config, comm: Communicator) -> None:
    """Exit only this rank if its device has failed and the others can continue without it; otherwise return.

    The process kills itself, so the other ranks see an ordinary lost rank.
    """
    if not isinstance(comm, UlfmCommunicator) or comm.size == 1 or not _is_device_error(error):
        return
    where = ""
    with contextlib.suppress(OSError):
        where = f" (traceback in {_save_traceback(error, Path(config.run_dir), comm.original_ranks[comm.rank])})"
    first = str(error).strip().partition("\n")[0]
    print_line(f"structlearn: rank {comm.original_ranks[comm.rank]} ends alone: {first}{where}", sys.stderr)
    os.kill(os.getpid(), signal.SIGKILL)


def _print_and_abort(error: BaseException, message: str, comm: Communicator, code: int) -> None:
    if not isinstance(error, WorldSizeMismatchError) or _rank_number(comm) == 0:  # all have it: one message is enough
        print_line(f"structlearn: {message}", sys.stderr)
    if isinstance(error, HostLostError):
        kill_open_mpi_launcher()
    comm.abort(code)


def _exit_if_reported(comm: Communicator, code: int) -> None:
    """Exit without a message if another rank reports its error."""
    if not comm.claim_error_report():
        time.sleep(1.0)  # torchrun names the first rank to exit as the cause
        comm.abort(code)


def _code_and_message(error: BaseException, comm: Communicator) -> tuple[int, str]:
    """Return an error's exit code and its description for the user."""
    code = error.exit_code if isinstance(error, RunError) else 1
    message = str(error) if isinstance(error, RunError) else f"{type(error).__name__}: {error}"
    message = hide_environment_secrets(message)  # before it is shortened, which could leave half of a secret
    if _MEMORY_READ_REFUSED.search(message):
        return code, (
            f"this machine does not let MPI read another rank's memory ({message.splitlines()[-1].strip()}); "
            "export MPIR_CVAR_CH4_CMA_ENABLE=0, and run the same command again"
        )
    return code, f"{RANK_LOST_MESSAGE} ({message.strip()})" if comm.is_rank_failure(error) else message


def _resume_advice(run_dir: Path) -> str:
    if is_resumable(run_dir) and not is_in_sweep_job(run_dir):
        return "\nRun the same command again to resume from the last checkpoint."
    return ""


def _is_device_error(error: BaseException) -> bool:
    """Return whether an error concerns this rank's device or memory, rather than the run."""
    return type(error).__name__ in {"OutOfMemoryError", "AcceleratorError"} or isinstance(error, MemoryError)


def _is_raised_by_code(error: BaseException, comm: Communicator) -> bool:
    """Return whether an error comes from the code that trains: not from files, packages, devices or other ranks."""
    while isinstance(error, RunError) and error.__cause__ is not None:
        error = error.__cause__
    if isinstance(error, RunError | OSError | ImportError | KeyboardInterrupt):
        return False
    return not (_is_device_error(error) or comm.is_rank_failure(error))


def _describe_other_ranks(
    error: BaseException, config: Config, comm: Communicator, *, lost: bool, hangs: bool, holding: bool
) -> str:
    """Return the end of the message about a rank that is lost or hangs: which one it is, and what each did last."""
    run_dir, deadline_s = Path(config.run_dir), config.compute.deadline_s
    if not holding:  # the files are those of another start
        return ""
    if isinstance(error, HostLostError):  # it names the host
        return ""
    if hangs:
        late = [comm.rank]
    elif lost:
        late = []
    else:
        late = find_unresponsive_ranks(run_dir, comm.rank, comm.size, deadline_s)
    named = ", ".join(f"rank {rank}" for rank in late[:MAX_RANKS_LISTED]) + ", ..." * (len(late) > MAX_RANKS_LISTED)
    seen = _describe_heartbeats(run_dir, deadline_s, lost=lost)
    return (f". No response from {named}" if late else "") + (f". Last heartbeats:\n  {seen}" if seen else "")


def _describe_heartbeats(run_dir: Path, deadline_s: float, *, lost: bool) -> str:
    """Describe the last heartbeats. MPI reports a killed rank before the kernel does, which first frees its memory."""
    until = time.monotonic() + PROCESS_EXIT_WAIT_S
    while lost and not is_any_process_gone(run_dir) and time.monotonic() < until:
        time.sleep(0.005)
    return describe_last_heartbeats(run_dir, deadline_s=deadline_s)


def _keeps_status(error: BaseException, run_dir: Path) -> bool:
    """Return whether to leave the status unchanged: the run is done, or only the command to resume it was wrong."""
    done = read_status(run_dir).get("state") == "done"
    return done or (isinstance(error, ConfigError) and has_results(run_dir))


def _error_reported_since(run_dir: Path, since: float) -> bool:
    status = read_status(run_dir)
    return "exit_code" in status and status.get("heartbeat", 0) >= since


def _save_traceback(error: BaseException, run_dir: Path, rank: int) -> Path:
    (run_dir / LOGS_DIR).mkdir(exist_ok=True)
    log = run_dir / LOGS_DIR / f"rank-{rank:04d}.err"
    log.write_text(_format_traceback(error), encoding="utf-8")
    return log


def _format_traceback(error: BaseException) -> str:
    return "".join(traceback.format_exception(error))


def _rank_number(comm: Communicator) -> int:
    """Return this rank's number; before the ranks are connected, the one that the launcher gave."""
    made = _launcher_info()
    return comm.rank if comm.size > 1 or made is None else made.rank or 0


def _has_other_ranks(comm: Communicator) -> bool:
    """Return whether there are other ranks, connected or not."""
    made = _launcher_info()
    return comm.size > 1 or (made is not None and made.has_peers)


def _launcher_info() -> LaunchInfo | None:
    try:
        return detect_launch()
    except ConfigError:  # the launcher's variables are invalid, and the error says so
        return None
