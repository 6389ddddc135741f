"""A user's large arrays that stay in their files: memory-mapped arrays and tensors, and HDF5 datasets."""

import math
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Any

import h5py
import numpy as np
from torch import Tensor

from structlearn.hpc.data.custom.hdf5_rows import Hdf5Rows
from structlearn.hpc.data.reading import lazy_rows
from structlearn.hpc.data.reading.lazy_rows import LazyRows, Rows
from structlearn.hpc.data.reading.overlapped_reads import read_overlapped
from structlearn.hpc.data.stratified_sampling import Indices
from structlearn.hpc.runtime.errors import ConfigError, RunError


def is_stored(values: Any) -> bool:
    """Return whether values are a large array of numbers in a file. A single column, such as classes, is held."""
    if isinstance(values, Tensor):
        with suppress(TypeError, RuntimeError):  # it is sparse, on a GPU, or of a type that numpy lacks
            values = values.numpy()
    if not isinstance(values, np.ndarray | h5py.Dataset) or values.dtype.kind not in "biuf":
        return False
    if values.nbytes <= lazy_rows.MAX_HELD_BYTES or math.prod(values.shape[1:]) == 1:
        return False
    return isinstance(values, np.memmap | h5py.Dataset) or _is_mapped(values.ctypes.data)


def _is_mapped(address: int) -> bool:
    """Return whether Linux has a file at this address. A tensor or a view does not know where its memory is from."""
    with suppress(OSError):
        for line in Path("/proc/self/maps").read_bytes().splitlines():
            span, _, _, _, inode, *_ = line.split()
            start, end = span.split(b"-")
            if int(start, 16) <= address < int(end, 16):
                return inode != b"0"
    return False


def convert_rows(values: Any, convert: Callable[..., Tensor], what: str) -> Rows:
    """Convert an array at once or, if it is stored, whenever rows are read. `convert` is like `to_input_tensor`."""
    if not is_stored(values):
        return convert(values, what)
    read_rows = Hdf5Rows(values).read if isinstance(values, h5py.Dataset) else partial(_read_mapped, np.asarray(values))

    def read(index: Indices) -> Tensor:
        try:
            rows = read_rows(index)
        except OSError as error:  # only h5py raises it
            raise RunError(f"{what} cannot be read from {values.file.filename}: {error}") from error
        try:
            return convert(rows, what)
        except ConfigError:  # its message counts from the first of these rows
            for number, row in zip(index, rows, strict=True):
                convert(row[None], f"{what} in sample {number}", single=True)
            raise

    return LazyRows(read, len(values))


def _read_mapped(values: np.ndarray[Any, Any], index: Indices) -> Any:
    """Read rows in any order. numpy copies them without the GIL, so the page faults of several threads overlap."""
    if np.ptp(index) < 2 * len(index):  # the kernel reads ahead
        return values[index]
    rows = np.empty((len(index), *values.shape[1:]), values.dtype)

    def copy_rows(some: slice) -> None:
        rows[some] = values[index[some]]

    read_overlapped(copy_rows, len(index))
    return rows


def slow_storage_notes(values: Any) -> tuple[str, ...]:
    """Return a note if reading a row of these arrays, which may be in dicts and tuples, reads many other rows."""
    if isinstance(values, dict | tuple):
        return sum(map(slow_storage_notes, values.values() if isinstance(values, dict) else values), ())
    if not (isinstance(values, h5py.Dataset) and values.chunks and values.chunks[0] > 16 and is_stored(values)):
        return ()
    note = (
        f"data: {values.name} in {values.file.filename} is stored in chunks of {values.chunks[0]:,} rows, so "
        f"reading samples in random order is slow; write a chunk for each row, or return dataset[:] to hold it"
    )
    return (note,)
