"""The columns of a record, and the writing of its file, without torch. `record.py` describes the format."""

import io
from pathlib import Path
from typing import Any, Final, NamedTuple

import numpy as np

from structlearn.hpc.files.atomic_replace import replacing_atomically
from structlearn.hpc.files.hdf5_create import create_hdf5_file
from structlearn.hpc.files.record_packed_copy import pack_record

SCHEMA_VERSION: Final = 1

COLUMNS: Final[dict[str, dict[str, type]]] = {
    "epochs": {
        "epoch": int,
        "step": int,
        "seconds": float,
        "train_loss": float,
        "valid_loss": float,
        "valid_accuracy": float,
        "test_loss": float,
        "test_accuracy": float,
        "parameters": int,
        "lr": float,
        "valid_top5_accuracy": float,
        "test_top5_accuracy": float,
        "valid_task_loss": float,
        "test_task_loss": float,
        "flops": float,
    },
    "exchange": {
        "rank": int,
        "sent": int,
        "received": int,
        "skipped": int,
        "bytes_sent": int,
        "mass": float,
        "seconds_blocked": float,
    },
    "profile": {
        "data": float,
        "forward": float,
        "backward": float,
        "optimizer": float,
        "exchange": float,
        "evaluate": float,
        "checkpoint": float,
    },
    "steps": {"step": int, "loss": float},
    "consensus": {"step": int, "error": float},
    "ranks": {"rank": int, "valid_loss": float, "valid_accuracy": float, "test_loss": float, "test_accuracy": float},
    "resized": {"step": int, "ranks_before": int, "ranks": int},
    "lost": {"step": int, "rank": int, "survivors": int, "mass": float, "seconds": float},
    "noise": {"step": int, "batch": int, "signal": float, "variance": float},
    "smoothness": {"step": int}
    | dict.fromkeys(("lr", "loss", "loss_low", "loss_high", "change_low", "change_high", "smoothness"), float),
    "sizes": {"size": float, "answer_epoch": int},
}
"""Every table's columns and their types, in order. All times are in seconds."""

OPTIONAL_COLUMNS: Final = frozenset({"valid_task_loss", "test_task_loss", "flops"})
"""Columns that not every run can fill. Rows may omit them, and files lack them while they are all nan."""


class RecordContents(NamedTuple):
    """Attributes of a record's file, and the datasets of each of its groups."""

    attributes: dict[str, Any]
    groups: "dict[str, dict[str, np.ndarray[Any, Any]]]"

    def write(self, path: Path) -> None:
        """Replace the record's file. Raises OSError where it cannot be written; the old file then stays."""
        datasets = {f"{name}/{key}": array for name, arrays in self.groups.items() for key, array in arrays.items()}
        copy = pack_record(self.attributes, dict.fromkeys(self.groups) | datasets)
        with replacing_atomically(path) as temporary, create_hdf5_file(temporary, packed=io.BytesIO(copy)) as file:
            for name, value in self.attributes.items():
                file.attrs[name] = np.bytes_(value.encode()) if isinstance(value, str) else value
            for name, arrays in self.groups.items():
                group = file.create_group(name)
                for column, array in arrays.items():
                    group.create_dataset(column, data=array, fletcher32=len(array) > 0)
