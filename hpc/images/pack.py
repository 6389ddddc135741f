"""Writing of packed files (``packed.py`` describes them), which goes on where it was stopped.

Images go straight to their place in the file, and what is known of each into a journal beside it. At the end HDF5
writes the tables around the images, and the file gets its name. So no byte is written twice, and no unfinished file
looks finished. This rests on HDF5 putting the first large dataset of a new file at ``BEGIN``: alignment makes it do so.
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

from structlearn.hpc.config.folder import lock, sync_folder
from structlearn.hpc.errors import ConfigError, RunError
from structlearn.hpc.images.content import checksum, content_key, content_keys
from structlearn.hpc.images.decode import ImageError, Values, decode, deep_values, kind_of
from structlearn.hpc.images.examine import fetch
from structlearn.hpc.images.folder import Folder
from structlearn.hpc.images.packed import FORMAT, VERSION, Packed, is_called
from structlearn.hpc.images.source import ImageSource, Listing
from structlearn.hpc.images.together import each

BEGIN: Final = 4096
"""Place of the first image in the file."""
PART: Final = ".part"
"""What the name of an unfinished file ends with."""
JOURNAL: Final = ".journal"
QUALITY: Final = 90
"""Quality of JPEG files that are written."""
COMMIT_S: Final = 1.0
"""Seconds of work that are done again after a kill."""
SPAN: Final = 1000
"""Files whose state is asked for in one piece of work."""
ENTRY: Final = np.dtype([("size", "<u8"), ("crc32", "<u4"), ("stamp", "<u4"), ("key", "<u8"), ("source_key", "<u8")])
"""What the journal has of an image: its bytes (0: it cannot be read), their checksum, the state of its file, and the
content keys of these bytes and of the file."""


@dataclass(frozen=True)
class Change:
    """What packing changes in images.

    Attributes:
        size: pixels of the shorter side at most; None: as many as there are.
        quality: of the JPEG files that are written; None: 90.
    """

    size: int | None = None
    quality: int | None = None

    def __str__(self) -> str:
        if self.size is not None:
            return f"size={self.size},quality={self.quality or QUALITY}"
        return "" if self.quality is None else f"quality={self.quality}"

    def apply(self, data: bytes) -> bytes:
        """Return an encoded image as it is to be packed; the same bytes if there is nothing to change.

        Raises:
            ImageError: the image cannot be decoded.
        """
        deep = deep_values(data)
        pixels = decode(data) if deep is None else deep
        if self.size is None and self.quality is None:
            return data
        height, width = pixels.shape[:2]
        shrink = 1.0 if self.size is None else self.size / min(height, width)
        shape = (max(1, round(width * shrink)), max(1, round(height * shrink)))
        if deep is not None:
            return _resize_deep(deep, shape) if shrink < 1 else data
        if shrink < 1:
            pixels = np.asarray(cv2.resize(pixels, shape, interpolation=cv2.INTER_AREA), np.uint8)
        elif self.size is not None and kind_of(data) == "JPEG":
            return data
        try:
            made: bytes = simplejpeg.encode_jpeg(pixels, quality=self.quality or QUALITY, colorsubsampling="420")
        except ValueError as error:
            raise ImageError(f"cannot be written as JPEG ({error})") from None
        return data if shrink >= 1 and kind_of(data) == "JPEG" and len(made) >= len(data) else made


def _resize_deep(values: Values, shape: tuple[int, int]) -> bytes:
    """Return an image of more than 8 bits, resized, as a file with the same type of values; JPEG has only 8 bits."""
    resized = cv2.resize(values.astype(np.float64), shape, interpolation=cv2.INTER_AREA)
    resized = (resized if values.dtype.kind == "f" else np.rint(resized)).astype(values.dtype)
    ending, options = (".png", []) if values.dtype == np.uint16 else (".tif", [cv2.IMWRITE_TIFF_COMPRESSION, 1])
    return cv2.imencode(ending, resized, options)[1].tobytes()


@dataclass(frozen=True)
class Packing:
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
class _Ready:
    """An image that is ready to be written; without bytes, if it cannot be read for the reason given."""

    data: bytes
    stamp: int
    key: int
    source_key: int
    reason: str = ""


def pack(
    source: ImageSource,
    out: Path,
    change: Change,
    *,
    watch: Callable[[int, int], None],
    tell: Callable[[str], None],
) -> Packing:
    """Write images into one file, or go on where an earlier call was stopped.

    Args:
        source: the images.
        out: the file.
        change: what to change in them.
        watch: called after each image with the number of images done and of bytes written.
        tell: called with sentences for the user.

    Raises:
        ConfigError: there is another file of this name, or another process is writing it.
        RunError: the images or the file cannot be reached any more, or the disk is full. The next call goes on.
    """
    listing = source.listing
    mark = {"format": FORMAT, "version": VERSION, "source": listing.fingerprint(), "changed": _changes(listing, change)}
    if out.is_dir():
        raise ConfigError(f"{out}: is a folder; give the name of a file, such as {out / 'images.h5'}")
    if out.exists():
        return _found(out, mark, source, change, tell)
    out.parent.mkdir(parents=True, exist_ok=True)
    with _opened(out, mark, tell) as unfinished:
        done = unfinished.resume(lambda place: _stamp(source, place), len(listing))
        if done:
            tell(f"{out}: goes on after {done:,} of {len(listing):,} images")
        reasons: dict[int, str] = {}
        again = np.flatnonzero(unfinished.entries["size"] == 0).tolist()  # the journal has no reasons
        prepare = partial(_ready, source, change)
        for place, ready in each(prepare, again):
            reasons[place] = ready.reason
        try:
            for place, ready in each(prepare, range(done, len(listing))):
                if ready.reason:
                    reasons[place] = ready.reason
                unfinished.add(ready)
                watch(place + 1, unfinished.end - BEGIN)
        finally:
            unfinished.commit()
        if len(reasons) == len(listing):
            raise RunError(f"{source.where(0)}: {reasons[0]}; nor can any other image be read, and nothing is packed")
        size = unfinished.finish(listing)
    bad = tuple((source.where(place), reason) for place, reason in sorted(reasons.items()))
    return Packing(out, len(listing) - len(bad), size, bad)


def _ready(source: ImageSource, change: Change, place: int) -> _Ready:
    stamp, source_key = _stamp(source, place), 0
    try:
        original = fetch(source, place)
        source_key = content_key(original)
        data = change.apply(original)
    except ImageError as error:
        return _Ready(b"", stamp, 0, source_key, str(error))
    return _Ready(data, stamp, source_key if data is original else content_key(data), source_key)


def _stamp(source: ImageSource, place: int) -> int:
    """Return a number that changes with the file of an image."""
    try:
        status = os.stat(source.where(place) if isinstance(source, Folder) else source.path)  # type: ignore[attr-defined]  # noqa: PTH116
    except OSError:
        return 0
    return zlib.crc32(f"{status.st_size} {status.st_mtime_ns} {status.st_ctime_ns} {status.st_ino}".encode())


def _changes(listing: Listing, change: Change) -> str:
    """Return all that was changed, also when the images were packed before."""
    return ";".join(filter(None, (listing.changed, str(change))))


def _found(
    out: Path, mark: dict[str, Any], source: ImageSource, change: Change, tell: Callable[[str], None]
) -> Packing:
    packed = Packed(out)
    if (packed.packed_from, packed.listing.changed) != (mark["source"], mark["changed"]):
        raise ConfigError(
            f"{out}: holds other images, or was packed with other options; choose another name, or remove it"
        )
    if not _same_content(packed, source, change, tell):
        raise ConfigError(
            f"{out}: holds other images under the same names: the files have changed since it was packed; choose "
            f"another name, or remove it"
        )
    return Packing(out, len(packed.listing), out.stat().st_size, found=True)


def _same_content(packed: Packed, source: ImageSource, change: Change, tell: Callable[[str], None]) -> bool:
    """Return whether a packed file was made from these images. For one without keys they are prepared again."""
    if packed.source_content is not None:
        return packed.source_content == checksum(content_keys(source, report=tell))
    prepared = (ready for _, ready in each(partial(_ready, source, change), range(len(source.listing))) if ready.data)
    found = [(len(ready.data), zlib.crc32(ready.data)) for ready in prepared]
    return found == list(zip(packed.sizes.tolist(), packed.crc32.tolist(), strict=True))


@contextmanager
def _opened(out: Path, mark: dict[str, Any], tell: Callable[[str], None]) -> Iterator["_Unfinished"]:
    """Open the unfinished file, and keep other processes out."""
    path = out.with_name(out.name + PART)
    descriptors = [os.open(path, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o666)]
    try:
        if not lock(descriptors[0]) or not is_called(descriptors[0], path):
            raise ConfigError(f"{out}: another process is packing it; wait for it, or choose another name")
        if out.exists():
            path.unlink()
            raise ConfigError(
                f"{out}: another process has packed it in this moment; look at it, or choose another name"
            )
        journal = path.with_name(path.name + JOURNAL)
        descriptors.append(os.open(journal, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o666))
        yield _Unfinished(out, path, journal, descriptors[0], descriptors[1], mark, tell)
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
class _Unfinished:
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
    tell: Callable[[str], None]
    entries: npt.NDArray[Any] = field(default_factory=lambda: np.empty(0, ENTRY))
    end: int = BEGIN
    _new: list[tuple[int, ...]] = field(default_factory=list)
    _next: float = 0.0

    def resume(self, stamp: Callable[[int], int], count: int) -> int:
        """Find what was written before, and return the number of images that need not be written again."""
        self._head = json.dumps(self.mark | {"entry": ENTRY.names}).encode() + b"\n"
        size = os.fstat(self.entries_file).st_size
        content = os.pread(self.entries_file, size, 0)
        while len(content) < size and (more := os.pread(self.entries_file, size - len(content), len(content))):
            content += more
        if not os.fstat(self.images).st_size:  # the journal of a file that was finished
            content = b""
        if content.startswith(self._head):
            body = content[len(self._head) :]
            self.entries = np.frombuffer(body[: len(body) // ENTRY.itemsize * ENTRY.itemsize], ENTRY)[:count]
            spans = [range(begin, min(begin + SPAN, len(self.entries))) for begin in range(0, len(self.entries), SPAN)]
            found = [stamps for _, stamps in each(lambda span: list(map(stamp, span)), spans)]
            stamps = np.array([*chain.from_iterable(found)], np.uint32)
            ends = BEGIN + np.cumsum(self.entries["size"]).astype(np.int64)
            good = (stamps == self.entries["stamp"]) & (ends <= os.fstat(self.images).st_size)
            if not good.all():
                self.entries = self.entries[: int(np.argmin(good))]
                self.tell(f"{self.out}: a file has changed since; packs again from there on")
        elif content:
            self.tell(f"{self.out}: the images or the options have changed since it was stopped; begins anew")
        if not len(self.entries):
            os.ftruncate(self.entries_file, 0)
            _write(self.entries_file, self._head, 0)
        os.ftruncate(self.entries_file, len(self._head) + self.entries.nbytes)
        os.fsync(self.entries_file)  # before other images take the place of those whose entries were given up
        self._next = time.monotonic() + COMMIT_S
        self.end = BEGIN + int(self.entries["size"].sum())
        os.ftruncate(self.images, self.end)
        return len(self.entries)

    def add(self, ready: _Ready) -> None:
        """Write an image."""
        _write(self.images, ready.data, self.end)
        self._new.append((len(ready.data), zlib.crc32(ready.data), ready.stamp, ready.key, ready.source_key))
        self.end += len(ready.data)
        if time.monotonic() >= self._next:
            self.commit()

    def commit(self) -> None:
        """Note in the journal what was written."""
        os.fdatasync(self.images)
        new = np.array(self._new, ENTRY)
        _write(self.entries_file, new.tobytes(), len(self._head) + self.entries.nbytes)
        self.entries, self._new = np.concatenate([self.entries, new]), []
        self._next = time.monotonic() + COMMIT_S

    def finish(self, listing: Listing) -> int:
        """Write the tables, give the file its name, and return its size."""
        sizes = self.entries["size"]
        tables = _Around(BEGIN, max(self.end, 2 * BEGIN))  # less than that, and HDF5 would put the images elsewhere
        _tables(tables, tables.end - BEGIN, self.mark, listing, self.entries, sizes > 0)
        _write(self.images, tables.before, 0)
        _write(self.images, tables.after, tables.end)
        size = tables.end + len(tables.after)
        os.ftruncate(self.images, size)
        os.fsync(self.images)
        self.path.rename(self.out)
        sync_folder(self.out.parent)
        self.journal.unlink()
        return size


def _write(descriptor: int, data: "bytes | bytearray", place: int) -> None:
    left = memoryview(data)
    while left:
        written = os.pwrite(descriptor, left, place)
        left, place = left[written:], place + written


def _tables(
    around: "_Around",
    size: int,
    mark: dict[str, Any],
    listing: Listing,
    entries: npt.NDArray[Any],
    good: npt.NDArray[Any],
) -> None:
    """Have HDF5 write all but the images."""
    names = listing.names.where(good)
    places = np.concatenate([[0], np.cumsum(good)])
    options = {"libver": ("v110", "v110"), "alignment_threshold": BEGIN, "alignment_interval": BEGIN}
    with h5py.File(around, "w", **options) as file:
        layout = h5py.h5p.create(h5py.h5p.DATASET_CREATE)
        layout.set_layout(h5py.h5d.CONTIGUOUS)
        layout.set_alloc_time(h5py.h5d.ALLOC_TIME_EARLY)
        layout.set_fill_time(h5py.h5d.FILL_TIME_NEVER)
        layout.set_obj_track_times(False)  # the same images give the same file
        space = h5py.h5s.create_simple((size,))
        images = h5py.h5d.create(file.id, b"bytes", h5py.h5t.STD_U8LE, space, layout)
        assert images.get_offset() == BEGIN, f"HDF5 puts the images at {images.get_offset()}"
        file.attrs.update(mark, source_content=checksum(entries["source_key"]))
        file["offsets"] = np.concatenate([[0], np.cumsum(entries["size"][good])]).astype("<u8")
        file["crc32"], file["keys"] = entries["crc32"][good], entries["key"][good]
        file["labels"] = listing.labels[good].astype("<i4")
        file["names"], file["name_offsets"] = names.content, names.offsets.astype("<u8")
        file.create_dataset("classes", data=[os.fsencode(name) for name in listing.classes], dtype=h5py.string_dtype())
        parts = file.create_group("parts")
        for part, each in listing.parts.items():
            parts.attrs[part] = places[[each.start, each.stop]].astype("<i8")


class _Around:
    """A file in memory for HDF5, with a hole where the images are: nothing is read or written there.

    Errors of the disk would end the process if HDF5 met them (see ``hpc/files/hdf5.py``).
    """

    def __init__(self, begin: int, end: int) -> None:
        self.before, self.after, self.end = bytearray(begin), bytearray(), end
        self._place = self._size = 0

    def seek(self, offset: int, whence: int = os.SEEK_SET) -> int:
        """Go to a place."""
        self._place = offset + (0, self._place, self._size)[whence]
        return self._place

    def tell(self) -> int:
        """Return the place."""
        return self._place

    def read(self, size: int) -> bytes:
        """Exist: h5py checks that there is such a method, and reads with readinto."""
        raise NotImplementedError

    def readinto(self, buffer: memoryview) -> int:
        """Read into a buffer. Bytes that were not written read as zeros."""
        side, place = self._side()
        found = side[place : place + len(buffer)]
        buffer[:] = found + bytes(len(buffer) - len(found))
        return len(buffer)

    def write(self, data: memoryview) -> int:
        """Write at the place."""
        side, place = self._side()
        side.extend(bytes(max(0, place - len(side))))
        side[place : place + len(data)] = data
        self._size = max(self._size, self._place + len(data))
        return len(data)

    def truncate(self, size: int) -> None:
        """Set the size."""
        self._size = size
        self.after.extend(bytes(max(0, size - self.end - len(self.after))))

    def flush(self) -> None:
        """Do nothing: there is no buffer."""

    def _side(self) -> tuple[bytearray, int]:
        assert self._place < len(self.before) or self._place >= self.end, "HDF5 reaches for the images"
        return (self.before, self._place) if self._place < self.end else (self.after, self._place - self.end)
