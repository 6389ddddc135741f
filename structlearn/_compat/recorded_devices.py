"""The devices of a run whose checkpoint does not list them."""

import json
from pathlib import Path

from structlearn.hpc.locks.hdf5_unlocked import open_unlocked


def earlier_devices(record: Path) -> list[str]:
    """Return the one kind of device that such a run's record names: that of rank 0 in its last attempt."""
    try:
        with open_unlocked(record) as file:
            return [json.loads(file.attrs["versions"])["hardware"]]
    except OSError, KeyError, ValueError:
        return ["not recorded"]
