"""Whether a record is complete, and what it tells about its run.

A copy to a full disk may have cut it short, and a scratch disk that deletes unread files may have left nothing else.
"""

import json
import math
import os
import zlib
from pathlib import Path
from typing import Any, Final, NamedTuple

from structlearn.hpc.locks.hdf5_unlocked import open_unlocked
from structlearn.hpc.runtime.io_retry import is_file_system_error, retry_reads
from structlearn.hpc.runtime.path_checks import is_existing_file

PACKED_MAGIC: Final = b"SLPACK1\n"
"""The first bytes of the copy that may follow a record's HDF5 part; see `files/record_packed_copy.py`."""
_SUPERBLOCK_START: Final = b"\x89HDF\r\n\x1a\n\x03"
"""HDF5's signature, and the version of the superblock with which records are written."""


class FinishedRecord(NamedTuple):
    """What stands in for the run's `status.json`, and the text of its `config.yaml`."""

    status: dict[str, Any]
    config: str


@retry_reads
def read_finished_record(path: Path) -> FinishedRecord | None:
    """Read the record of a run that is done; None if it is missing, damaged or unfinished.

    Raises:
        UnreadableFileError: the file system fails, so the record may be complete.
    """
    try:
        if not is_existing_file(path):
            return None
        with open_unlocked(path) as file:
            attributes = {name: _plain(value) for name, value in file.attrs.items()}
            if attributes["state"] != "done":
                return None
            epochs = {name: column[()].tolist() for name, column in file["epochs"].items()}
        return FinishedRecord(_status(attributes, epochs), attributes["config"])
    except (OSError, LookupError, ValueError, TypeError, RuntimeError) as error:
        if is_file_system_error(error):
            raise
        return None


def is_record_damaged(path: Path, *, verify_checksum: bool) -> bool:
    """Return whether a record is cut short or overwritten. Raises OSError if the file system fails.

    `status` asks this for every finished run, and h5py takes milliseconds for each. So the file's size is compared with
    the lengths in its headers, and HDF5 only judges a file that is not as a run writes it.

    Args:
        path: the record.
        verify_checksum: also read the whole file, if it has a packed copy and so a checksum.
    """
    with path.open("rb", buffering=0) as file:
        superblock = file.read(36)
        if not superblock.startswith(_SUPERBLOCK_START):
            return not _is_readable_as_hdf5(path)
        size, hdf5_end = file.seek(0, os.SEEK_END), int.from_bytes(superblock[28:], "little")
        if size <= hdf5_end or len(superblock) < 36:
            return size != hdf5_end
        file.seek(hdf5_end)
        header = file.read(16)
        if PACKED_MAGIC.startswith(header[:8]):
            if size < hdf5_end + 16 + int.from_bytes(header[8:], "little") + 4:
                return True
            if not verify_checksum:
                return False
            file.seek(0)
            content = file.readall()
            if zlib.crc32(content[:-4]) == int.from_bytes(content[-4:], "little"):
                return False
    return not _is_readable_as_hdf5(path)  # an edited record is valid, although its packed copy is not


def _is_readable_as_hdf5(path: Path) -> bool:
    """Read every attribute and dataset, which makes HDF5 verify their checksums. Raises the file system's OSError."""
    try:
        with open_unlocked(path) as file:
            names = ["/"]
            file.visit(names.append)
            for name in names:
                node = file[name]
                dict(node.attrs)
                if hasattr(node, "dtype"):
                    node[()]
    except (OSError, LookupError, ValueError, TypeError, RuntimeError) as error:
        if is_file_system_error(error):
            raise
        return False
    return True


def _status(attributes: dict[str, Any], epochs: dict[str, list[Any]]) -> dict[str, Any]:
    names = ("state", "run_id", "ended_by", "failed", "world_size", "monitor", "answer_epoch", "code_checksum")
    status = {name: attributes[name] for name in names if attributes.get(name)}
    if "logged" in attributes:  # a script
        status["logged"] = json.loads(attributes["logged"]).get("last", {})
    numbers = epochs["epoch"]
    if not numbers:
        return status
    status |= {name: epochs[name][-1] for name in ("epoch", "step", "seconds")}
    status["epochs"] = numbers[-1]
    selected = numbers.index(status["answer_epoch"]) if status.get("answer_epoch") in numbers else -1
    for name, column in epochs.items():
        if name.startswith(("valid_", "test_")) or name in {"parameters", "flops"}:
            status[name] = column[selected] if math.isfinite(column[selected]) else None
    logged = status.get("logged", {})  # a script's status has its last values
    return status | {name: value for name, value in logged.items() if name.startswith(("valid_", "test_"))}


def _plain(value: Any) -> Any:
    if isinstance(value, bytes):
        return value.decode()
    return value.tolist() if hasattr(value, "tolist") else value
