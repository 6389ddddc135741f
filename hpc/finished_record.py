"""What a complete record tells about its run. A scratch disk that deletes unread files may have left nothing else."""

import json
import math
from pathlib import Path
from typing import Any, NamedTuple

from structlearn.hpc.locks.hdf5_unlocked import open_unlocked
from structlearn.hpc.runtime.io_retry import is_file_system_error, retry_reads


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
        if not path.is_file():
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


def _status(attributes: dict[str, Any], epochs: dict[str, list[Any]]) -> dict[str, Any]:
    names = ("state", "run_id", "ended_by", "failed", "world_size", "monitor", "answer_epoch")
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
    return status


def _plain(value: Any) -> Any:
    if isinstance(value, bytes):
        return value.decode()
    return value.tolist() if hasattr(value, "tolist") else value
