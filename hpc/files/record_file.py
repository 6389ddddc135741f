"""The columns of a record, and the writing of its file, without torch. `record_layout.py` describes the format."""

import io
import platform
from importlib import metadata
from pathlib import Path
from typing import Any, Final, NamedTuple

import numpy as np

from structlearn.hpc.files.hdf5_create import create_hdf5_file
from structlearn.hpc.files.record_layout import TABLES
from structlearn.hpc.files.record_packed_copy import pack_record
from structlearn.hpc.files.secret_hider import SecretHider
from structlearn.hpc.locks.atomic_write import replacing_atomically

SCHEMA_VERSION: Final = 1

COLUMNS: Final = {name: {key: each.type for key, each in group.fields.items()} for name, group in TABLES.items()}
"""Every table's columns and their types, in order. All times are in seconds."""

OPTIONAL_COLUMNS: Final = {
    table: frozenset(name for name, field in group.fields.items() if field.optional) for table, group in TABLES.items()
}
"""Columns that not every run can fill. Rows may omit them, and files lack them while they are all nan."""


class RecordContents(NamedTuple):
    """Attributes of a record's file, and the datasets of each of its groups."""

    attributes: dict[str, Any]
    groups: dict[str, dict[str, np.ndarray[Any, Any]]]

    def write(self, path: Path) -> None:
        """Replace the record's file, without secrets. Raises OSError if that fails; the old file then stays."""
        attributes, groups = self._without_secrets()
        datasets = {f"{name}/{key}": array for name, arrays in groups.items() for key, array in arrays.items()}
        copy = pack_record(attributes, dict.fromkeys(groups) | datasets)
        with (
            replacing_atomically(path, only_writer=True) as temporary,
            create_hdf5_file(temporary, packed=io.BytesIO(copy)) as file,
        ):
            for name, value in attributes.items():
                file.attrs[name] = np.bytes_(value.encode()) if isinstance(value, str) else value
            for name, arrays in groups.items():
                group = file.create_group(name)
                for column, array in arrays.items():
                    group.create_dataset(column, data=array, fletcher32=len(array) > 0)

    def _without_secrets(self) -> RecordContents:
        hider = SecretHider(numbered=False)
        hider.learn_record(self.attributes, self.groups.get("changes", {}))
        if not hider.has_found:
            return self
        attributes = {
            name: hider.edit(name, value.encode()).decode() if isinstance(value, str) else value
            for name, value in self.attributes.items()
        }
        groups = {name: dict(arrays) for name, arrays in self.groups.items()}
        for arrays in groups.values():
            for column, array in arrays.items():
                if array.dtype.kind == "S":
                    arrays[column] = np.array([hider.edit(column, item) for item in array], "S")
        return RecordContents(attributes, groups)


def software_versions(mpi: str) -> dict[str, str]:
    """Return the versions of Python, of the libraries a run uses, and of the MPI library."""
    found = {"python": platform.python_version(), "machine": platform.machine(), "mpi": mpi}
    for name in ("structlearn", "torch", "numpy", "h5py", "mpi4py"):
        try:
            found[name] = metadata.version(name)
        except metadata.PackageNotFoundError:
            found[name] = "not installed"
    return found
