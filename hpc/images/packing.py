"""Writing of packed files (``packed_file.py`` describes them), which goes on where it was stopped.

Images go straight to their place in the file, and what is known of each into a journal beside it. At the end HDF5
writes the tables around the images, and the file gets its name. So no byte is written twice, and no unfinished file
looks finished. This rests on HDF5 putting the first large dataset of a new file at ``IMAGES_OFFSET``: alignment makes it do so.
"""

import errno
import json
import os
import time
import zlib
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from functools import partial
from itertools import chain
from pathlib import Path
from typing import Any, Final

import cv2
import h5py
import numpy as np
import numpy.typing as npt
import simplejpeg

from structlearn.hpc.errors import ConfigError, RunError
from structlearn.hpc.images.content_hash import content_key, content_keys, keys_checksum
from structlearn.hpc.images.decode import ImageError, Values, decode_high_depth, decode_image, image_format
from structlearn.hpc.images.image_folder import ImageFolder
from structlearn.hpc.images.image_source import ImageListing, ImageSource
from structlearn.hpc.images.inspection import read_verified
from structlearn.hpc.images.packed_file import FORMAT, VERSION, PackedFile, is_same_file
from structlearn.hpc.images.thread_map import map_in_threads
from structlearn.hpc.locks.atomic_write import sync_folder
from structlearn.hpc.locks.flock import acquire_flock

IMAGES_OFFSET: Final = 4096
"""Place of the first image in the file."""
PART_SUFFIX: Final = ".part"
"""What the name of an unfinished file ends with."""
JOURNAL_SUFFIX: Final = ".journal"
DEFAULT_JPEG_QUALITY: Final = 90
"""Quality of JPEG files that are written."""
COMMIT_S: Final = 1.0
"""Seconds of work that are done again after a kill."""
FILES_PER_STAT_TASK: Final = 1000
"""Files whose state is asked for in one piece of work."""
JOURNAL_ENTRY: Final = np.dtype(
    [("size", "<u8"), ("crc32", "<u4"), ("stamp", "<u4"), ("key", "<u8"), ("source_key", "<u8")]
)
"""What the journal has of an image: its bytes (0: it cannot be read), their checksum, the state of its file, and the
content keys of these bytes and of the file."""


@dataclass(frozen=True)
class Recoding:
    """What packing changes in images.

    Attributes:
        size: pixels of the shorter side at most; None: as many as there are.
        quality: of the JPEG files that are written; None: 90.
    """

    size: int | None = None
    quality: int | None = None

    def __str__(self) -> str:
        if self.size is not None:
            return f"size={self.size},quality={self.quality or DEFAULT_JPEG_QUALITY}"
        return "" if self.quality is None else f"quality={self.quality}"

    def apply(self, data: bytes) -> bytes:
        """Return an encoded image as it is to be packed; the same bytes if there is nothing to change.

        Raises:
            ImageError: the image cannot be decoded.
        """
        deep = decode_high_depth(data)
        pixels = decode_image(data) if deep is None else deep
        if self.size is None and self.quality is None:
            return data
        height, width = pixels.shape[:2]
        shrink = 1.0 if self.size is None else self.size / min(height, width)
        shape = (max(1, round(width * shrink)), max(1, round(height * shrink)))
        if deep is not None:
            return _resize_high_depth(deep, shape) if shrink < 1 else data
        if shrink < 1:
            pixels = np.asarray(cv2.resize(pixels, shape, interpolation=cv2.INTER_AREA), np.uint8)
        elif self.size is not None and image_format(data) == "JPEG":
            return data
        try:
            made: bytes = simplejpeg.encode_jpeg(
                pixels, quality=self.quality or DEFAULT_JPEG_QUALITY, colorsubsampling="420"
            )
        except ValueError as error:
            raise ImageError(f"cannot be written as JPEG ({error})") from None
        return data if shrink >= 1 and image_format(data) == "JPEG" and len(made) >= len(data) else made


def _resize_high_depth(values: Values, shape: tuple[int, int]) -> bytes:
    """Return an image of more than 8 bits, resized, as a file with the same type of values; JPEG has only 8 bits."""
    resized = cv2.resize(values.astype(np.float64), shape, interpolation=cv2.INTER_AREA)
    resized = (resized if values.dtype.kind == "f" else np.rint(resized)).astype(values.dtype)
    ending, options = (".png", []) if values.dtype == np.uint16 else (".tif", [cv2.IMWRITE_TIFF_COMPRESSION, 1])
    return cv2.imencode(ending, resized, options)[1].tobytes()


@dataclass(frozen=True)
class PackResult:
    """What has become of packing.

    Attributes:
        file: the packed file.
        images: number of images in it.
        bytes: size of the file.
        unreadable: images that are left out, each with the reason.
        found: whether the file was there already, packed from the same images.
    """

    file: Path
    images: int
    bytes: int
    unreadable: tuple[tuple[str, str], ...] = ()
    found: bool = False


@dataclass(frozen=True)
class _PreparedImage:
    """An image that is ready to be written; without bytes, if it cannot be read for the reason given."""

    data: bytes
    stamp: int
    key: int
    source_key: int
    reason: str = ""


def pack_images(
    source: ImageSource,
    out: Path,
    recoding: Recoding,
    *,
    on_progress: Callable[[int, int], None],
    report: Callable[[str], None],
) -> PackResult:
    """Write images into one file, or go on where an earlier call was stopped.

    Args:
        source: the images.
        out: the file.
        recoding: what to change in them.
        on_progress: called after each image with the number of images done and of bytes written.
        report: called with sentences for the user.

    Raises:
        ConfigError: there is another file of this name, or another process is writing it.
        RunError: the images or the file cannot be reached any more, or the disk is full. The next call goes on.
    """
    listing = source.listing
    mark = {
        "format": FORMAT,
        "version": VERSION,
        "source": listing.fingerprint(),
        "changed": _describe_recodings(listing, recoding),
    }
    if out.is_dir():
        raise ConfigError(f"{out}: is a folder; give the name of a file, such as {out / 'images.h5'}")
    if out.exists():
        return _reuse_existing(out, mark, source, recoding, report)
    out.parent.mkdir(parents=True, exist_ok=True)
    with _open_writer(out, mark, report) as unfinished:
        done = unfinished.resume(lambda index: _file_stamp(source, index), len(listing))
        if done:
            report(f"{out}: goes on after {done:,} of {len(listing):,} images")
        reasons: dict[int, str] = {}
        again = np.flatnonzero(unfinished.entries["size"] == 0).tolist()  # the journal has no reasons
        prepare = partial(_prepare_image, source, recoding)
        for index, ready in map_in_threads(prepare, again):
            reasons[index] = ready.reason
        try:
            for index, ready in map_in_threads(prepare, range(done, len(listing))):
                if ready.reason:
                    reasons[index] = ready.reason
                unfinished.add(ready)
                on_progress(index + 1, unfinished.end - IMAGES_OFFSET)
        finally:
            unfinished.commit()
        if len(reasons) == len(listing):
            raise RunError(
                f"{source.describe(0)}: {reasons[0]}; nor can any other image be read, and nothing is packed"
            )
        size = unfinished.finish(listing)
    bad = tuple((source.describe(index), reason) for index, reason in sorted(reasons.items()))
    return PackResult(out, len(listing) - len(bad), size, bad)


def _prepare_image(source: ImageSource, recoding: Recoding, index: int) -> _PreparedImage:
    stamp, source_key = _file_stamp(source, index), 0
    try:
        original = read_verified(source, index)
        source_key = content_key(original)
        data = recoding.apply(original)
    except ImageError as error:
        return _PreparedImage(b"", stamp, 0, source_key, str(error))
    return _PreparedImage(data, stamp, source_key if data is original else content_key(data), source_key)


def _file_stamp(source: ImageSource, index: int) -> int:
    """Return a number that changes with the file of an image."""
    try:
        status = os.stat(source.describe(index) if isinstance(source, ImageFolder) else source.path)  # type: ignore[attr-defined]  # noqa: PTH116
    except OSError:
        return 0
    return zlib.crc32(f"{status.st_size} {status.st_mtime_ns} {status.st_ctime_ns} {status.st_ino}".encode())


def _describe_recodings(listing: ImageListing, recoding: Recoding) -> str:
    """Return all that was changed, also when the images were packed before."""
    return ";".join(filter(None, (listing.changed, str(recoding))))


def _reuse_existing(
    out: Path, mark: dict[str, Any], source: ImageSource, recoding: Recoding, report: Callable[[str], None]
) -> PackResult:
    packed = PackedFile(out)
    if (packed.packed_from, packed.listing.changed) != (mark["source"], mark["changed"]):
        raise ConfigError(
            f"{out}: holds other images, or was packed with other options; choose another name, or remove it"
        )
    if not _same_content(packed, source, recoding, report):
        raise ConfigError(
            f"{out}: holds other images under the same names: the files have changed since it was packed; choose "
            f"another name, or remove it"
        )
    return PackResult(out, len(packed.listing), out.stat().st_size, found=True)


def _same_content(packed: PackedFile, source: ImageSource, recoding: Recoding, report: Callable[[str], None]) -> bool:
    """Return whether a packed file was made from these images. For one without keys they are prepared again."""
    if packed.source_content is not None:
        return packed.source_content == keys_checksum(content_keys(source, report=report))
    prepared = (
        ready
        for _, ready in map_in_threads(partial(_prepare_image, source, recoding), range(len(source.listing)))
        if ready.data
    )
    found = [(len(ready.data), zlib.crc32(ready.data)) for ready in prepared]
    return found == list(zip(packed.sizes.tolist(), packed.crc32.tolist(), strict=True))


@contextmanager
def _open_writer(out: Path, mark: dict[str, Any], report: Callable[[str], None]) -> Iterator["_PackWriter"]:
    """Open the unfinished file, and keep other processes out."""
    path = out.with_name(out.name + PART_SUFFIX)
    descriptors = [os.open(path, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o666)]
    try:
        if not acquire_flock(descriptors[0]) or not is_same_file(descriptors[0], path):
            raise ConfigError(f"{out}: another process is packing it; wait for it, or choose another name")
        if out.exists():
            path.unlink()
            raise ConfigError(
                f"{out}: another process has packed it in this moment; look at it, or choose another name"
            )
        journal = path.with_name(path.name + JOURNAL_SUFFIX)
        descriptors.append(os.open(journal, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o666))
        yield _PackWriter(out, path, journal, descriptors[0], descriptors[1], mark, report)
    except OSError as error:
        if error.errno in {errno.ENOSPC, errno.EDQUOT, errno.EFBIG}:
            raise RunError(
                f"{path}: {error.strerror} after {os.fstat(descriptors[0]).st_size:,} bytes; make room, and run the "
                f"same command again: it goes on from there"
            ) from error
        raise
    finally:
        for descriptor in descriptors:
            os.close(descriptor)


@dataclass
class _PackWriter:
    """A packed file that is being written, and its journal.

    The journal begins with a line that says what is packed. An entry follows for each image, and is written once the
    image is on the disk. So all entries are true, whenever the process or the machine stops.
    """

    out: Path
    path: Path
    journal: Path
    images: int
    entries_file: int
    mark: dict[str, Any]
    report: Callable[[str], None]
    entries: npt.NDArray[Any] = field(default_factory=lambda: np.empty(0, JOURNAL_ENTRY))
    end: int = IMAGES_OFFSET
    _new: list[tuple[int, ...]] = field(default_factory=list)
    _next: float = 0.0

    def resume(self, stamp: Callable[[int], int], count: int) -> int:
        """Find what was written before, and return the number of images that need not be written again."""
        self._head = json.dumps(self.mark | {"entry": JOURNAL_ENTRY.names}).encode() + b"\n"
        size = os.fstat(self.entries_file).st_size
        content = os.pread(self.entries_file, size, 0)
        while len(content) < size and (more := os.pread(self.entries_file, size - len(content), len(content))):
            content += more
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
                self.report(f"{self.out}: a file has changed since; packs again from there on")
        elif content:
            self.report(f"{self.out}: the images or the options have changed since it was stopped; begins anew")
        if not len(self.entries):
            os.ftruncate(self.entries_file, 0)
            _write_at(self.entries_file, self._head, 0)
        os.ftruncate(self.entries_file, len(self._head) + self.entries.nbytes)
        os.fsync(self.entries_file)  # before other images take the place of those whose entries were given up
        self._next = time.monotonic() + COMMIT_S
        self.end = IMAGES_OFFSET + int(self.entries["size"].sum())
        os.ftruncate(self.images, self.end)
        return len(self.entries)

    def add(self, ready: _PreparedImage) -> None:
        """Write an image."""
        _write_at(self.images, ready.data, self.end)
        self._new.append((len(ready.data), zlib.crc32(ready.data), ready.stamp, ready.key, ready.source_key))
        self.end += len(ready.data)
        if time.monotonic() >= self._next:
            self.commit()

    def commit(self) -> None:
        """Note in the journal what was written."""
        os.fdatasync(self.images)
        new = np.array(self._new, JOURNAL_ENTRY)
        _write_at(self.entries_file, new.tobytes(), len(self._head) + self.entries.nbytes)
        self.entries, self._new = np.concatenate([self.entries, new]), []
        self._next = time.monotonic() + COMMIT_S

    def finish(self, listing: ImageListing) -> int:
        """Write the tables, give the file its name, and return its size."""
        sizes = self.entries["size"]
        tables = _SparseBuffer(
            IMAGES_OFFSET, max(self.end, 2 * IMAGES_OFFSET)
        )  # less than that, and HDF5 would put the images elsewhere
        _write_tables(tables, tables.end - IMAGES_OFFSET, self.mark, listing, self.entries, sizes > 0)
        _write_at(self.images, tables.before, 0)
        _write_at(self.images, tables.after, tables.end)
        size = tables.end + len(tables.after)
        os.ftruncate(self.images, size)
        os.fsync(self.images)
        self.path.rename(self.out)
        sync_folder(self.out.parent)
        self.journal.unlink()
        return size


def _write_at(descriptor: int, data: "bytes | bytearray", offset: int) -> None:
    left = memoryview(data)
    while left:
        written = os.pwrite(descriptor, left, offset)
        left, offset = left[written:], offset + written


def _write_tables(
    around: "_SparseBuffer",
    size: int,
    mark: dict[str, Any],
    listing: ImageListing,
    entries: npt.NDArray[Any],
    good: npt.NDArray[Any],
) -> None:
    """Have HDF5 write all but the images."""
    names = listing.names.select(good)
    starts = np.concatenate([[0], np.cumsum(good)])
    options = {"libver": ("v110", "v110"), "alignment_threshold": IMAGES_OFFSET, "alignment_interval": IMAGES_OFFSET}
    with h5py.File(around, "w", **options) as file:
        layout = h5py.h5p.create(h5py.h5p.DATASET_CREATE)
        layout.set_layout(h5py.h5d.CONTIGUOUS)
        layout.set_alloc_time(h5py.h5d.ALLOC_TIME_EARLY)
        layout.set_fill_time(h5py.h5d.FILL_TIME_NEVER)
        layout.set_obj_track_times(False)  # the same images give the same file
        space = h5py.h5s.create_simple((size,))
        images = h5py.h5d.create(file.id, b"bytes", h5py.h5t.STD_U8LE, space, layout)
        assert images.get_offset() == IMAGES_OFFSET, f"HDF5 puts the images at {images.get_offset()}"
        file.attrs.update(mark, source_content=keys_checksum(entries["source_key"]))
        file["offsets"] = np.concatenate([[0], np.cumsum(entries["size"][good])]).astype("<u8")
        file["crc32"], file["keys"] = entries["crc32"][good], entries["key"][good]
        file["labels"] = listing.labels[good].astype("<i4")
        file["names"], file["name_offsets"] = names.content, names.offsets.astype("<u8")
        file.create_dataset("classes", data=[os.fsencode(name) for name in listing.classes], dtype=h5py.string_dtype())
        parts = file.create_group("parts")
        for part, each in listing.parts.items():
            parts.attrs[part] = starts[[each.start, each.stop]].astype("<i8")


class _SparseBuffer:
    """A file in memory for HDF5, with a hole where the images are: nothing is read or written there.

    Errors of the disk would end the process if HDF5 met them (see ``hpc/files/hdf5_create.py``).
    """

    def __init__(self, begin: int, end: int) -> None:
        self.before, self.after, self.end = bytearray(begin), bytearray(), end
        self._position = self._size = 0

    def seek(self, offset: int, whence: int = os.SEEK_SET) -> int:
        """Go to a place."""
        self._position = offset + (0, self._position, self._size)[whence]
        return self._position

    def tell(self) -> int:
        """Return the place."""
        return self._position

    def read(self, size: int) -> bytes:
        """Exist: h5py checks that there is such a method, and reads with readinto."""
        raise NotImplementedError

    def readinto(self, buffer: memoryview) -> int:
        """Read into a buffer. Bytes that were not written read as zeros."""
        side, place = self._segment()
        found = side[place : place + len(buffer)]
        buffer[:] = found + bytes(len(buffer) - len(found))
        return len(buffer)

    def write(self, data: memoryview) -> int:
        """Write at the place."""
        side, place = self._segment()
        side.extend(bytes(max(0, place - len(side))))
        side[place : place + len(data)] = data
        self._size = max(self._size, self._position + len(data))
        return len(data)

    def truncate(self, size: int) -> None:
        """Set the size."""
        self._size = size
        self.after.extend(bytes(max(0, size - self.end - len(self.after))))

    def flush(self) -> None:
        """Do nothing: there is no buffer."""

    def _segment(self) -> tuple[bytearray, int]:
        assert self._position < len(self.before) or self._position >= self.end, "HDF5 reaches for the images"
        return (self.before, self._position) if self._position < self.end else (self.after, self._position - self.end)
