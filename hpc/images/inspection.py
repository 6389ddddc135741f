"""Inspection of an image dataset: unreadable files, value ranges and summary statistics."""

import io
import os
from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from typing import Final

import numpy as np
import numpy.typing as npt

from structlearn.hpc.images.bit_depth import black_and_white, valid_min_max
from structlearn.hpc.images.decode import (
    ImageError,
    decode_high_depth,
    decode_image,
    drop_alpha,
    image_format,
    obvious_damage,
)
from structlearn.hpc.images.image_folder import ImageFolder
from structlearn.hpc.images.image_source import ImageSource
from structlearn.hpc.images.packed_file import PackedFile
from structlearn.hpc.images.thread_map import map_in_threads
from structlearn.hpc.runtime.errors import RunError

FILES_PER_TASK: Final = 100
"""Files that a thread checks in one task."""
EDGE_BYTES: Final = 32
"""Bytes that are checked at each end of a file."""
SIZE_SAMPLE: Final = 1000
"""Images that are sampled to estimate the sizes of all."""
RANGE_SAMPLE: Final = 200
"""Images that are sampled to measure the range of values with more than 8 bits."""


def read_verified(source: ImageSource, index: int) -> bytes:
    """Read an encoded image, and verify its checksum if it is in a packed file.

    Raises:
        ImageError: this image cannot be read.
        RunError: no image can be read any more: the folder is gone, or its disk fails.
    """
    try:
        data = source.read(index)
    except RunError as error:
        # Errors of these classes are about one file. After any other, the next file fails as well.
        one = (FileNotFoundError, PermissionError, IsADirectoryError, NotADirectoryError)
        if not isinstance(source, ImageFolder) or not isinstance(error.__cause__, one):
            raise
        if not source.root.is_dir():
            raise RunError(f"{source.root}: the folder is gone; see that its file system is there") from None
        raise ImageError(f"cannot be read ({error.__cause__.strerror})") from None
    if isinstance(source, PackedFile) and not source.is_intact(index, data):
        raise ImageError("has another checksum than when it was packed")
    return data


def find_unreadable(source: ImageSource, on_progress: Callable[[int], None]) -> list[tuple[str, str]]:
    """Decode all images, and return those that cannot be read, each with the reason.

    Args:
        source: the images.
        on_progress: called after each image with the number of images done.
    """
    found = []
    for index, reason in map_in_threads(partial(_decode_problem, source), range(len(source.listing))):
        if reason:
            found.append((source.describe(index), reason))
        on_progress(index + 1)
    return found


def find_obviously_damaged(source: ImageSource) -> list[tuple[str, str]]:
    """Return the files that are empty, truncated or not images, each with the reason. Most files are not decoded."""

    def check_block(begin: int) -> list[tuple[str, str]]:
        indices = range(begin, min(begin + FILES_PER_TASK, len(source.listing)))
        return [(source.describe(index), reason) for index in indices if (reason := _quick_check(source, index))]

    return [
        problem
        for _, problems in map_in_threads(check_block, range(0, len(source.listing), FILES_PER_TASK))
        for problem in problems
    ]


def _quick_check(source: ImageSource, index: int) -> str:
    """Check the first and last bytes of a file. Decode it only if it does not end as its format requires."""
    try:
        with (
            open(source.path_of(index), "rb", buffering=0)  # noqa: PTH123 - pathlib takes longer than reading
            if isinstance(source, ImageFolder)
            else io.BytesIO(source.read(index))
        ) as file:
            start = file.read(EDGE_BYTES)
            size = file.seek(0, os.SEEK_END)
            file.seek(max(0, size - EDGE_BYTES))
            end = file.read(EDGE_BYTES)
    except OSError as error:
        return f"cannot be read ({error.strerror or error})"
    if (reason := obvious_damage(start, end, size)) is not None:
        return "" if image_format(start) and not _decode_problem(source, index) else reason
    return _decode_problem(source, index) if image_format(start) == "JPEG" and b"\xff\xd9" not in end else ""


def _decode_problem(source: ImageSource, index: int) -> str:
    try:
        decode_image(read_verified(source, index))
    except ImageError as error:
        return str(error)
    return ""


def measure_ranges(source: ImageSource) -> dict[str, list[float]]:
    """Return black and white for each type of more than 8 bits, from the first split that has such images."""
    splits = source.listing.parts.values() or [range(len(source.listing))]
    return next(filter(None, (_ranges_of(source, np.arange(split.start, split.stop)) for split in splits)), {})


def _ranges_of(source: ImageSource, indices: npt.NDArray[np.int64]) -> dict[str, list[float]]:
    names = source.listing.names
    last_but_one = names.content[names.offsets[indices + 1] - 2]
    candidates = indices[~np.isin(last_but_one, list(b"pPeE"))]  # not .jpg and .jpeg, which have 8 bits
    chosen = candidates[np.linspace(0, len(candidates) - 1, min(RANGE_SAMPLE, len(candidates))).astype(int)]
    seen: dict[str, tuple[float, float]] = {}
    for _, found in map_in_threads(partial(_image_min_max, source), chosen.tolist()):
        if found is not None:
            name, least, most = found
            before = seen.get(name, (least, most))
            seen[name] = min(before[0], least), max(before[1], most)
    return {name: black_and_white(least, most, name) for name, (least, most) in seen.items()}


def _image_min_max(source: ImageSource, index: int) -> tuple[str, float, float] | None:
    """Return the dtype, minimum and maximum of an image with more than 8 bits; None for other files."""
    try:
        values = decode_high_depth(read_verified(source, index))
    except ImageError:  # training names it
        return None
    return None if values is None else (values.dtype.name, *valid_min_max(drop_alpha(values)))


@dataclass(frozen=True)
class ImageSummary:
    """Summary statistics of an image dataset. The fields are the JSON keys of the command that shows them.

    Attributes:
        classes: number of classes.
        parts: number of images in each part.
        in_a_class: smallest and largest number of training images in a class.
        bytes: total size of the images; an estimate for a large folder.
        exact: whether `bytes` is exact.
        looked_at: number of sampled images, on which the following fields are based.
        kinds: fraction of each file format.
        pixels: shorter and longer side of the images at the minimum, the three quartiles and the maximum.
        unreadable: number of sampled images that cannot be read.
        changed: how packing has recoded the images.
    """

    classes: int
    parts: dict[str, int]
    in_a_class: tuple[int, int]
    bytes: int
    exact: bool
    looked_at: int
    kinds: dict[str, float]
    pixels: dict[str, tuple[int, int]]
    unreadable: int
    changed: str


def summarize_images(source: ImageSource) -> ImageSummary:
    """Summarize a dataset from its listing and a sample of its images."""
    listing = source.listing
    indices = np.unique(np.linspace(0, len(listing) - 1, SIZE_SAMPLE).astype(int)).tolist()
    seen = [found for _, found in map_in_threads(partial(_inspect_image, source), indices)]
    good = [found for found in seen if found[1]]
    kinds = Counter(kind for _, kind, _ in good)
    sides = np.sort(np.array([shape for _, _, shape in good] or [(0, 0)]), axis=1)
    order = sides[np.argsort(sides[:, 0], kind="stable")]
    marks = {"least": 0.0, "quarter": 0.25, "median": 0.5, "three_quarters": 0.75, "most": 1.0}
    pixels = {name: order[round(share * (len(order) - 1))].tolist() for name, share in marks.items()}
    exact = isinstance(source, PackedFile) or len(indices) == len(listing)
    size = sum(length for length, _, _ in seen) * len(listing) // len(indices)
    counts = np.bincount(listing.labels[listing.parts["train"]], minlength=len(listing.classes))
    return ImageSummary(
        len(listing.classes),
        {part: len(each) for part, each in listing.parts.items()},
        (int(counts.min()), int(counts.max())),
        int(source.sizes.sum()) if isinstance(source, PackedFile) else size,
        exact,
        len(indices),
        {kind: count / len(good) for kind, count in kinds.most_common()},
        {name: (shorter, longer) for name, (shorter, longer) in pixels.items()},
        len(seen) - len(good),
        listing.changed,
    )


def _inspect_image(source: ImageSource, index: int) -> tuple[int, str, tuple[int, int]]:
    """Return an image's size in bytes, its format (empty if it is unreadable), and its height and width."""
    try:
        data = read_verified(source, index)
        height, width = decode_image(data).shape[:2]
    except ImageError:
        return 0, "", (0, 0)
    return len(data), image_format(data), (height, width)
