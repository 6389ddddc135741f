"""A full disk or an exceeded quota: how a job recognizes it, and how it leaves word where nothing can be written.

A sweep holds some room in reserve, as the file ``sweep/reserve``. A job that finds the disk full:

1. empties that file, which makes room for its own last words and for those of the other jobs;
2. renames it to ``sweep/disk-full``. That needs no room, so `status` learns the cause even if every write fails;
3. notes its run as stopped, which uses up no restart, and ends without being requeued.

No run starts until the reserve is back. That takes twice its size, so the room that it has freed is not enough.
It also takes room for the checkpoint that ``sweep/disk-full`` names: a failed save removes its files, which leaves room
for small ones.

Free space shows no quota, so the test writes a temporary file. Its size is that of the largest failed save, or else of
the run's newest checkpoint. A run that fails without naming the disk, as `torch.save` does, counts as stopped if such a
test then fails too. One whose status could not be written is lost, and `retry` resumes it as well.
"""

import contextlib
import errno
import os
import re
import shlex
import shutil
import tempfile
import time
from dataclasses import replace
from pathlib import Path
from typing import BinaryIO, Final

from structlearn.hpc.files.model_files import measure_paths
from structlearn.hpc.locks.atomic_write import open_atomically
from structlearn.hpc.run_folder import complete_checkpoints, read_status, write_final_status
from structlearn.hpc.runtime.console import print_notice
from structlearn.hpc.runtime.errors import EXIT_STOPPED, NEEDED_ROOM, RunError
from structlearn.jobs.sweep.state.attempts import Attempt, append_attempt
from structlearn.jobs.sweep.state.sweep_folder import SweepFolder

RESERVE_FILE: Final = "reserve"
DISK_FULL_FILE: Final = "disk-full"
RESERVE_BYTES: Final = 128 << 10
"""A job's last words take up to three blocks: the run's status, its attempt log, and the job's log."""
_PROBE_FILES: Final = 32
"""About as many as a run writes. One that has hit a quota on files frees a few as it ends."""
_PROBE_BLOCK_BYTES: Final = 4 << 20
LARGE_PROBE_BYTES: Final = 256 << 20
LARGE_PROBE_PAUSE_S: Final = 300.0
"""Seconds between two test writes of jobs above `LARGE_PROBE_BYTES`. One that fails has filled the disk for a moment,
so those of a whole queue would end the runs that still train."""
EXIT_DISK_FULL: Final = 74
"""The exit code of a job that has found the disk full (EX_IOERR)."""
DISK_FULL: Final = "a disk is full or a quota is exceeded"
_FULL_DISK_WORDS: Final = re.compile(
    rf"no space left on|{os.strerror(errno.EDQUOT)}|errno(?: =)? (?:{errno.ENOSPC}|{errno.EDQUOT})\b", re.IGNORECASE
)
"""ENOSPC and EDQUOT in the words of the C library, Python and HDF5. Only text gets from a script to its job."""
_NEEDED_ROOM: Final = re.compile(NEEDED_ROOM.format(r"(\d[\d,]*)"))


class DiskFullError(RunError):
    """A run has stopped, or cannot start, for lack of room. The message says what was observed."""


def is_disk_full_error(error: BaseException) -> bool:
    """Return whether an error reports a full disk or an exceeded quota."""
    return isinstance(error, DiskFullError) or _FULL_DISK_WORDS.search(str(error)) is not None


def reserve_room(folder: SweepFolder, *, in_job: bool = False) -> None:
    """Create the sweep's reserve if it is missing, and then forget that the disk was full.

    Raises:
        DiskFullError: there is no room for it, or for such a checkpoint as could not be written.
    """
    needed = _needed_bytes(_read_cause(folder))
    with contextlib.suppress(OSError):
        if not needed and (folder.metadata / RESERVE_FILE).stat().st_size == RESERVE_BYTES:
            return
    try:
        with open_atomically(folder.metadata / RESERVE_FILE) as file:
            _write_test_data(file, 2 * RESERVE_BYTES)
            if needed:
                _check_room_for_checkpoint(folder, needed, in_job=in_job)
            file.truncate(RESERVE_BYTES)
        (folder.metadata / DISK_FULL_FILE).unlink(missing_ok=True)
    except OSError as error:  # any other error is reported by a write that matters
        if is_disk_full_error(error):
            raise DiskFullError(f"{folder.path} cannot be written to ({error.strerror}); make room there") from None


def _check_room_for_checkpoint(folder: SweepFolder, needed: int, *, in_job: bool) -> None:
    """Raise DiskFullError unless so many bytes can be written."""
    mark, room = folder.metadata / DISK_FULL_FILE, _describe_room(needed)
    if in_job and needed > LARGE_PROBE_BYTES:
        if time.time() - mark.stat().st_mtime < LARGE_PROBE_PAUSE_S:
            raise DiskFullError(f"{room}, and a few minutes ago {folder.path} had no room for that; make room there")
        os.utime(mark)
    usage = shutil.disk_usage(folder.metadata)  # some file systems report no sizes
    problem = os.strerror(errno.ENOSPC) if usage.total and usage.free < needed else probe_room(folder.metadata, needed)
    if problem:
        raise DiskFullError(
            f"{room}, and {folder.path} has no room for that ({problem}); make room there. If the runs that are left "
            f"have smaller checkpoints, delete {mark} instead"
        )


def _describe_room(needed: int) -> str:
    return NEEDED_ROOM.format(f"{needed:,}")


def _needed_bytes(cause: str) -> int:
    """Return the size of the checkpoint that a cause names; 0 if it names none."""
    found = _NEEDED_ROOM.search(cause)
    return int(found[1].replace(",", "")) if found else 0


def _read_cause(folder: SweepFolder) -> str:
    try:
        return (folder.metadata / DISK_FULL_FILE).read_text(encoding="utf-8", errors="replace")
    except OSError:
        return ""


def probe_room(folder: Path, size: int = 2 * RESERVE_BYTES) -> str:
    """Write temporary files; return the system's words if there is no room for them. Free space shows no quota."""
    try:
        with contextlib.ExitStack() as stack:
            files = [stack.enter_context(tempfile.TemporaryFile(dir=folder)) for _ in range(_PROBE_FILES)]
            _write_test_data(files[0], size)
    except OSError as error:
        return str(error.strerror) if is_disk_full_error(error) else ""
    return ""


def _write_test_data(file: BinaryIO, size: int) -> None:
    block = os.urandom(min(size, _PROBE_BLOCK_BYTES))  # some file systems compress zeros
    file.writelines(block[: size - start] for start in range(0, size, len(block)))
    file.flush()
    os.fsync(file.fileno())  # a network file system reports a full disk only now


def stop_if_disk_is_full(run_dir: Path, attempt: Attempt, last_output: str) -> None:
    """Note an attempt that has just ended as a stop, if it has broken off for lack of room.

    Raises:
        DiskFullError: it has.
    """
    cause = _find_cause(run_dir, attempt, last_output)
    if not cause:
        return
    if not _needed_bytes(cause) and (newest := max(complete_checkpoints(run_dir), default=None)):
        cause += f"; {_describe_room(measure_paths([newest]).bytes)}"  # another write has failed before the next save
    _release_reserve(SweepFolder(run_dir.parent), cause)
    reason = f"{DISK_FULL}: {cause}"
    with contextlib.suppress(OSError):
        write_final_status(run_dir, "stopped", reason, EXIT_STOPPED)
    with contextlib.suppress(OSError):
        append_attempt(run_dir, replace(attempt, how="stopped", reason=reason))
    raise DiskFullError(cause)


def _find_cause(run_dir: Path, attempt: Attempt, last_output: str) -> str:
    """Return the evidence that an attempt has broken off for lack of room; empty if there is none."""
    status = read_status(run_dir)
    if status.get("state") == "done":
        return ""
    if status.get("heartbeat", 0) < attempt.began:  # it is that of an earlier attempt
        status = {}
    if status.get("state") == "stopped" and "exit_code" not in status:
        return ""
    for line in (*str(status.get("error", "")).splitlines(), *status.get("last_lines", ()), last_output):
        if _FULL_DISK_WORDS.search(line):
            return str(line).strip().removeprefix("structlearn: ")
    # A full disk may have swallowed the message, and torch.save names no cause.
    if problem := probe_room(run_dir):
        return f"the run ended with code {attempt.code}, and a test write into its folder then failed ({problem})"
    return ""


def report_full_disk(folder: SweepFolder, error: BaseException) -> None:
    """Say why a job ends, in its log and in the sweep's folder."""
    _release_reserve(folder, str(error))
    command = f"structlearn retry {shlex.quote(str(folder.path))}"
    print_notice(f"{DISK_FULL}: {str(error).rstrip('.')}. After that is fixed, {command} continues")


def _release_reserve(folder: SweepFolder, cause: str) -> None:
    """Let `sweep/disk-full` take the reserve's place. It keeps the cause with the largest checkpoint."""
    if (known := _needed_bytes(_read_cause(folder))) and known >= _needed_bytes(cause):
        return
    with contextlib.suppress(OSError):
        os.truncate(folder.metadata / RESERVE_FILE, 0)
        (folder.metadata / RESERVE_FILE).replace(folder.metadata / DISK_FULL_FILE)
    with contextlib.suppress(OSError):
        (folder.metadata / DISK_FULL_FILE).write_text(cause, encoding="utf-8", errors="backslashreplace")


def describe_full_disk(folder: SweepFolder) -> str:
    """Return what shows that the sweep lacks room now, or that a job has lacked it; empty if nothing does."""
    if problem := probe_room(folder.metadata):
        return f"{DISK_FULL}: a test write into {folder.path} has just failed ({problem})"
    if not (folder.metadata / DISK_FULL_FILE).exists():
        return ""
    cause = _read_cause(folder)
    return f"a job has ended because {DISK_FULL}" + (f": {cause}" if cause else "")
