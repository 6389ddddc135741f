"""Packing an image dataset into one file (``structlearn data pack``). An interrupted call resumes where it stopped."""

import os
import zlib
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any, Final

import cv2
import numpy as np
import simplejpeg

from structlearn.hpc.images.content_hash import content_key, content_keys, keys_checksum
from structlearn.hpc.images.decode import ImageError, Values, decode_high_depth, decode_image, image_format
from structlearn.hpc.images.image_source import ImageListing, ImageSource
from structlearn.hpc.images.inspection import read_verified
from structlearn.hpc.images.pack_writer import IMAGES_OFFSET, PreparedImage, open_writer
from structlearn.hpc.images.packed_file import FORMAT, VERSION, PackedFile
from structlearn.hpc.images.thread_map import map_in_threads
from structlearn.hpc.locks.private_files import allowed_mode_of_copy
from structlearn.hpc.runtime.errors import ConfigError, RunError
from structlearn.hpc.runtime.path_checks import path_exists

DEFAULT_JPEG_QUALITY: Final = 90


@dataclass(frozen=True)
class Recoding:
    """How packing resizes and re-encodes images. The default keeps them as they are.

    Attributes:
        size: maximum length of the shorter side in pixels; None: no limit.
        quality: quality of the JPEG files that are written; None: 90.
    """

    size: int | None = None
    quality: int | None = None

    def __str__(self) -> str:
        if self.size is not None:
            return f"size={self.size},quality={self.quality or DEFAULT_JPEG_QUALITY}"
        return "" if self.quality is None else f"quality={self.quality}"

    def apply(self, data: bytes) -> bytes:
        """Return the encoded image to be packed: `data` itself if there is nothing to change.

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
    """Resize an image with more than 8 bits, and encode it as PNG or TIFF of the same dtype. JPEG has only 8 bits."""
    resized = cv2.resize(values.astype(np.float64), shape, interpolation=cv2.INTER_AREA)
    resized = (resized if values.dtype.kind == "f" else np.rint(resized)).astype(values.dtype)
    ending, options = (".png", []) if values.dtype == np.uint16 else (".tif", [cv2.IMWRITE_TIFF_COMPRESSION, 1])
    return cv2.imencode(ending, resized, options)[1].tobytes()


@dataclass(frozen=True)
class PackResult:
    """The outcome of packing. The fields are JSON keys of ``structlearn data pack``.

    Attributes:
        file: the packed file.
        images: number of images in it.
        bytes: size of the file.
        unreadable: the images that were skipped, each with the reason.
        found: whether the file existed already, packed from the same images.
    """

    file: Path
    images: int
    bytes: int
    unreadable: tuple[tuple[str, str], ...] = ()
    found: bool = False


def pack_images(
    source: ImageSource,
    out: Path,
    recoding: Recoding,
    *,
    on_progress: Callable[[int, int], None],
    report: Callable[[str], None],
) -> PackResult:
    """Write images into one file, resuming an interrupted call if there was one.

    Args:
        source: the images.
        out: the file.
        recoding: how to resize and re-encode them.
        on_progress: called after each image with the number of images done and of bytes written.
        report: called with messages for the user.

    Raises:
        ConfigError: a different file has this name, or another process is writing it.
        RunError: the images or the file became unreachable, or the disk is full. The next call resumes.
    """
    listing = source.listing
    attributes = {
        "format": FORMAT,
        "version": VERSION,
        "source": listing.fingerprint(),
        "changed": _describe_recodings(listing, recoding),
    }
    if out.is_dir():
        raise ConfigError(f"{out}: is a folder; give the name of a file, such as {out / 'images.h5'}")
    if path_exists(out):
        return _reuse_existing(out, attributes, source, recoding, report)
    out.parent.mkdir(parents=True, exist_ok=True)
    mode = 0o666 & allowed_mode_of_copy(Path(os.fsdecode(source.path_of(0))), out.parent)
    with open_writer(out, attributes, report, mode) as writer:
        done = writer.resume(lambda index: _file_stamp(source, index), len(listing))
        if done:
            report(f"{out}: resuming after {done:,} of {len(listing):,} images")
        reasons: dict[int, str] = {}
        again = np.flatnonzero(writer.entries["size"] == 0).tolist()  # the journal has no reasons
        prepare = partial(_prepare_image, source, recoding)
        for index, image in map_in_threads(prepare, again):
            reasons[index] = image.reason
        try:
            for index, image in map_in_threads(prepare, range(done, len(listing))):
                if image.reason:
                    reasons[index] = image.reason
                writer.add(image)
                on_progress(index + 1, writer.end - IMAGES_OFFSET)
        finally:
            writer.commit()
        if len(reasons) == len(listing):
            raise RunError(
                f"{source.describe(0)}: {reasons[0]}; nor can any other image be read, and nothing is packed"
            )
        size = writer.finish(listing)
    bad = tuple((source.describe(index), reason) for index, reason in sorted(reasons.items()))
    return PackResult(out, len(listing) - len(bad), size, bad)


def _prepare_image(source: ImageSource, recoding: Recoding, index: int) -> PreparedImage:
    stamp, source_key = _file_stamp(source, index), 0
    try:
        original = read_verified(source, index)
        source_key = content_key(original)
        data = recoding.apply(original)
    except ImageError as error:
        return PreparedImage(b"", stamp, 0, source_key, str(error))
    return PreparedImage(data, stamp, source_key if data is original else content_key(data), source_key)


def _file_stamp(source: ImageSource, index: int) -> int:
    """Return a number that changes whenever the file of an image does."""
    try:
        status = os.stat(source.path_of(index))  # noqa: PTH116 - the path is bytes
    except OSError:
        return 0
    return zlib.crc32(f"{status.st_size} {status.st_mtime_ns} {status.st_ctime_ns} {status.st_ino}".encode())


def _describe_recodings(listing: ImageListing, recoding: Recoding) -> str:
    """Describe all recodings of the images, including those of an earlier packing."""
    return ";".join(filter(None, (listing.changed, str(recoding))))


def _reuse_existing(
    out: Path, attributes: dict[str, Any], source: ImageSource, recoding: Recoding, report: Callable[[str], None]
) -> PackResult:
    packed = PackedFile(out)
    if (packed.packed_from, packed.listing.changed) != (attributes["source"], attributes["changed"]):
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
    """Return whether a packed file was made from these images. If it has no keys, they are recoded to compare them."""
    if packed.source_content is not None:
        return packed.source_content == keys_checksum(content_keys(source, report=report))
    prepared = (
        image
        for _, image in map_in_threads(partial(_prepare_image, source, recoding), range(len(source.listing)))
        if image.data
    )
    found = [(len(image.data), zlib.crc32(image.data)) for image in prepared]
    return found == list(zip(packed.sizes.tolist(), packed.crc32.tolist(), strict=True))
