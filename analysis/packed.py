"""The two storage forms of a record behind one interface, so that the same validation applies to both.

A record or a collected file is HDF5, optionally followed by a packed copy that is faster to read (docs/record.md has
its layout). The copy is used only if the checksum of the whole file matches; an edited or damaged file is read as HDF5.
"""

from __future__ import annotations

import json
import math
import os
import zlib
from typing import IO, TYPE_CHECKING, Any, Final

import numpy as np

if TYPE_CHECKING:
    from collections.abc import Iterator

MARK: Final = b"SLPACK1\n"
_BLOCK: Final = 2**20


def copy_in(file: IO[bytes]) -> bytes:
    """Return a file's packed copy; empty if it has none, or has changed since. Raises ValueError if it is truncated."""
    end = int.from_bytes(file.read(36)[28:], "little")  # of the HDF5 part, by its superblock
    if end >= (whole := file.seek(0, os.SEEK_END)):
        return b""
    file.seek(end)
    if not MARK.startswith(file.read(len(MARK))):
        return b""
    size, start = int.from_bytes(file.read(8), "little"), file.tell()
    if start + size + 4 > whole:
        raise ValueError("truncated file")
    file.seek(0)
    checksum = 0
    for place in range(0, start, _BLOCK):
        checksum = zlib.crc32(file.read(min(_BLOCK, start - place)), checksum)
    copy = file.read(size)
    return copy if file.read(5) == zlib.crc32(copy, checksum).to_bytes(4, "little") else b""


def unpack(copy: bytes) -> Iterator[tuple[dict[str, Any], dict[str, Any]]]:
    """Yield each entry of a packed copy: its JSON header, and its arrays by path, where None marks a group."""
    place = 0
    while place < len(copy):
        start, place = place, copy.index(b"\n", place) + 1
        about = dict(json.loads(copy[start:place]))
        nodes = dict(about.pop("nodes"))
        for name, layout in nodes.items():
            if layout is not None:
                dtype, shape = layout
                array = np.frombuffer(copy, dtype, math.prod(shape), place)
                nodes[name] = array if len(shape) == 1 else array.reshape(shape)
                place += array.nbytes
        yield about, nodes
