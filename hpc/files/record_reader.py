"""Read a run's record in today's form, whichever release has written it. It needs no torch."""

import json
from pathlib import Path
from typing import TYPE_CHECKING, Any

from structlearn.hpc.config import yaml_io
from structlearn.hpc.locks.hdf5_unlocked import open_unlocked
from structlearn.migrations.record import upgrade_attributes, upgrade_record

if TYPE_CHECKING:
    from structlearn.hpc.files.record_file import RecordContents


def read_record(path: Path) -> "RecordContents":
    """Read all of a record, so that it can be written again. Raises what h5py raises for a damaged file."""
    from structlearn.hpc.files.record_file import RecordContents  # loads h5py

    with open_unlocked(path) as file:
        attributes = _decode_attributes(file)
        groups: dict[str, dict[str, Any]] = {name: {} for name in file}
        names: list[str] = []
        file.visit(names.append)
        for name in names:
            if hasattr(file[name], "dtype"):
                group, _, column = name.partition("/")
                groups[group][column] = file[name][()]
    is_script = "logged" in attributes  # its keys may mean anything
    config = {} if is_script else yaml_io.parse_yaml(attributes["config"], str(path))
    attributes, inferred = upgrade_record(attributes, config, groups)
    return RecordContents(attributes, groups | inferred)


def read_recorded_devices(path: Path) -> list[str]:
    """Return the kinds of device on which a run has trained; `not recorded` if its record does not tell."""
    try:
        with open_unlocked(path) as file:
            return list(json.loads(upgrade_attributes(_decode_attributes(file))["devices"]))
    except OSError, KeyError, ValueError:
        return ["not recorded"]


def _decode_attributes(file: Any) -> dict[str, Any]:
    return {name: value.decode() if isinstance(value, bytes) else value for name, value in file.attrs.items()}
