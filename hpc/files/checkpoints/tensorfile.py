"""A nested state in one HDF5 file, with checksums of every byte.

The file is plain HDF5, which any HDF5 reader can open. The tensors are under /tensors, contiguous and uncompressed
(weights barely compress, and it costs a factor of ten in speed); the state's structure is in /skeleton, as JSON text.
HDF5 reads a flipped bit without complaint, and its library may crash on damaged metadata. So the checksums are outside
the file, in the entry that :func:`write_state` returns and the manifest stores: a crc32 of each tensor, and one
of all bytes between the tensors. :func:`read_state` checks the latter before HDF5 opens the file.
"""

import json
import os
import zlib
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from io import BufferedReader
from pathlib import Path
from typing import Any, Final

import numpy as np
import torch

from structlearn.hpc.files.checkpoints.hdf5_headers import build_frame
from structlearn.hpc.files.checkpoints.snapshot import DTYPE_NAMES, STORAGE_DTYPES, Snapshot, take_snapshot
from structlearn.hpc.files.checkpoints.state_tree import unflatten_state
from structlearn.hpc.locks.hdf5_unlocked import open_unlocked

FORMAT: Final = "structlearn checkpoint"
VERSION: Final = 1

_DTYPES_BY_NAME: Final = {name: kind for kind, name in DTYPE_NAMES.items()}
_MIN_THREADED_BYTES: Final = 1 << 24
"""File size from which it pays to compute the checksums in a second thread."""


class DamagedFileError(Exception):
    """A file does not match its manifest entry: it is truncated, altered, foreign, or of another version."""


def write_state(path: Path, state: Any) -> dict[str, Any]:
    """Write a nested state, or its :class:`Snapshot`, to a new file, and fsync it.

    Returns:
        The manifest entry that :func:`read_state` needs: size, checksums, and each tensor's offset and shape (JSON).

    Raises:
        OSError: the file cannot be written (a full disk, for instance).
        TypeError: the state holds something other than plain values and tensors.
    """
    skeleton, arrays, dtypes = state if isinstance(state, Snapshot) else take_snapshot(state)
    text = json.dumps(skeleton, check_circular=False).encode()
    datasets = {f"tensors/{name}": array for name, array in arrays.items()}
    before, after, offsets = build_frame(
        datasets | {"skeleton": np.frombuffer(text, np.uint8)}, "tensors", FORMAT, VERSION
    )
    size = offsets["skeleton"] + len(text) + len(after)
    contents = [array.data for array in arrays.values()]
    with ThreadPoolExecutor(1) as pool, path.open("xb", buffering=1 << 16) as file:
        # zlib releases the GIL, so the checksums overlap with the write
        checksums = pool.map(zlib.crc32, contents) if size >= _MIN_THREADED_BYTES else map(zlib.crc32, contents)
        file.writelines([before, *contents, text, after])
        file.flush()
        os.fsync(file.fileno())
    entries = {
        name: {
            "offset": offsets[f"tensors/{name}"],
            "bytes": array.nbytes,
            "crc32": checksum,
            "dtype": dtypes[name],
            "shape": list(array.shape),
        }
        for (name, array), checksum in zip(arrays.items(), checksums, strict=True)
    }
    return {"size": size, "rest_crc32": zlib.crc32(before + text + after), "tensors": entries}


def read_state(path: Path, entry: dict[str, Any]) -> Any:
    """Read the nested state in a file, and verify it against the file's manifest entry.

    Raises:
        DamagedFileError: says what is wrong.
    """
    try:
        size = path.stat().st_size
        if size != entry["size"]:
            raise DamagedFileError(f"{path.name}: {size} bytes, but {entry['size']} were written")
        with path.open("rb") as file:
            if _rest_crc32(file.fileno(), size, entry["tensors"]) != entry["rest_crc32"]:
                raise DamagedFileError(f"{path.name}: altered since it was written (its structure's checksum differs)")
        return unflatten_state(_read_skeleton(path), _read_tensors(path, entry["tensors"]))
    except FileNotFoundError:
        raise DamagedFileError(f"{path.name}: missing") from None
    except (OSError, RuntimeError, KeyError, ValueError, TypeError) as error:
        raise DamagedFileError(f"{path.name}: not a checkpoint file ({error})") from error


def _as_bytes(array: "np.ndarray[Any, Any]") -> memoryview:
    return array.reshape(-1).view(np.uint8).data


def _read_skeleton(path: Path) -> Any:
    with open_unlocked(path) as file:
        found = (file.attrs.get("format"), file.attrs.get("version"))
        if found != (FORMAT, VERSION):
            raise DamagedFileError(f"{path.name}: format {found[0]!r}, version {found[1]}; this reads {VERSION}")
        return json.loads(file["skeleton"][()].tobytes())


def _read_tensors(path: Path, entries: dict[str, Any]) -> dict[str, torch.Tensor]:
    """Read the tensors by their offsets: h5py takes 0.3 ms for a dataset, however small."""
    tensors: dict[str, torch.Tensor] = {}

    def contents(file: BufferedReader) -> Iterator[memoryview]:
        for name, entry in entries.items():
            kind = _DTYPES_BY_NAME[entry["dtype"]]
            tensor = torch.empty(entry["shape"], dtype=STORAGE_DTYPES.get(kind, kind))
            content = _as_bytes(tensor.numpy())
            file.seek(entry["offset"] if content else 0)
            if len(content) != entry["bytes"] or file.readinto(content) != len(content):
                raise DamagedFileError(f"{path.name}: tensor {name}: its size differs from the one written")
            tensors[name] = tensor if kind not in STORAGE_DTYPES else tensor.view(kind)
            yield content

    with path.open("rb") as file, ThreadPoolExecutor(1) as pool:
        threaded = sum(entry["bytes"] for entry in entries.values()) >= _MIN_THREADED_BYTES
        checksums = pool.map(zlib.crc32, contents(file)) if threaded else map(zlib.crc32, contents(file))
        for (name, entry), checksum in zip(entries.items(), checksums, strict=True):
            if checksum != entry["crc32"]:
                raise DamagedFileError(f"{path.name}: tensor {name}: its checksum differs from the one written")
    return tensors


def _rest_crc32(descriptor: int, size: int, entries: dict[str, Any]) -> int:
    """Return the checksum of all bytes that belong to no tensor."""
    checksum, position = 0, 0
    extents = sorted((entry["offset"], entry["bytes"]) for entry in entries.values() if entry["bytes"])
    for offset, length in [*extents, (size, 0)]:
        while position < offset:
            block = os.pread(descriptor, min(offset - position, 1 << 20), position)
            if not block:
                raise ValueError("it ends too early")
            checksum = zlib.crc32(block, checksum)
            position += len(block)
        position = max(position, offset + length)
    return checksum
