"""Staging: copying a packed file to each node's local disk before training starts.

The order of events:

1. One rank per node starts the copy in a thread.
2. Every few seconds all ranks gather the status of all copies. So no collective runs into its deadline while the ranks
   are alive, and a dead rank is noticed by all.
3. When no copy is running any more, each rank returns its node's copy. A node whose copy failed, for example because
   its disk is full, reads from the original location.
"""

import os
import re
import shutil
import socket
import threading
import time
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any, Final, Literal

import numpy as np

from structlearn.hpc.images.packed_file import PackedFile, is_same_file, read_at, write_at
from structlearn.hpc.images.thread_map import map_in_threads
from structlearn.hpc.locks.flock import acquire_flock
from structlearn.hpc.locks.private_files import allowed_mode_of_copy
from structlearn.hpc.machine.job_memory import is_in_memory, job_memory_bytes
from structlearn.hpc.runtime.console import format_bytes, format_count
from structlearn.hpc.runtime.errors import RunError

POLL_EVERY_S: Final = 2.0
"""Seconds between two gathers of the copies' status."""
REPORT_EVERY_S: Final = 30.0
STALL_S: Final = 300.0
"""Seconds without progress after which a copy is abandoned."""
BLOCK_BYTES: Final = 1 << 22
CHECKED_IMAGES: Final = 100
"""Images of a copy whose checksums are compared."""
MAX_MEMORY_SHARE: Final = 0.5
"""Fraction of the job's memory that a copy in RAM may take."""


def stage_on_nodes(
    source: Path,
    folder: str,
    *,
    copies: bool,
    gather: Callable[[Any, str], list[Any]],
    log: Callable[[str], None],
) -> Path:
    """Copy a packed file to a folder on this node. Return the copy, or the original if copying fails.

    An existing complete copy of the same file is reused. Collective: all ranks call this.

    Args:
        source: the packed file.
        folder: a folder on the node's local disk; environment variables such as $TMPDIR are expanded.
        copies: whether this rank copies; one rank per node does.
        gather: returns every rank's value on all ranks, such as ``Communicator.gather``.
        log: called with messages for the user about progress and failures.
    """
    host = socket.gethostname()
    copy = _BackgroundCopy(source, folder) if copies else None
    last_logged = time.monotonic()
    while True:
        local_status = None if copy is None else {"host": host, **copy.report(POLL_EVERY_S)}
        reports = [report for report in gather(local_status, "copy the images to the nodes' own disks") if report]
        if all(report["state"] != "copying" for report in reports):
            break
        if time.monotonic() >= last_logged + REPORT_EVERY_S:
            slowest = min(reports, key=lambda report: report["fraction"])
            log(
                f"copying {source.name} to {format_count(len(reports), 'node')}: "
                f"{slowest['fraction']:.0%} on {slowest['host']}"
            )
            last_logged = time.monotonic()
    for report in reports:
        if report["state"] == "failed":
            log(f"data.stage: {report['host']} reads {source} itself: {report['reason']}")
    here = [Path(report["path"]) for report in reports if report["host"] == host and report["state"] == "done"]
    staged = next((path for path in here if path.is_file()), source)
    if staged != source and is_in_memory(staged.parent):
        size = format_bytes(staged.stat().st_size)
        log(f"data.stage: {staged.parent} is in RAM, so the copy's {size} count against the job's memory")
    return staged


class _BackgroundCopy:
    """A copy that runs in a background thread."""

    def __init__(self, source: Path, folder: str) -> None:
        self._source, self._folder = source, folder
        self._state: Literal["copying", "done", "failed"] = "copying"
        self._path, self._reason, self._fraction = "", "", 0.0
        self._last_progress = time.monotonic()
        self._ended, self._given_up = threading.Event(), False
        threading.Thread(target=self._run, name="stage", daemon=True).start()

    def report(self, patience_s: float) -> dict[str, Any]:
        """Wait up to `patience_s` for the copy to end, and return its status."""
        ended = self._ended.wait(patience_s)
        if not ended and time.monotonic() >= self._last_progress + STALL_S:
            self._given_up = True
        if self._given_up:
            return {"state": "failed", "reason": f"nothing was copied for {STALL_S:.0f} s", "path": "", "fraction": 0.0}
        return {"state": self._state, "reason": self._reason, "path": self._path, "fraction": self._fraction}

    def _run(self) -> None:
        try:
            self._path = str(ensure_copy(self._source, self._folder, self._record_progress))
            self._state = "done"
        except Exception as error:  # noqa: BLE001 - whatever it is: all ranks wait for the end of this copy
            self._reason = getattr(error, "strerror", None) or str(error) or type(error).__name__
            self._state = "failed"
        finally:
            self._ended.set()

    def _record_progress(self, fraction: float) -> None:
        if self._given_up:
            raise RunError("given up")  # the run has begun, and needs the disks itself
        if fraction != self._fraction:
            self._fraction, self._last_progress = fraction, time.monotonic()


def ensure_copy(source: Path, folder: str, on_progress: Callable[[float], None]) -> Path:
    """Return a copy of a packed file in a folder, creating it if necessary. Safe to call from several processes.

    Args:
        source: the packed file.
        folder: the folder; environment variables are expanded.
        on_progress: called with the fraction that has been copied.

    Raises:
        RunError: there is not enough space or memory, or the copy differs from the original.
        OSError: the folder cannot be written.
    """
    packed = PackedFile(source)
    where = Path(os.path.expandvars(folder)).expanduser()
    if unset := re.findall(r"\$\{?(\w+)", str(where)):
        raise RunError(f"the variable {unset[0]} of {folder} is not set here")
    where.mkdir(parents=True, exist_ok=True)
    path = where / f"{source.stem}-{packed.identity()[:16]}.h5"  # different files of the same name do not collide
    while not _is_complete_copy(path, packed):
        _copy_or_wait(packed, path, on_progress)
    return path


def _copy_or_wait(packed: PackedFile, path: Path, on_progress: Callable[[float], None]) -> None:
    """Copy a file, or wait while another process does."""
    size = packed.path.stat().st_size
    unfinished = path.with_name(f"{path.name}.part")
    mode = 0o644 & allowed_mode_of_copy(packed.path, path.parent)
    descriptor = os.open(unfinished, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, mode)
    try:
        while not acquire_flock(descriptor, POLL_EVERY_S):
            on_progress(os.fstat(descriptor).st_size / size)
        if is_same_file(descriptor, unfinished):  # else the other process has finished, and this is its copy: hands off
            _copy_locked(packed, path, unfinished, descriptor, on_progress)
    finally:
        os.close(descriptor)


def _copy_locked(
    packed: PackedFile, path: Path, unfinished: Path, descriptor: int, on_progress: Callable[[float], None]
) -> None:
    """Write the copy. The caller holds the lock of the unfinished file, so no other process touches it."""
    try:
        if not _is_complete_copy(path, packed):  # else another process had finished before this one began
            _write_copy(packed, unfinished, descriptor, on_progress)
            unfinished.rename(path)
    finally:
        if is_same_file(descriptor, unfinished):
            unfinished.unlink()


def _write_copy(packed: PackedFile, path: Path, descriptor: int, on_progress: Callable[[float], None]) -> None:
    os.ftruncate(descriptor, 0)
    size, free = packed.path.stat().st_size, shutil.disk_usage(path.parent).free
    if free < size:
        raise RunError(f"{path.parent} has {format_bytes(free)} free, and {format_bytes(size)} are needed")
    if is_in_memory(path.parent) and size > MAX_MEMORY_SHARE * (memory := job_memory_bytes()):
        raise RunError(
            f"{path.parent} is in RAM, where the copy would take {format_bytes(size)} of the job's "
            f"{format_bytes(memory)}; name a folder on a disk, or ask for {format_bytes(int(size / MAX_MEMORY_SHARE))}"
        )
    with packed.path.open("rb", buffering=0) as file:
        for begin, _ in map_in_threads(partial(_copy_block, file.fileno(), descriptor), range(0, size, BLOCK_BYTES)):
            on_progress(begin / size)
    os.fsync(descriptor)
    if not _is_complete_copy(path, packed):
        raise RunError(f"{path} is not like the file it was copied from; see that the disk is sound")


def _copy_block(source: int, target: int, begin: int) -> None:
    """Copy one block. Many are copied concurrently, because a parallel file system has many servers."""
    write_at(target, read_at(source, BLOCK_BYTES, begin), begin)


def _is_complete_copy(path: Path, packed: PackedFile) -> bool:
    """Return whether a file is a complete copy, by its size, its tables with all checksums, and some of its images."""
    try:
        if path.stat().st_size != packed.path.stat().st_size:
            return False
        copy = PackedFile(path)
        indices = np.unique(np.linspace(0, len(copy.listing) - 1, CHECKED_IMAGES).astype(int)).tolist()
        return copy.identity() == packed.identity() and all(
            copy.is_intact(index, copy.read(index)) for index in indices
        )
    except RunError, OSError:
        return False
