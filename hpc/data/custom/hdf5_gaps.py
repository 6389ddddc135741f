"""Refuse HDF5 datasets with values that are missing. HDF5 reads those as its fill value, without an error."""

import math
import os
from collections.abc import Iterator
from contextlib import suppress
from itertools import islice
from pathlib import Path
from typing import Any, Final

import h5py

from structlearn.hpc.data.reading.own_generators import find_instances
from structlearn.hpc.runtime.errors import ConfigError

_MAX_MEMBERS: Final = 100
"""A group with more members may have one for each sample, and opening all of them would take long."""


def check_hdf5_complete(part: Any, name: str) -> None:
    """Raise ConfigError if a split, or a user's Dataset, holds an HDF5 dataset with missing values.

    A Dataset may read only the written rows of a longer array, or only some arrays of a file. So in these, only a lost
    source counts.

    Args:
        part: what the data function has returned for one split.
        name: that function, for the message.
    """
    rows = None
    if not isinstance(part, tuple | list | dict):
        rows = 0
        with suppress(Exception):  # a stream has no length
            rows = len(part)
    for found in find_instances((h5py.Dataset, h5py.Group), part):
        if not found.id.valid:
            continue
        is_group = isinstance(found, h5py.Group)
        for dataset in map(found.get, islice(found, _MAX_MEMBERS)) if is_group else [found]:
            if isinstance(dataset, h5py.Dataset) and dataset.shape and dataset.size:
                is_all_read = not is_group and rows in {None, len(dataset)}
                if problem := _find_gap(dataset, is_all_read=is_all_read):
                    raise ConfigError(f"{name}: {problem}")


def _find_gap(dataset: h5py.Dataset, *, is_all_read: bool) -> str:
    """Say which values a dataset lacks, if any. One that was created with a `fillvalue` need not be written."""
    where = f"{dataset.name} in {dataset.file.filename}"
    has_fill_value = dataset.id.get_create_plist().fill_value_defined() == h5py.h5d.FILL_VALUE_USER_DEFINED
    if is_all_read and not has_fill_value and not _is_written(dataset):
        return (
            f"parts of {where} were never written, and would be read as zeros; write the file again or, if zeros are "
            f"meant, create the dataset with fillvalue=0"
        )
    sizes: dict[tuple[str, str], int] = {}
    for source in _fixed_sources(dataset):
        key = source.file_name.replace("%%", "%"), source.dset_name.replace("%%", "%")
        sizes[key] = sizes.get(key, 0) + source.vspace.get_select_npoints()
    for (file_name, source_name), size in sizes.items():
        lost = f"{where} takes values from {source_name} in {file_name}, which is missing or unreadable; restore it"
        path = next((path for path in _source_paths(dataset, file_name) if path.is_file()), None)
        if path is None:
            return lost
        try:
            with h5py.File(path, "r") as file:
                inner = file[source_name]
                if problem := _find_gap(inner, is_all_read=is_all_read and size >= inner.size):
                    return problem
        except OSError, KeyError:
            return lost
    return ""


def _is_written(dataset: h5py.Dataset) -> bool:
    if dataset.is_virtual:
        sources = _fixed_sources(dataset)
        may_grow = len(sources) < len(dataset.virtual_sources())
        return may_grow or bool(sum(source.vspace.get_select_npoints() for source in sources) >= dataset.size)
    if dataset.chunks is None:
        return bool(dataset.external or dataset.id.get_storage_size())
    chunks = math.prod(math.ceil(size / side) for size, side in zip(dataset.shape, dataset.chunks, strict=True))
    return bool(dataset.id.get_num_chunks() >= chunks)


def _fixed_sources(dataset: h5py.Dataset) -> list[Any]:
    """Return the sources of a virtual dataset, without those of unlimited size, which may not exist yet."""

    def is_unlimited(space: Any) -> bool:
        if space.get_select_type() != h5py.h5s.SEL_HYPERSLABS or not space.is_regular_hyperslab():
            return False
        _, _, count, block = space.get_regular_hyperslab()
        return h5py.h5s.UNLIMITED in (*count, *block)

    return (
        [source for source in dataset.virtual_sources() if not is_unlimited(source.vspace)]
        if dataset.is_virtual
        else []
    )


def _source_paths(dataset: h5py.Dataset, file_name: str) -> Iterator[Path]:
    """Yield the places in which HDF5 looks for a source file, in its order."""
    own, source = Path(os.fsdecode(dataset.file.filename)), Path(file_name)
    if file_name == ".":
        yield own
        return
    if source.is_absolute():
        yield source
        source = Path(source.name)
    prefixes = os.environ.get("HDF5_VDS_PREFIX", "").split(os.pathsep)
    prefixes.append(os.fsdecode(dataset.id.get_access_plist().get_virtual_prefix()))
    for prefix in filter(None, prefixes):
        yield Path(prefix.replace("${ORIGIN}", str(own.parent)), source)
    yield from (own.parent / source, source, own.resolve().parent / source)
