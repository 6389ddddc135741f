"""Rows that stay in a file, and operations that treat them and a tensor alike."""

import zlib
from collections.abc import Callable, Iterator
from typing import Any, Final

import numpy as np
import numpy.typing as npt
import torch
from torch import Tensor

MAX_HELD_BYTES: Final = 1 << 24
"""Arrays and texts up to this size are read into memory, where a step gets its batch sooner."""
BLOCK_VALUES: Final = 1 << 19
"""Values that are read at once in a pass over all rows."""


class LazyRows:
    """A read-only stand-in for a tensor (N, ...) whose rows are read when they are needed.

    Args:
        read: returns the rows with these indices, of which there is at least one.
        count: N, at least 1.
        checksum: stands for the values in a fingerprint; None: they are read for it.
    """

    def __init__(
        self, read: Callable[[npt.NDArray[np.int64]], Tensor], count: int, checksum: int | None = None
    ) -> None:
        first = read(np.zeros(1, np.int64))
        self.read, self.checksum = read, checksum
        self.shape, self.dtype = torch.Size((count, *first.shape[1:])), first.dtype
        self.ndim, self.nbytes = first.ndim, count * first.nbytes

    def __len__(self) -> int:
        return self.shape[0]

    def __getitem__(self, rows: int | slice) -> Tensor:
        chosen = range(len(self))[rows]
        if isinstance(chosen, int):
            return self.read(np.array([chosen]))[0]
        return self.read(np.arange(chosen.start, chosen.stop, chosen.step))

    def index_select(self, dim: int, index: Tensor) -> Tensor:
        """Read the rows with these indices."""
        assert dim == 0
        return self.read(index.long().numpy())

    def to(self, device: torch.device) -> Tensor:
        """Read all rows onto a device. The host holds one block at a time."""
        whole = torch.empty(self.shape, dtype=self.dtype, device=device)
        for place, block in zip(row_blocks(whole), row_blocks(self), strict=True):
            place.copy_(block)
        return whole


Rows = Tensor | LazyRows


def row_blocks(rows: Any, values: int | None = None) -> Iterator[Any]:
    """Yield consecutive slices of a tensor, an array or lazy rows, each of about so many values."""
    step = max(1, (values or BLOCK_VALUES) // max(1, torch.Size(rows.shape[1:]).numel()))
    for start in range(0, len(rows), step):
        yield rows[start : start + step]


def select_rows(rows: Rows, index: Tensor) -> Rows:
    """Return the rows with these indices. Lazy rows stay lazy."""
    if isinstance(rows, Tensor):
        return rows.index_select(0, index)
    if not len(index):
        return rows[:1][:0]
    chosen = index.numpy()
    checksum = None if rows.checksum is None else zlib.crc32(chosen.astype(np.int64).data, rows.checksum)
    return LazyRows(lambda wanted: rows.read(chosen[wanted].astype(np.int64)), len(chosen), checksum)


def map_rows(function: Callable[[Tensor], Tensor], rows: Rows) -> Rows:
    """Apply a function that treats each row by itself. Lazy rows stay lazy, and keep their checksum."""
    if isinstance(rows, Tensor):
        return function(rows)
    return LazyRows(lambda wanted: function(rows.read(wanted)), len(rows), rows.checksum)
