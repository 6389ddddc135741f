"""The crash-safe writer of packed files, whose format ``packed_file.py`` describes.

Each image is written directly at its final offset, and what is known about it goes into a journal next to the file. At
the end HDF5 writes the tables around the images, and the file is renamed. So no byte is written twice, and an
unfinished file never looks finished. This relies on HDF5 putting the first large dataset of a new file at
``IMAGES_OFFSET``, which the alignment settings ensure.
"""

import io
import json
import os
import time
import zlib
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from itertools import chain
from pathlib import Path
from typing import Any, Final

import h5py
import numpy as np
import numpy.typing as npt

from structlearn.hpc.images.content_hash import keys_checksum
from structlearn.hpc.images.image_source import ImageListing
from structlearn.hpc.images.packed_file import is_same_file, read_at, write_at
from structlearn.hpc.images.thread_map import map_in_threads
from structlearn.hpc.locks.atomic_write import sync_folder
from structlearn.hpc.locks.flock import acquire_flock
from structlearn.hpc.runtime.errors import DISK_FULL_ERRNOS, ConfigError, RunError
from structlearn.hpc.runtime.path_checks import path_exists

IMAGES_OFFSET: Final = 4096
"""Offset of the first image in the file."""
PART_SUFFIX: Final = ".part"
"""Suffix of an unfinished file."""
JOURNAL_SUFFIX: Final = ".journal"
COMMIT_S: Final = 1.0
"""Seconds between two commits to the journal: the work that a kill can lose."""
FILES_PER_STAT_TASK: Final = 1000
JOURNAL_ENTRY: Final = np.dtype(
    [("size", "<u8"), ("crc32", "<u4"), ("stamp", "<u4"), ("key", "<u8"), ("source_key", "<u8")]
)
"""The journal's entry for an image: the size (0: unreadable) and checksum of its packed bytes, the stamp of its source
file, and the content keys of both."""


@dataclass(frozen=True)
class PreparedImage:
    """An image that is ready to be written. If it is unreadable, `data` is empty and `reason` says why."""

    data: bytes
    stamp: int
    key: int
    source_key: int
    reason: str = ""


@contextmanager
def open_writer(
    out: Path, attributes: dict[str, Any], report: Callable[[str], None], mode: int
) -> Iterator[PackWriter]:
    """Open the unfinished file of `out`, locked against other processes. The umask applies to a new one's `mode`."""
    path = out.with_name(out.name + PART_SUFFIX)
    descriptors = [os.open(path, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, mode)]
    try:
        if not acquire_flock(descriptors[0]) or not is_same_file(descriptors[0], path):
            raise ConfigError(f"{out}: another process is packing it; wait for it, or choose another name")
        if path_exists(out):
            path.unlink()
            raise ConfigError(
                f"{out}: another process has packed it in this moment; look at it, or choose another name"
            )
        journal = path.with_name(path.name + JOURNAL_SUFFIX)
        descriptors.append(os.open(journal, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, mode))
        yield PackWriter(out, path, journal, descriptors[0], descriptors[1], attributes, report)
    except OSError as error:
        if error.errno in DISK_FULL_ERRNOS:
            raise RunError(
                f"{path}: {error.strerror} after {os.fstat(descriptors[0]).st_size:,} bytes; free some space, and "
                f"run the same command again: it resumes from there"
            ) from error
        raise
    finally:
        for descriptor in descriptors:
            os.close(descriptor)


@dataclass
class PackWriter:
    """A packed file that is being written, and its journal.

    The journal starts with a line that identifies what is being packed. An entry follows for each image, and is written
    only after the image is on the disk. So all entries are valid, whenever the process or the machine stops.
    """

    out: Path
    path: Path
    journal: Path
    images: int
    entries_file: int
    attributes: dict[str, Any]
    report: Callable[[str], None]
    entries: npt.NDArray[Any] = field(default_factory=lambda: np.empty(0, JOURNAL_ENTRY))
    end: int = IMAGES_OFFSET
    _new: list[tuple[int, ...]] = field(default_factory=list)
    _next: float = 0.0

    def resume(self, stamp: Callable[[int], int], count: int) -> int:
        """Find what was written before, and return the number of images that need not be written again."""
        self._head = json.dumps(self.attributes | {"entry": JOURNAL_ENTRY.names}).encode() + b"\n"
        content = read_at(self.entries_file, os.fstat(self.entries_file).st_size, 0)
        if not os.fstat(self.images).st_size:  # the journal of a file that was finished
            content = b""
        if content.startswith(self._head):
            body = content[len(self._head) :]
            self.entries = np.frombuffer(
                body[: len(body) // JOURNAL_ENTRY.itemsize * JOURNAL_ENTRY.itemsize], JOURNAL_ENTRY
            )[:count]
            spans = [
                range(begin, min(begin + FILES_PER_STAT_TASK, len(self.entries)))
                for begin in range(0, len(self.entries), FILES_PER_STAT_TASK)
            ]
            found = [stamps for _, stamps in map_in_threads(lambda span: list(map(stamp, span)), spans)]
            stamps = np.array([*chain.from_iterable(found)], np.uint32)
            ends = IMAGES_OFFSET + np.cumsum(self.entries["size"]).astype(np.int64)
            good = (stamps == self.entries["stamp"]) & (ends <= os.fstat(self.images).st_size)
            if not good.all():
                self.entries = self.entries[: int(np.argmin(good))]
                self.report(f"{self.out}: a file has changed since; packing again from there on")
        elif content:
            self.report(f"{self.out}: the images or the options have changed since it was stopped; starting over")
        if not len(self.entries):
            os.ftruncate(self.entries_file, 0)
            write_at(self.entries_file, self._head, 0)
        os.ftruncate(self.entries_file, len(self._head) + self.entries.nbytes)
        os.fsync(self.entries_file)  # before other images overwrite those whose entries were discarded
        self._next = time.monotonic() + COMMIT_S
        self.end = IMAGES_OFFSET + int(self.entries["size"].sum())
        os.ftruncate(self.images, self.end)
        return len(self.entries)

    def add(self, image: PreparedImage) -> None:
        """Write an image."""
        write_at(self.images, image.data, self.end)
        self._new.append((len(image.data), zlib.crc32(image.data), image.stamp, image.key, image.source_key))
        self.end += len(image.data)
        if time.monotonic() >= self._next:
            self.commit()

    def commit(self) -> None:
        """Flush the new images to the disk, then append their entries to the journal."""
        os.fdatasync(self.images)
        new = np.array(self._new, JOURNAL_ENTRY)
        write_at(self.entries_file, new.tobytes(), len(self._head) + self.entries.nbytes)
        self.entries, self._new = np.concatenate([self.entries, new]), []
        self._next = time.monotonic() + COMMIT_S

    def finish(self, listing: ImageListing) -> int:
        """Write the tables, rename the file, and return its size."""
        sizes = self.entries["size"]
        end = max(self.end, 2 * IMAGES_OFFSET)  # HDF5 would put a smaller dataset elsewhere
        tables = _SparseBuffer(IMAGES_OFFSET, end)
        _write_tables(tables, tables.end - IMAGES_OFFSET, self.attributes, listing, self.entries, sizes > 0)
        write_at(self.images, tables.before, 0)
        write_at(self.images, tables.after, tables.end)
        size = tables.end + len(tables.after)
        os.ftruncate(self.images, size)
        os.fsync(self.images)
        self.path.rename(self.out)
        sync_folder(self.out.parent)
        self.journal.unlink()
        return size


def _write_tables(
    buffer: _SparseBuffer,
    size: int,
    attributes: dict[str, Any],
    listing: ImageListing,
    entries: npt.NDArray[Any],
    good: npt.NDArray[Any],
) -> None:
    """Let HDF5 write everything but the images."""
    names = listing.names.select(good)
    starts = np.concatenate([[0], np.cumsum(good)])
    options = {"libver": ("v110", "v110"), "alignment_threshold": IMAGES_OFFSET, "alignment_interval": IMAGES_OFFSET}
    with h5py.File(buffer, "w", **options) as file:
        layout = h5py.h5p.create(h5py.h5p.DATASET_CREATE)
        layout.set_layout(h5py.h5d.CONTIGUOUS)
        layout.set_alloc_time(h5py.h5d.ALLOC_TIME_EARLY)
        layout.set_fill_time(h5py.h5d.FILL_TIME_NEVER)
        layout.set_obj_track_times(False)  # the same images give the same file
        space = h5py.h5s.create_simple((size,))
        images = h5py.h5d.create(file.id, b"bytes", h5py.h5t.STD_U8LE, space, layout)
        assert images.get_offset() == IMAGES_OFFSET, f"HDF5 puts the images at {images.get_offset()}"
        file.attrs.update(attributes, source_content=keys_checksum(entries["source_key"]))
        file["offsets"] = np.concatenate([[0], np.cumsum(entries["size"][good])]).astype("<u8")
        file["crc32"], file["keys"] = entries["crc32"][good], entries["key"][good]
        file["labels"] = listing.labels[good].astype("<i4")
        file["names"], file["name_offsets"] = names.content, names.offsets.astype("<u8")
        file.create_dataset("classes", data=[os.fsencode(name) for name in listing.classes], dtype=h5py.string_dtype())
        parts = file.create_group("parts")
        for part, each in listing.parts.items():
            parts.attrs[part] = starts[[each.start, each.stop]].astype("<i8")


class _SparseBuffer(io.RawIOBase):
    """An in-memory file for HDF5, with a hole where the images are. Nothing is read or written in the hole.

    HDF5 never touches the disk, because a disk error inside it would end the process (``hpc/files/hdf5_create.py``).
    """

    def __init__(self, begin: int, end: int) -> None:
        self.before, self.after, self.end = bytearray(begin), bytearray(), end
        self._position = self._size = 0

    def seek(self, offset: int, whence: int = os.SEEK_SET) -> int:
        """Set the position."""
        self._position = offset + (0, self._position, self._size)[whence]
        return self._position

    def readinto(self, buffer: Any) -> int:
        """Read into a buffer. Bytes that were not written read as zeros."""
        segment, start = self._segment()
        found = segment[start : start + len(buffer)]
        buffer[:] = found + bytes(len(buffer) - len(found))
        return len(buffer)

    def write(self, data: Any) -> int:
        """Write at the current position."""
        segment, start = self._segment()
        segment.extend(bytes(max(0, start - len(segment))))
        segment[start : start + len(data)] = data
        self._size = max(self._size, self._position + len(data))
        return len(data)

    def truncate(self, size: int) -> None:  # type: ignore[override]
        """Set the size."""
        self._size = size
        self.after.extend(bytes(max(0, size - self.end - len(self.after))))

    def _segment(self) -> tuple[bytearray, int]:
        assert self._position < len(self.before) or self._position >= self.end, "HDF5 reaches for the images"
        return (self.before, self._position) if self._position < self.end else (self.after, self._position - self.end)
