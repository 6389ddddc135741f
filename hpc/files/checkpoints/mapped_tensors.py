"""Tensors that are mapped from a temporary file, and take memory only while they are read."""

import mmap
import os
from contextlib import suppress
from pathlib import Path
from tempfile import TemporaryFile
from typing import IO, Final
from weakref import WeakSet

import torch
from torch import Tensor

MIN_BYTES: Final = 1 << 18
"""Smaller tensors stay in memory."""
_mappings: Final = WeakSet[mmap.mmap]()


def release_pages() -> None:
    """Give back the memory of all mapped tensors. They are read from their files again when they are next used."""
    for mapping in _mappings:
        with suppress(OSError):  # locked memory stays
            mapping.madvise(mmap.MADV_DONTNEED)


class MappedFile:
    """A file without a name, which lasts as long as its tensors. Close it after the last is written.

    Args:
        folder: where it is created; None: under `TMPDIR`.
        nbytes: the total size of the tensors. Room that stays unused takes no disk space.
    """

    def __init__(self, folder: Path | None, nbytes: int) -> None:
        self._file: IO[bytes] | None = None
        self._used = 0
        size = nbytes + (1 + nbytes // MIN_BYTES) * mmap.PAGESIZE  # each tensor starts a page
        try:
            self._file = TemporaryFile(dir=folder)  # noqa: SIM115
            self._file.truncate(size)
            self._mapping = mmap.mmap(self._file.fileno(), size)
            _mappings.add(self._mapping)
        except OSError:
            self.close()

    def copy(self, tensor: Tensor) -> Tensor:
        """Return a copy of a dense tensor on the CPU: in the file, or in memory if it is small or the disk fails."""
        mapped = self.write(tensor)
        return tensor.clone() if mapped is None else mapped

    def write(self, tensor: Tensor) -> Tensor | None:
        """Like :meth:`copy`, but return None in place of a copy in memory."""
        offset = self._used + -self._used % mmap.PAGESIZE
        if self._file is None or not MIN_BYTES <= tensor.nbytes <= len(self._mapping) - offset:
            return None
        try:
            self._file.seek(offset)
            self._file.write(tensor.contiguous().view(-1).view(torch.uint8).numpy().data)
            self._file.flush()
            os.fsync(self._file.fileno())  # a network file system reports a full disk only now
        except OSError:
            self.close()
            return None
        self._used = offset + tensor.nbytes
        values = torch.frombuffer(self._mapping, dtype=tensor.dtype, count=tensor.numel(), offset=offset)
        return values.view(tensor.shape)

    def close(self) -> None:
        """Stop writing. The tensors stay valid."""
        if self._file is not None:
            with suppress(OSError):  # it would repeat a write that has failed
                self._file.close()
        self._file = None
