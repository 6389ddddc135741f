"""A nested state in one HDF5 file, with checksums of every byte.

The file is plain HDF5, which any HDF5 reader can open. The tensors are under /tensors, contiguous and uncompressed
(weights barely compress, and it costs a factor of ten in speed); the state's structure is in /skeleton, as JSON text.
HDF5 reads a flipped bit without complaint, and its library may crash on damaged metadata. So the checksums are outside
the file, in the entry that :func:`write_state` returns and the manifest stores: a crc32 of each tensor, and one
of all bytes between the tensors. :func:`read_state` checks the latter before HDF5 opens the file.
"""

import json
import math
import os
import zlib
from collections.abc import Callable, Collection, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from typing import Any, Final

import numpy as np
import torch

from structlearn.hpc.files.checkpoints.hdf5_headers import ARRAYS_OFFSET, build_frame
from structlearn.hpc.files.checkpoints.snapshot import DTYPE_NAMES, STORAGE_DTYPES, Snapshot, view_state
from structlearn.hpc.locks.hdf5_unlocked import open_unlocked
from structlearn.hpc.runtime.io_retry import is_file_system_error, retry_reads
from structlearn.torch_utils.state_tree import LazyState, materialize, unflatten_state

FORMAT: Final = "structlearn checkpoint"
VERSION: Final = 2
READABLE_VERSIONS: Final = (1, 2)

_DTYPES_BY_NAME: Final = {name: kind for kind, name in DTYPE_NAMES.items()}
_MIN_THREADED_BYTES: Final = 1 << 20
"""Size of a tensor from which it pays to compute its checksum in a second thread."""


class DamagedFileError(Exception):
    """A file does not match its manifest entry: it is truncated, altered, foreign, or of another version."""


def write_state(path: Path, state: Any, mode: int = 0o666) -> dict[str, Any]:
    """Write a nested state, or its :class:`Snapshot`, to a new file with at most the permissions `mode`, and fsync it.

    Returns:
        The manifest entry that :func:`read_state` needs: size, checksums, and each tensor's offset and shape (JSON).
        Links to other files still need :func:`resolve_links`.

    Raises:
        OSError: the file cannot be written (a full disk, for instance).
        TypeError: the state holds something other than plain values and tensors.
    """
    skeleton, arrays, dtypes, links = state if isinstance(state, Snapshot) else view_state(state)
    text = json.dumps(skeleton, check_circular=False).encode()
    datasets, entries = dict[str, Any](), dict[str, Any]()
    with ThreadPoolExecutor(1) as pool, open(path, "xb", 1 << 16, opener=partial(os.open, mode=mode)) as file:
        file.seek(ARRAYS_OFFSET)
        for name, array in arrays:
            checksum = _start_crc32(array.data, pool)
            file.write(array.data)
            entries[name] = {"bytes": array.nbytes, "crc32": checksum(), "dtype": dtypes[name], "shape": [*array.shape]}
            datasets[f"tensors/{name}"] = np.broadcast_to(np.zeros((), array.dtype), array.shape)  # holds no memory
        datasets["skeleton"] = np.frombuffer(text, np.uint8)
        targets = {f"tensors/{name}": (link.file, f"tensors/{link.path}") for name, link in links.items()}
        before, after, offsets = build_frame(datasets, "tensors", FORMAT, VERSION, targets)
        file.writelines([text, after])
        size = file.tell()
        file.seek(0)
        file.write(before)
        file.flush()
        os.fsync(file.fileno())
    for name, entry in entries.items():
        entry["offset"] = offsets[f"tensors/{name}"]
    entries |= {name: link._asdict() if link.file else entries[link.path] for name, link in links.items()}
    return {"size": size, "rest_crc32": zlib.crc32(before + text + after), "tensors": entries}


def resolve_links(files: dict[str, Any]) -> None:
    """Complete the entries of tensors that another file stores, given the entries of all files by their names."""
    for entry in files.values():
        for tensor in entry["tensors"].values():
            if "file" in tensor:
                tensor.update(files[tensor["file"]]["tensors"][tensor["path"]])


def read_state(path: Path, entry: dict[str, Any], lazy: Collection[str] = ()) -> Any:
    """Read the nested state in a file, and verify it against the file's manifest entry.

    The dicts at the paths `lazy` are verified too, but stay on disk.

    Raises:
        DamagedFileError: says what is wrong.
        UnreadableFileError: the file system keeps failing.
    """
    if lazy:
        with _reporting_damage(path):
            state = materialize(open_state(path, entry), lazy)
            prefixes = tuple(f"{part}/" for part in lazy)
            _verify_tensors(path, entry, [name for name in entry["tensors"] if name.startswith(prefixes)])
        return state
    tensors, checksums = {}, {}
    with _reporting_damage(path), ThreadPoolExecutor(1) as pool:
        _verify_structure(path, entry)
        skeleton = _read_skeleton(path)
        for name, stored in entry["tensors"].items():
            tensors[name], content = _read_tensor(path, name, stored)
            checksums[name] = _start_crc32(content, pool)
        for name, checksum in checksums.items():
            _verify_checksum(path, name, entry["tensors"][name], checksum())
        return unflatten_state(skeleton, tensors)


def open_state(path: Path, entry: dict[str, Any]) -> LazyState:
    """Like :func:`read_state` for a dict, but read and verify each tensor only when it is looked up."""

    def read(name: str) -> torch.Tensor:
        tensor, content = _read_tensor(path, name, entry["tensors"][name])
        _verify_checksum(path, name, entry["tensors"][name], zlib.crc32(content))
        return tensor

    with _reporting_damage(path):
        _verify_structure(path, entry)
        return LazyState(_read_skeleton(path), read)


def verify_file(path: Path, entry: dict[str, Any]) -> None:
    """Raise DamagedFileError unless every byte of a file is as it was written. It needs neither memory nor torch."""
    with _reporting_damage(path):
        _verify_structure(path, entry)
        _verify_tensors(path, entry, [name for name, stored in entry["tensors"].items() if "file" not in stored])


@retry_reads
def _verify_tensors(path: Path, entry: dict[str, Any], names: list[str]) -> None:
    for name in names:
        stored = entry["tensors"][name]
        holder = path.with_name(stored.get("file", path.name))
        with _reporting_damage(holder), holder.open("rb") as file:
            checksum = _range_crc32(file.fileno(), stored["offset"], stored["offset"] + stored["bytes"])
        _verify_checksum(path, name, stored, checksum)


@contextmanager
def _reporting_damage(path: Path) -> Iterator[None]:
    try:
        yield
    except FileNotFoundError:
        raise DamagedFileError(f"{path.name}: missing") from None
    except (OSError, RuntimeError, KeyError, ValueError, TypeError) as error:
        if is_file_system_error(error):
            raise
        raise DamagedFileError(f"{path.name}: not a checkpoint file ({error})") from error


@retry_reads
def _verify_structure(path: Path, entry: dict[str, Any]) -> None:
    size = path.stat().st_size
    if size != entry["size"]:
        raise DamagedFileError(f"{path.name}: {size} bytes, but {entry['size']} were written")
    own = {name: stored for name, stored in entry["tensors"].items() if "file" not in stored}
    with path.open("rb") as file:
        if _rest_crc32(file.fileno(), size, own) != entry["rest_crc32"]:
            raise DamagedFileError(f"{path.name}: altered since it was written (its structure's checksum differs)")


def _verify_checksum(path: Path, name: str, stored: dict[str, Any], checksum: int) -> None:
    if checksum != stored["crc32"]:
        file = stored.get("file", path.name)
        raise DamagedFileError(f"{file}: tensor {name}: its checksum differs from the one written")


def _start_crc32(content: memoryview, pool: ThreadPoolExecutor) -> Callable[[], int]:
    """Return a function that gives a checksum. zlib releases the GIL, so a large one is computed meanwhile."""
    if content.nbytes < _MIN_THREADED_BYTES:
        return partial(zlib.crc32, content)
    return pool.submit(zlib.crc32, content).result


@retry_reads
def _read_skeleton(path: Path) -> Any:
    with open_unlocked(path) as file:
        found = (file.attrs.get("format"), file.attrs.get("version"))
        if found[0] != FORMAT or found[1] not in READABLE_VERSIONS:
            raise DamagedFileError(f"{path.name}: format {found[0]!r}, version {found[1]}; this reads 1 to {VERSION}")
        return json.loads(file["skeleton"][()].tobytes())


@retry_reads
def _read_tensor(path: Path, name: str, stored: dict[str, Any]) -> tuple[torch.Tensor, memoryview]:
    """Return a tensor and its bytes. It is read by its offset: h5py takes 0.3 ms for a dataset, however small."""
    path, kind = path.with_name(stored.get("file", path.name)), _DTYPES_BY_NAME[stored["dtype"]]
    if math.prod(stored["shape"]) * kind.itemsize != stored["bytes"]:
        raise DamagedFileError(f"{path.name}: tensor {name}: its size differs from the one written")
    try:
        tensor = torch.empty(stored["shape"], dtype=STORAGE_DTYPES.get(kind, kind))
    except RuntimeError as error:  # it must not count as damage, for which the checkpoint would be set aside
        raise MemoryError(str(error)) from error
    content = tensor.numpy().reshape(-1).view(np.uint8).data
    with _reporting_damage(path), path.open("rb") as file:
        file.seek(stored["offset"] if content else 0)
        if file.readinto(content) != len(content):
            raise ValueError("it ends too early")
    return tensor.view(kind) if kind in STORAGE_DTYPES else tensor, content


def _rest_crc32(descriptor: int, size: int, entries: dict[str, Any]) -> int:
    """Return the checksum of all bytes that belong to no tensor."""
    checksum, position = 0, 0
    extents = sorted((entry["offset"], entry["bytes"]) for entry in entries.values() if entry["bytes"])
    for offset, length in [*extents, (size, 0)]:
        checksum = _range_crc32(descriptor, position, offset, checksum)
        position = max(position, offset + length)
    return checksum


def _range_crc32(descriptor: int, position: int, end: int, checksum: int = 0) -> int:
    while position < end:
        block = os.pread(descriptor, min(end - position, 1 << 20), position)
        if not block:
            raise ValueError("it ends too early")
        checksum = zlib.crc32(block, checksum)
        position += len(block)
    return checksum
