"""Receipts: files by which the ranks' writers tell rank 0's that their part of a checkpoint is on the disk.

The writers may not call MPI, and the ranks themselves meet next at the next checkpoint, perhaps hours later.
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
    """Leave the manifest's entries for the files of a rank."""
    write_atomically(folder / _name(rank), json.dumps(files), durable=False)


def collect(folder: Path, size: int, enough: threading.Event, patience_s: float) -> dict[str, Any] | None:
    """Return the entries of all ranks but 0; None if some are missing after a time, or when ``enough`` is set.

    It lists the folder: a network file system may remember for a minute that a single name was not there.
    """
    names = {_name(rank) for rank in range(1, size)}
    try:
        if names and not poll(lambda: names <= {path.name for path in folder.iterdir()}, enough, patience_s):
            return None
        return {file: entry for name in names for file, entry in json.loads((folder / name).read_bytes()).items()}
    except (OSError, ValueError):
        return None


def remove(folder: Path, size: int) -> None:
    """Remove all receipts."""
    for rank in range(1, size):
        confirm()
        (folder / _name(rank)).unlink(missing_ok=True)


def poll(there: Callable[[], bool], enough: threading.Event, patience_s: float) -> bool:
    """Return whether something is there within a time, or when ``enough`` is set. It asks less and less often."""
    began = time.monotonic()
    while not there():
        waited = time.monotonic() - began
        if waited >= patience_s or enough.wait(min(0.002 + waited / 4, 1.0)):
            return there()
    return True


def _name(rank: int) -> str:
    return f".rank-{rank:04d}.json"
