"""The two storage forms of a record behind one interface, so that the same validation applies to both.

A record or a collected file is HDF5, optionally followed by a packed copy that is faster to read.
The copy is used only if the checksum of the whole file matches; an edited or damaged file is read as HDF5.

`hpc/files/record_packed_copy.py` describes and writes the packed copy. It has its own reader, because neither package
may import the other. tests/contract/test_packed_copy.py holds the two to the same behavior.
"""

import json
import math
import os
import zlib
from collections.abc import Iterator
from typing import IO, Any, Final, Protocol

import h5py
import numpy as np

PACKED_MAGIC: Final = b"SLPACK1\n"
_CHECKSUM_BLOCK_BYTES: Final = 2**20


def read_packed_copy(file: IO[bytes]) -> bytes:
    """Return a file's packed copy; empty if it has none, or has changed since. Raises ValueError if it is truncated."""
    end = int.from_bytes(file.read(36)[28:], "little")  # of the HDF5 part, by its superblock
    if end >= (file_size := file.seek(0, os.SEEK_END)):
        return b""
    file.seek(end)
    if not PACKED_MAGIC.startswith(file.read(len(PACKED_MAGIC))):
        return b""
    size, start = int.from_bytes(file.read(8), "little"), file.tell()
    if start + size + 4 > file_size:
        raise ValueError("truncated file")
    file.seek(0)
    checksum = 0
    for offset in range(0, start, _CHECKSUM_BLOCK_BYTES):
        checksum = zlib.crc32(file.read(min(_CHECKSUM_BLOCK_BYTES, start - offset)), checksum)
    copy = file.read(size)
    return copy if file.read(5) == zlib.crc32(copy, checksum).to_bytes(4, "little") else b""


def unpack_entries(copy: bytes) -> Iterator[tuple[dict[str, Any], dict[str, Any]]]:
    """Yield each entry of a packed copy: its JSON header, and its arrays by path, where None marks a group."""
    offset = 0
    while offset < len(copy):
        start, offset = offset, copy.index(b"\n", offset) + 1
        header = dict(json.loads(copy[start:offset]))
        nodes = dict(header.pop("nodes"))
        for name, layout in nodes.items():
            if layout is not None:
                dtype, shape = layout
                array = np.frombuffer(copy, dtype, math.prod(shape), offset)
                nodes[name] = array if len(shape) == 1 else array.reshape(shape)
                offset += array.nbytes
        yield header, nodes


class StoredRecord(Protocol):
    """A record that has not been validated yet.

    Attributes:
        attributes: Its attributes, as Python values.
        config: The parsed value of the YAML attribute `config`; None if it has not been parsed yet.
    """

    attributes: dict[str, Any]
    config: Any

    def __contains__(self, name: str) -> bool: ...

    def is_group(self, name: str) -> bool:
        """Return whether there is a group at a path."""

    def array(self, name: str) -> np.ndarray | None:
        """Return the dataset at a path; None if there is none."""

    def below(self, name: str) -> list[str]:
        """Return the paths of all datasets within a group, relative to it, in the order of their names."""


class Hdf5Record(StoredRecord):
    """A record in an open HDF5 file.

    This uses h5py's low-level API: for a short column, creating a `Dataset` takes longer than reading it.
    """

    def __init__(self, group: h5py.Group) -> None:
        self._group, self._id = group, group.id
        self.attributes = {name: to_python_value(value) for name, value in group.attrs.items()}
        self.config = None

    def __contains__(self, name: str) -> bool:
        return name.encode() in self._id

    def is_group(self, name: str) -> bool:
        """Return whether there is a group at a path."""
        return isinstance(self._open_node(name), h5py.h5g.GroupID)

    def array(self, name: str) -> np.ndarray | None:
        """Read a dataset."""
        if not isinstance(node := self._open_node(name), h5py.h5d.DatasetID):
            return None
        shape, dtype = node.shape, node.dtype
        if not shape or dtype.kind not in "iuf":
            return np.asarray(self._group[name][()])
        values: np.ndarray = np.zeros(shape, dtype)
        node.read(h5py.h5s.ALL, h5py.h5s.ALL, values)
        return values

    def below(self, name: str) -> list[str]:
        """List the datasets within a group."""
        found: list[str] = []
        if self.is_group(name):
            self._group[name].visit(found.append)
        return [each for each in found if not self.is_group(f"{name}/{each}")]

    def _open_node(self, name: str) -> Any:
        try:
            return h5py.h5o.open(self._id, name.encode())
        except KeyError:
            return None


class PackedRecord(StoredRecord):
    """A record's packed copy."""

    def __init__(self, copy: bytes) -> None:
        ((about, self._nodes),) = unpack_entries(copy)
        self.attributes, self.config = dict(about["attributes"]), about["config"]

    def __contains__(self, name: str) -> bool:
        return name in self._nodes

    def is_group(self, name: str) -> bool:
        """Return whether there is a group at a path."""
        return name in self._nodes and self._nodes[name] is None

    def array(self, name: str) -> np.ndarray | None:
        """Return a view of a dataset."""
        return self._nodes.get(name)

    def below(self, name: str) -> list[str]:
        """List the datasets within a group."""
        found = [path for path, array in self._nodes.items() if array is not None and path.startswith(f"{name}/")]
        return [path.removeprefix(f"{name}/") for path in sorted(found, key=lambda path: path.split("/"))]


def to_python_value(value: Any) -> Any:
    """Convert a numpy scalar or bytes, as h5py returns them, to an ordinary Python value."""
    if isinstance(value, bytes):
        return value.decode("utf-8", errors="replace")
    return value.item() if isinstance(value, np.generic) else value
