"""The packed copy that is appended to a record or a collected file, so that `analysis` can load it quickly.

Through h5py and PyYAML a short record takes about 7 ms, nearly all for its many small objects. The copy is one line of
JSON followed by the raw arrays. HDF5 ignores data after its own end. A checksum covers the whole file, so the copy is
used only while the HDF5 part is unchanged; a separate cache file would be slow the first time, and could go stale.
`analysis/records/storage.py` is the reader.

## Packed copy

A record or a collected file may end with a copy of its content, which `structlearn.analysis.load` reads about ten times
as fast. HDF5 and its tools ignore it. If any byte of the file has changed, `load` reads the HDF5 part instead. A file
that ends inside the copy is rejected as truncated.

The copy is optional, and editing a record makes it unusable. Records with more than 1 MiB of numbers never have one.
`structlearn collect` packs all others, so collect such a sweep once and load the file.

| bytes after HDF5's end-of-file address | content (little-endian) |
|---|---|
| 8 | `SLPACK1` and a line feed |
| 8 | length of the entries |
| that length | the entries: each a line of JSON, then the bytes of its arrays |
| 4 | CRC-32 of everything before it, from the file's first byte |

An entry's key `nodes` lists the paths in order, each with its numpy dtype and shape, or null for a group. A record has
one entry, with `attributes` and the parsed `config` (or null). A collected file has one per packed run, with `id`,
`sha256` and `bytes`. Its arrays are the bytes of the record's entry, of `status.json` and of `inference.json`.
"""

import json
import os
import struct
import zlib
from collections.abc import Mapping
from contextlib import suppress
from functools import lru_cache
from typing import IO, Any, Final

import numpy as np
import yaml

from structlearn.hpc.config.yaml_limits import YamlStructureError, verify_structure
from structlearn.hpc.finished_record import PACKED_MAGIC

MAX_PACKED_BYTES: Final = 2**20
"""Size of a record's arrays above which it gets no copy, which would save little and double the bytes written."""
_HEAD: Final = struct.Struct("<8sQ")
_CHECKSUM: Final = struct.Struct("<I")
_LOADER: Final[Any] = getattr(yaml, "CSafeLoader", yaml.SafeLoader)

Nodes = Mapping[str, "np.ndarray[Any, Any] | None"]
"""Datasets by their paths; None is a group."""


def pack_nodes(metadata: Mapping[str, Any], nodes: Nodes) -> bytes:
    """Return a JSON line with `metadata` and each array's dtype and shape, followed by the arrays' bytes."""
    layout = {name: None if array is None else (array.dtype.str, array.shape) for name, array in nodes.items()}
    line = json.dumps({**metadata, "nodes": layout}, separators=(",", ":")).encode()
    return b"".join([line, b"\n", *(array.tobytes() for array in nodes.values() if array is not None)])


def pack_record(attributes: Mapping[str, Any], nodes: Nodes) -> bytes:
    """Return a record's packed copy; empty if it is large, or holds more than numbers and fixed-length strings."""
    plain = {name: _to_builtin(value) for name, value in attributes.items()}
    arrays = [array for array in nodes.values() if array is not None]
    if (
        sum(array.nbytes for array in arrays) > MAX_PACKED_BYTES
        or not all(array.dtype.kind in "iufS" for array in arrays)
        or not all(isinstance(value, str | int | float) for value in plain.values())
    ):
        return b""
    return pack_nodes({"attributes": plain, "config": _parse_config(str(plain.get("config")))}, nodes)


def append_packed_copy(file: IO[bytes], copy: IO[bytes]) -> None:
    """Append a copy, unless it is empty, to a complete HDF5 file that is open for buffered reading and writing."""
    if not (size := copy.seek(0, os.SEEK_END)):
        return
    file.seek(0, os.SEEK_END)
    file.write(_HEAD.pack(PACKED_MAGIC, size))
    checksum = 0
    for part in (file, copy):
        part.seek(0)
        while block := part.read(2**20):
            checksum = zlib.crc32(block, checksum)
            if part is copy:
                file.write(block)
    file.write(_CHECKSUM.pack(checksum))


def extract_packed_copy(content: bytes) -> bytes:
    """Return a file's packed copy; empty if there is none or the file has changed. Raises ValueError if truncated."""
    end = int.from_bytes(content[28:36], "little")  # of the HDF5 part, by its superblock
    head, copy = content[end : end + _HEAD.size], content[end + _HEAD.size : -_CHECKSUM.size]
    if not head or not PACKED_MAGIC.startswith(head[: len(PACKED_MAGIC)]):
        return b""
    if not copy or len(copy) < _HEAD.unpack(head)[1]:
        raise ValueError("truncated file")
    return copy if content.endswith(_CHECKSUM.pack(zlib.crc32(content[: -_CHECKSUM.size]))) else b""


def _to_builtin(value: Any) -> Any:
    if isinstance(value, bytes):
        return value.decode(errors="replace")
    return value.item() if isinstance(value, np.generic) else value


@lru_cache(maxsize=1)
def _parse_config(config: str) -> Any:
    """Parse a YAML text as `analysis` would; None if that fails, or the value does not survive a JSON round trip."""
    with suppress(
        yaml.YAMLError, YamlStructureError, ValueError, TypeError, LookupError, AttributeError, RecursionError
    ):
        verify_structure(config, _LOADER)
        value = yaml.load(config, _LOADER)  # noqa: S506 - a safe one
        if json.loads(json.dumps(value)) == value:
            return value
    return None
