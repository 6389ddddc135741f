"""Read HDF5 files without file locks, which many cluster file systems do not support."""

from pathlib import Path
from typing import Any


def open_unlocked(path: Path, **options: Any) -> Any:
    """Open an HDF5 file for reading, with further options of ``h5py.File``.

    HDF5 can be told not to lock since 1.10.7 and 1.12.1. Earlier versions lock, unless HDF5_USE_FILE_LOCKING is FALSE.
    """
    import h5py  # not at the start of every command

    version = h5py.version.hdf5_version_tuple
    chooses = version >= (1, 12, 1) or (1, 10, 7) <= version < (1, 11)
    return h5py.File(path, "r", locking=False if chooses else None, **options)
