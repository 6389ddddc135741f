"""Content keys: a 64-bit hash of each image file, by which replaced images are recognized.

A packed file stores its keys. A folder is read once for them, each rank reading a share. The keys of a large folder are
cached under the inode, size and times of each file, so that later starts cost one ``stat`` per file. A file that was
copied or touched is read again and gets the same key.

Rejected: the size and CRC-32 that packed files have as well. A PNG contains the CRC-32 of its own pixels, which leaves
16 bits of the file's: among a thousand PNG files of one size, several pairs are equal.
"""

import contextlib
import hashlib
import os
import time
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any, Final

import numpy as np
import numpy.typing as npt

from structlearn.hpc.images.decode import ImageError
from structlearn.hpc.images.file_scan import SETTLED_NS
from structlearn.hpc.images.image_folder import ImageFolder
from structlearn.hpc.images.image_source import ImageSource
from structlearn.hpc.images.inspection import read_verified
from structlearn.hpc.images.packed_file import PackedFile
from structlearn.hpc.images.tar_shards import TarShards
from structlearn.hpc.images.thread_map import map_in_threads
from structlearn.hpc.locks.atomic_write import write_atomically
from structlearn.hpc.runtime.errors import ConfigError

Keys = npt.NDArray[np.uint64]
Gather = Callable[[Any, str], list[Any]]

CACHE_FOLDER: Final = "~/.cache/structlearn/image-keys"
CACHE_FROM_BYTES: Final = 1 << 26
"""Bytes that must have been read for the cache to be written; a file counts as ``MIN_FILE_BYTES`` at least."""
MIN_FILE_BYTES: Final = 1 << 14
FILES_PER_ROUND: Final = 1024
"""Files that a rank hashes between two gathers, so that no rank waits until its deadline."""
FILES_PER_TASK: Final = 32
COMPARED_FILES: Final = 64
"""Files that every rank hashes, to notice nodes with different copies of a folder."""
REPORT_EVERY_S: Final = 30.0


def content_key(data: bytes) -> int:
    """Return the 64-bit key of a file's content."""
    return int.from_bytes(hashlib.sha256(data).digest()[:8], "little")


def keys_checksum(keys: Keys) -> str:
    """Return sixteen hexadecimal digits that depend on every key and on their order."""
    return hashlib.sha256(keys.astype("<u8").tobytes()).hexdigest()[:16]


def content_keys(
    source: ImageSource,
    *,
    rank: int = 0,
    gather: Gather = lambda value, _: [value],
    report: Callable[[str], None] = lambda _: None,
) -> Keys:
    """Return the key of each image, (N,); 0 for a file that cannot be read. Collective, if ``gather`` is.

    Args:
        source: the images.
        rank: this rank.
        gather: returns every rank's value on all ranks, such as ``Communicator.gather``.
        report: called with the progress, if hashing takes long.

    Raises:
        ConfigError: the ranks see different images.
        RunError: the folder is gone, or its disk fails.
    """
    count = len(source.listing)
    stored = source.keys if isinstance(source, PackedFile) else None
    compared = np.unique(np.linspace(0, count - 1, COMPARED_FILES).astype(int)).tolist()
    sample = [key for _, (key, _) in map_in_threads(lambda index: _read_key(source, index), compared)]
    seen = gather([source.listing.fingerprint(), sample, stored is not None], "compare the images")
    if others := [number for number, theirs in enumerate(seen) if theirs[:2] != seen[0][:2]]:
        raise ConfigError(
            f"data: rank {others[0]} reads other images than rank 0, under the same configuration; make the copies of "
            f"the data set on their machines alike"
        )
    if stored is not None and all(has_keys for _, _, has_keys in seen):
        return stored
    return _hash_all(source, rank, len(seen), gather, report)


def _hash_all(source: ImageSource, rank: int, ranks: int, gather: Gather, report: Callable[[str], None]) -> Keys:
    """Hash all images in rounds, sharded over the ranks. Rank 0 saves the cache, also periodically on the way."""
    count, cache = len(source.listing), _KeyCache(source)
    found = np.zeros((count, 2), np.uint64)  # stamp and key
    unsaved, next_report = 0, time.monotonic() + REPORT_EVERY_S
    for begin in range(0, count, ranks * FILES_PER_ROUND):
        end = min(begin + ranks * FILES_PER_ROUND, count)
        shard = range(begin + rank, end, ranks)
        tasks = [shard[start : start + FILES_PER_TASK] for start in range(0, len(shard), FILES_PER_TASK)]
        rows = [row for _, rows in map_in_threads(cache.look_up, tasks) for row in rows]
        for number, theirs in enumerate(gather(rows, "compute the checksums of the images")):
            table = np.array(theirs, np.uint64).reshape(-1, 3)
            found[begin + number : end : ranks] = table[:, :2]
            unsaved += int(table[:, 2].sum())
        overdue = end < count and time.monotonic() >= next_report
        if rank == 0 and unsaved >= CACHE_FROM_BYTES and (overdue or end == count):
            cache.save(found[:end], complete=end == count)
            unsaved = 0
        if overdue:
            report(f"checksums of the images: {end:,} of {count:,}; only new and changed files are read")
            next_report = time.monotonic() + REPORT_EVERY_S
    return found[:, 1].copy()


def _read_key(source: ImageSource, index: int) -> tuple[int, int]:
    """Return an image's key and its size in bytes; zeros if it cannot be read, which training reports."""
    try:
        data = read_verified(source, index)
    except ImageError:
        return 0, 0
    return content_key(data), len(data)


class _KeyCache:
    """A cache from file stamps, which change whenever a file may have, to keys. Losing the cache only costs time."""

    def __init__(self, source: ImageSource) -> None:
        self._source = source
        assert isinstance(source, ImageFolder | TarShards | PackedFile)
        name = source.identity().encode() if isinstance(source, PackedFile) else os.fsencode(source.root.resolve())
        self._path = Path(os.path.expanduser(CACHE_FOLDER), f"{content_key(name):016x}")  # noqa: PTH111 - never raises
        self._stamps = self._keys = np.zeros(1, np.uint64)
        with contextlib.suppress(OSError):
            content = self._path.read_bytes()
            if content[:32] == hashlib.sha256(content[32:]).digest():
                self._stamps, self._keys = np.frombuffer(content, "<u8", offset=32).reshape(2, -1)

    def look_up(self, indices: Sequence[int]) -> list[tuple[int, int, int]]:
        """Return each image's stamp, its key, and the bytes that were read for it."""
        stamps = [self._stamp(index) for index in indices]
        wanted = np.array(stamps, np.uint64)
        at = np.searchsorted(self._stamps, wanted).clip(max=len(self._stamps) - 1)
        cached = np.where((self._stamps[at] == wanted) & (wanted != 0), self._keys[at], np.uint64(0)).tolist()
        rows = []
        for index, stamp, known in zip(indices, stamps, cached, strict=True):
            key, size = (known, 0) if known else _read_key(self._source, index)
            rows.append((stamp, key, 0 if known else max(size, MIN_FILE_BYTES)))
        return rows

    def save(self, rows: Keys, *, complete: bool) -> None:
        """Write rows of stamp and key. Unless they are complete, keep the earlier ones too."""
        if not complete:
            rows = np.concatenate([rows, np.stack([self._stamps, self._keys], 1)])
        content = rows[np.unique(rows[:, 0], return_index=True)[1]].T.astype("<u8").tobytes()
        with contextlib.suppress(OSError):
            self._path.parent.mkdir(parents=True, exist_ok=True)
            write_atomically(self._path, hashlib.sha256(content).digest() + content, durable=False, mode=0o600)

    def _stamp(self, index: int) -> int:
        """Return an image's stamp; 0 if its key must not be cached."""
        if isinstance(self._source, PackedFile):  # without keys: its identity names the cache
            return index + 1
        try:
            status = os.stat(self._source.path_of(index))  # noqa: PTH116 - pathlib takes longer than the call
        except OSError:
            return 0
        if abs(time.time_ns() - status.st_ctime_ns) < SETTLED_NS:
            return 0
        facts = (status.st_ino, status.st_size, status.st_mtime_ns, status.st_ctime_ns)
        return content_key(b"%d %d %d %d " % facts + self._source.listing.names[index])
