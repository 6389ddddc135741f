"""Packing an image dataset into one file (``structlearn data pack``). An interrupted call resumes where it stopped."""

import os
import zlib
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np

from structlearn.hpc.images.content_hash import content_key, content_keys, keys_checksum
from structlearn.hpc.images.decode import ImageError
from structlearn.hpc.images.image_source import ImageListing, ImageSource
from structlearn.hpc.images.inspection import read_verified
from structlearn.hpc.images.pack_writer import IMAGES_OFFSET, PreparedImage, open_writer
from structlearn.hpc.images.packed_file import FORMAT, VERSION, PackedFile
from structlearn.hpc.images.recoding import Recoding
from structlearn.hpc.images.thread_map import map_in_threads
from structlearn.hpc.runtime.errors import ConfigError, RunError

__all__ = ["PackResult", "Recoding", "pack_images"]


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
    if out.exists():
        return _reuse_existing(out, attributes, source, recoding, report)
    out.parent.mkdir(parents=True, exist_ok=True)
    with open_writer(out, attributes, report) as writer:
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
