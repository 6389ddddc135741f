"""Rows of an HDF5 dataset in any order.

h5py lets one thread into HDF5 at a time, so its reads cannot overlap. If the storage is slow, threads therefore first
bring each row's bytes into the page cache, where HDF5 then finds them.
"""

import math
import os
import threading
from array import array
from typing import Any, Final

import h5py
import numpy as np

from structlearn.hpc.data.reading.overlapped_reads import read_overlapped
from structlearn.hpc.data.stratified_sampling import Indices

_SIEVE_BYTES: Final = 1 << 16
"""HDF5 reads at least this much of a dataset without chunks."""


class Hdf5Rows:
    """Read the rows of a dataset. Several threads may do so at once."""

    def __init__(self, dataset: h5py.Dataset) -> None:
        self._dataset = dataset
        self._row_bytes = dataset.nbytes // len(dataset)
        self._chunks, self._offset, file = dataset.chunks, dataset.id.get_offset(), dataset.file
        self._descriptor = file.id.get_vfd_handle() if file.driver == "sec2" else None
        self._chunk_table: Indices | None = None
        self._table_lock = threading.Lock()

    def read(self, index: Indices) -> Any:
        """Return the rows with these indices. Raises OSError."""
        rows, places = np.unique(index, return_inverse=True)
        if rows[-1] - rows[0] < 2 * len(rows):
            return self._read_sorted(rows)[places]
        found = np.empty((len(rows), *self._dataset.shape[1:]), self._dataset.dtype)
        cached = np.zeros(len(rows), np.bool_)

        def read_now(some: slice) -> None:
            found[some] = self._read_sorted(rows[some])

        def cache_row(number: int) -> None:
            self._cache_row(int(rows[number]))
            cached[number] = True

        read_overlapped(read_now, len(rows), cache_row)
        if cached.any():
            found[cached] = self._read_sorted(rows[cached])
        return found[places]

    def _read_sorted(self, rows: Indices) -> Any:
        """Read rows by increasing indices, as h5py needs them. A slice is much faster than those."""
        if rows[-1] - rows[0] < 16 * len(rows):
            return self._dataset[rows[0] : rows[-1] + 1][rows - rows[0]]
        return self._dataset[rows]

    def _cache_row(self, row: int) -> None:
        """Read the bytes of a row past HDF5, if they are in the dataset's own file."""
        if self._descriptor is not None:
            for offset, size in self._byte_ranges(row):
                os.pread(self._descriptor, size, offset)

    def _byte_ranges(self, row: int) -> list[list[int]]:
        """Return each (offset, size) that HDF5 reads for a row; none for a virtual or an external dataset."""
        if self._chunks is None:
            size = max(self._row_bytes, _SIEVE_BYTES)
            return [] if self._offset is None else [[self._offset + row * self._row_bytes, size]]
        with self._table_lock:
            if self._chunk_table is None:
                self._chunk_table = _list_chunks(self._dataset)
        ranges: list[list[int]] = self._chunk_table[row // self._chunks[0]].tolist()
        return ranges


def _list_chunks(dataset: h5py.Dataset) -> Indices:
    """Return offset and size of all chunks, as (chunks along the rows, chunks of a row, 2).

    Asking for a single chunk would take as long, because HDF5 searches through all of them.
    """
    listed = array("q")
    if hasattr(dataset.id, "chunk_iter"):  # HDF5 has it from 1.12.3 on
        dataset.id.chunk_iter(lambda chunk: listed.extend((*chunk.chunk_offset, chunk.byte_offset, chunk.size)))
    chunks = np.array(listed, np.int64).reshape(-1, dataset.ndim + 2)
    counts = [math.ceil(size / side) for size, side in zip(dataset.shape, dataset.chunks, strict=True)]
    table = np.zeros((*counts, 2), np.int64)
    table[tuple((chunks[:, :-2] // dataset.chunks).T)] = chunks[:, -2:]
    return table.reshape(counts[0], -1, 2)
