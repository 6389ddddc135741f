"""Shard markers: files by which each rank's writer thread tells rank 0's that its shard is on disk.

Files are used because writer threads may not call MPI, and the ranks may not synchronize again until the next
checkpoint, perhaps hours later.
"""

import json
import threading
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

from structlearn.hpc.locks.atomic_write import write_atomically
from structlearn.hpc.locks.fence import confirm_ownership


def write_marker(folder: Path, rank: int, files: dict[str, Any]) -> None:
    """Write a rank's marker, which holds the manifest entries of its files."""
    write_atomically(folder / _marker_name(rank), json.dumps(files), durable=False)


def collect_markers(folder: Path, size: int, stop_waiting: threading.Event, timeout_s: float) -> dict[str, Any] | None:
    """Return the manifest entries of ranks 1, 2, ...; None if some are missing at the timeout or at ``stop_waiting``.

    It lists the folder, because a network file system may cache a failed lookup of a single name for a minute.
    """
    names = {_marker_name(rank) for rank in range(1, size)}
    try:
        if names and not poll_until(lambda: names <= {path.name for path in folder.iterdir()}, stop_waiting, timeout_s):
            return None
        return {file: entry for name in names for file, entry in json.loads((folder / name).read_bytes()).items()}
    except OSError, ValueError:
        return None


def remove_markers(folder: Path, size: int) -> None:
    """Remove all markers."""
    for rank in range(1, size):
        confirm_ownership()
        (folder / _marker_name(rank)).unlink(missing_ok=True)


def poll_until(condition: Callable[[], bool], stop_waiting: threading.Event, timeout_s: float) -> bool:
    """Poll a condition with backoff until it holds, the time is up, or ``stop_waiting`` is set. Return its value."""
    began = time.monotonic()
    while not condition():
        waited = time.monotonic() - began
        if waited >= timeout_s or stop_waiting.wait(min(0.002 + waited / 4, 1.0)):
            return condition()
    return True


def _marker_name(rank: int) -> str:
    return f".rank-{rank:04d}.json"
