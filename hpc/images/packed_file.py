"""The packed image format that ``structlearn data pack`` writes, and its reader.

The reader bypasses HDF5 and reads images directly at their file offsets. This is three times as fast, and many threads
can do it at once, which HDF5's lock does not allow.

## Packed images

`structlearn data pack` writes N images into one HDF5 file. Files of earlier releases lack `/keys` and `source_content`.

| attribute | meaning |
|---|---|
| `format`, `version` | "structlearn images", and 1 |
| `changed` | how packing has recoded the images, such as "size=256,quality=90"; empty if it has not |
| `source` | a fingerprint of the listing that was packed |
| `source_content` | a checksum of its keys |

| path | type | content |
|---|---|---|
| `/bytes` | uint8, contiguous | the encoded images, concatenated |
| `/offsets` | uint64 (N + 1) | image i is `bytes[offsets[i]:offsets[i + 1]]` |
| `/crc32` | uint32 (N) | the checksum of each image |
| `/keys` | uint64 (N) | the first eight bytes of its SHA-256, little-endian |
| `/labels` | int32 (N) | its class, as an index into `/classes` |
| `/classes` | strings | the names of the classes |
| `/names` | uint8 | the paths of the images, concatenated |
| `/name_offsets` | uint64 (N + 1) | like `/offsets`, for `/names` |
| `/parts` | group | an attribute for each split: the index of its first image, and of the one after its last |
"""

import hashlib
import os
import weakref
import zlib
from dataclasses import replace
from pathlib import Path
from typing import Any, Final

import h5py
import numpy as np
import numpy.typing as npt

from structlearn.hpc.images.image_source import PART_ORDER, ImageListing, NameArray
from structlearn.hpc.locks.hdf5_unlocked import open_unlocked
from structlearn.hpc.runtime.errors import ConfigError, RunError

FORMAT: Final = "structlearn images"
VERSION: Final = 1
_DAMAGED: Final = (OSError, RuntimeError, KeyError, ValueError, TypeError)
"""Errors that h5py raises for a damaged file."""


class PackedFile:
    """Images in a packed file.

    Args:
        path: the file.

    Attributes:
        listing: the images.
        sizes: (N,) bytes of each.
        crc32: (N,) checksum of each.
        keys: (N,) content key of each; None in a file of an earlier version.
        packed_from: fingerprint of the listing that was packed; images that could not be read were left out.
        source_content: checksum of the content keys of that listing; None in a file of an earlier version.

    Raises:
        ConfigError: there is no such file, or it is not one that ``data pack`` has written, or is damaged.
    """

    def __init__(self, path: Path) -> None:
        self.path = path
        try:
            descriptor = os.open(path, os.O_RDONLY | os.O_CLOEXEC)
        except OSError as error:
            raise ConfigError(
                f"{path}: cannot be read ({error.strerror or error}); give the path of the file"
            ) from None
        weakref.finalize(self, os.close, descriptor)
        self._descriptor = descriptor
        try:
            with open_unlocked(path) as file:
                self._read_index(file)
        except _DAMAGED as error:
            raise ConfigError(f"{path}: {_open_failure_reason(path, error)}") from None

    def _read_index(self, file: Any) -> None:
        if file.attrs.get("format") != FORMAT:
            raise ConfigError(f"{self.path}: holds no images; structlearn data pack makes files that do")
        if (version := int(file.attrs["version"])) != VERSION:
            raise ConfigError(
                f"{self.path}: has version {version} of the format, and this program reads version {VERSION}; "
                f"install a newer structlearn, or pack the images again"
            )
        begin = file["bytes"].id.get_offset()
        offsets, labels = file["offsets"][:].astype(np.int64), file["labels"][:].astype(np.int32)
        self.crc32: npt.NDArray[np.uint32] = file["crc32"][:]
        self.keys: npt.NDArray[np.uint64] | None = file["keys"][:] if "keys" in file else None
        names = NameArray(file["names"][:], file["name_offsets"][:].astype(np.int64))
        classes = tuple(os.fsdecode(name) for name in file["classes"][:])
        bounds = {
            part: tuple(map(int, file["parts"].attrs[part])) for part in PART_ORDER if part in file["parts"].attrs
        }
        wrong = (
            begin is None
            or {len(self.crc32), len(names), len(offsets) - 1} != {len(labels)}
            or (self.keys is not None and len(self.keys) != len(labels))
            or not len(labels)
            or not 0 <= labels.min() <= labels.max() < len(classes)
            or (np.diff(offsets) < 0).any()
            or (np.diff(names.offsets) < 0).any()
            or [end for _, end in bounds.values()] != [*(begin for begin, _ in list(bounds.values())[1:]), len(labels)]
        )
        if wrong:
            raise ValueError("its tables do not fit together")
        if (size := os.fstat(self._descriptor).st_size) < begin + offsets[-1]:
            raise ValueError(f"it is cut off: {size:,} bytes of at least {begin + offsets[-1]:,}")
        self._offsets = offsets + begin
        self.sizes: npt.NDArray[np.int64] = np.diff(offsets)
        self.packed_from = str(file.attrs["source"])
        self.source_content: str | None = file.attrs.get("source_content")
        parts = {part: range(*each) for part, each in bounds.items()}
        self.listing = ImageListing(classes, labels, parts, names, str(file.attrs["changed"]))

    def read(self, index: int) -> bytes:
        """Return an encoded image."""
        begin, size = int(self._offsets[index]), int(self.sizes[index])
        try:
            data = read_at(self._descriptor, size, begin)
        except OSError as error:
            raise RunError(f"{self.describe(index)}: cannot be read ({error.strerror or error})") from error
        if len(data) < size:
            raise RunError(f"{self.describe(index)}: cannot be read: the file was cut off while it was open")
        return data

    def describe(self, index: int) -> str:
        """Return the name of an image and of this file, for messages."""
        return f"{self.listing.name(index)} in {self.path}"

    def path_of(self, index: int) -> bytes:
        """Return the path of this file."""
        return os.fsencode(self.path)

    def is_intact(self, index: int, data: bytes) -> bool:
        """Return whether an image has the checksum that it was packed with."""
        return zlib.crc32(data) == int(self.crc32[index])

    def identity(self) -> str:
        """Return a hash of the index with all checksums: two files that have it in common hold the same images."""
        digest = hashlib.sha256(self.listing.fingerprint().encode())
        for values in (self.sizes.astype("<i8"), self.crc32.astype("<u4")):
            digest.update(np.ascontiguousarray(values).data)
        if self.keys is not None:
            digest.update(self.keys.astype("<u8").data)
        return digest.hexdigest()


def open_packed(path: Path, *, imagenet: bool = False) -> PackedFile:
    """Open a packed file.

    Args:
        path: the file.
        imagenet: take its validation images for the test, as for ImageNet's folder, if it has no others.
    """
    packed = PackedFile(path)
    parts = packed.listing.parts
    if imagenet and "valid" in parts and "test" not in parts:
        renamed = {"test" if part == "valid" else part: indices for part, indices in parts.items()}
        packed.listing = replace(packed.listing, parts=renamed)
    return packed


def read_at(descriptor: int, size: int, offset: int) -> bytes:
    """Read as `os.pread` does, but return fewer bytes only at the end of the file."""
    data = os.pread(descriptor, size, offset)
    while len(data) < size and (more := os.pread(descriptor, size - len(data), offset + len(data))):
        data += more
    return data


def write_at(descriptor: int, data: bytes | bytearray, offset: int) -> None:
    """Write as `os.pwrite` does, but all of the bytes."""
    left = memoryview(data)
    while left:
        written = os.pwrite(descriptor, left, offset)
        left, offset = left[written:], offset + written


def is_same_file(descriptor: int, path: Path) -> bool:
    """Return whether `path` still names an open file. Another process may rename it while this one waits for a lock."""
    try:
        return os.path.samestat(path.stat(), os.fstat(descriptor))
    except FileNotFoundError:
        return False


def _open_failure_reason(path: Path, error: BaseException) -> str:
    """Explain why h5py cannot open a file, or why it is incomplete."""
    if h5py.is_hdf5(path):
        return f"is damaged ({error}); copy or pack it again"
    return "is no file of packed images; structlearn data pack makes one, or give the folder of the images"
