"""The kinds of node on which a script's ranks have run, in any attempt. Each kind is a file in the run's folder."""

import hashlib
from contextlib import suppress
from pathlib import Path
from typing import Final

from structlearn.hpc.files.hardware_names import describe_node
from structlearn.hpc.locks.atomic_write import write_atomically
from structlearn.hpc.run_folder import LOGS_DIR

_DEVICES_DIR: Final = Path(LOGS_DIR, "devices")


def note_device(run_dir: Path, description: str) -> None:
    """Add a kind of node, unless it is known. Any number of ranks may do so at once."""
    path = run_dir / _DEVICES_DIR / f"{hashlib.sha256(description.encode()).hexdigest()[:12]}.txt"
    with suppress(OSError):  # a briefly full disk must not keep the script from starting
        if not path.exists():
            path.parent.mkdir(parents=True, exist_ok=True)
            write_atomically(path, description, durable=False)


def note_this_node(run_dir: Path) -> None:
    """Add the kind of node on which this process runs."""
    note_device(run_dir, describe_node())


def read_devices(run_dir: Path) -> list[str]:
    """Return the kinds so far, sorted."""
    return sorted({path.read_text(encoding="utf-8") for path in (run_dir / _DEVICES_DIR).glob("*.txt")} - {""})
