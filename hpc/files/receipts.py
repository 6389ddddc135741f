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

from structlearn.hpc.config.fence import confirm
from structlearn.hpc.config.folder import write_atomically


def give(folder: Path, rank: int, files: dict[str, Any]) -> None:
    """Write a rank's marker, which holds the manifest entries of its files."""
    write_atomically(folder / _name(rank), json.dumps(files), durable=False)


def collect(folder: Path, size: int, enough: threading.Event, patience_s: float) -> dict[str, Any] | None:
    """Return the manifest entries of ranks 1, 2, ...; None if some are missing at the timeout or at ``stop_waiting``.

    It lists the folder, because a network file system may cache a failed lookup of a single name for a minute.
    """
    names = {_name(rank) for rank in range(1, size)}
    try:
        if names and not poll(lambda: names <= {path.name for path in folder.iterdir()}, enough, patience_s):
            return None
        return {file: entry for name in names for file, entry in json.loads((folder / name).read_bytes()).items()}
    except (OSError, ValueError):
        return None


def remove(folder: Path, size: int) -> None:
    """Remove all markers."""
    for rank in range(1, size):
        confirm()
        (folder / _name(rank)).unlink(missing_ok=True)


def poll(there: Callable[[], bool], enough: threading.Event, patience_s: float) -> bool:
    """Poll a condition with backoff until it holds, the time is up, or ``stop_waiting`` is set. Return its value."""
    began = time.monotonic()
    while not there():
        waited = time.monotonic() - began
        if waited >= patience_s or enough.wait(min(0.002 + waited / 4, 1.0)):
            return there()
    return True


def _name(rank: int) -> str:
    return f".rank-{rank:04d}.json"
