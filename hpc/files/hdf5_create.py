"""Creation of HDF5 files on a disk that may be full. Nothing else lets the HDF5 library write.

The HDF5 library does not survive a failed write: h5py raises RuntimeError instead of OSError, complains about every
open object, and the process may crash at exit (seen with HDF5 2.0). So HDF5 writes through a file object whose writes
never fail, instead of its own driver. The first error is stored, and raised once HDF5 is done. This is free: h5py
passes its buffers without a copy.
"""

import io
import os
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import IO, Any

import h5py

from structlearn.hpc.files.record_packed_copy import append_packed_copy


@contextmanager
def create_hdf5_file(path: Path, newest: str = "v110", packed: IO[bytes] | None = None) -> Iterator[Any]:
    """Create an HDF5 file, and fsync it when the context exits.

    Args:
        path: the file's path.
        newest: the newest HDF5 version that may be needed to read the file. Objects created here need 1.10; copied
            objects may need a later one.
        packed: holds the packed copy to append (`record_packed_copy.py`) by the time the context exits.

    Raises:
        OSError: the file exists, or cannot be written (a full disk, for instance). A partial file is left behind.
    """
    with path.open("x+b", buffering=0) as raw:
        file = _DeferredErrorFile(raw)
        with h5py.File(file, "w", libver=("v110", newest)) as hdf5:
            yield hdf5
        if file.failure is not None:
            raise file.failure
        if packed is not None:
            with os.fdopen(raw.fileno(), "r+b", closefd=False) as buffered:
                append_packed_copy(buffered, packed)
        os.fsync(raw.fileno())


class _DeferredErrorFile(io.RawIOBase):
    """A file for h5py whose writes never fail: ``failure`` keeps the first error."""

    def __init__(self, raw: IO[bytes]) -> None:
        self._raw = raw
        self.failure: OSError | None = None

    def seek(self, offset: int, whence: int = os.SEEK_SET) -> int:
        return self._raw.seek(offset, whence)

    def readinto(self, buffer: Any) -> int:
        """Read into a buffer. Bytes that were not written read as zeros, as with HDF5's own driver."""
        start = self._raw.tell()
        found = os.pread(self._raw.fileno(), len(buffer), start)
        buffer[:] = found + bytes(len(buffer) - len(found))
        return len(buffer)

    def write(self, data: Any) -> None:
        left = memoryview(data)
        try:
            while left and self.failure is None:
                left = left[self._raw.write(left) :]  # one call writes 2 GiB at most
        except OSError as error:
            self.failure = error

    def truncate(self, size: int) -> None:  # type: ignore[override]
        try:
            if self.failure is None:
                self._raw.truncate(size)
        except OSError as error:
            self.failure = error
