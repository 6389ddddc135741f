"""Inspection of an image dataset: unreadable files, value ranges and summary statistics."""

import os
from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from typing import Final

import numpy as np
import numpy.typing as npt

from structlearn.hpc.errors import RunError
from structlearn.hpc.images.decode import ImageError, colours, damage, decode, deep_values, kind_of
from structlearn.hpc.images.depth import extremes, value_range
from structlearn.hpc.images.folder import Folder
from structlearn.hpc.images.packed import Packed
from structlearn.hpc.images.source import ImageSource
from structlearn.hpc.images.together import each

BLOCK: Final = 100
"""Files that a thread checks in one task."""
ENDS: Final = 32
"""Bytes that are checked at each end of a file."""
SAMPLE: Final = 1000
"""Images that are sampled to estimate the sizes of all."""
RANGE_SAMPLE: Final = 200
"""Images that are sampled to measure the range of values with more than 8 bits."""


def fetch(source: ImageSource, place: int) -> bytes:
    """Read an encoded image, and verify its checksum if it is in a packed file.

    Raises:
        ImageError: this image cannot be read.
        RunError: no image can be read any more: the folder is gone, or its disk fails.
    """
    try:
        data = source.read(place)
    except RunError as error:
        # Errors of these classes are about one file. After any other, the next file fails as well.
        one = (FileNotFoundError, PermissionError, IsADirectoryError, NotADirectoryError)
        if not isinstance(source, Folder) or not isinstance(error.__cause__, one):
            raise
        if not source.root.is_dir():
            raise RunError(f"{source.root}: the folder is gone; see that its file system is there") from None
        raise ImageError(f"cannot be read ({error.__cause__.strerror})") from None
    if isinstance(source, Packed) and not source.intact(place, data):
        raise ImageError("has another checksum than when it was packed")
    return data


def unreadable(source: ImageSource, watch: Callable[[int], None]) -> list[tuple[str, str]]:
    """Decode all images, and return those that cannot be read, each with the reason.

    Args:
        source: the images.
        on_progress: called after each image with the number of images done.
    """
    found = []
    for place, reason in each(partial(_problem, source), range(len(source.listing))):
        if reason:
            found.append((source.where(place), reason))
        watch(place + 1)
    return found


def plainly_damaged(folder: Folder) -> list[tuple[str, str]]:
    """Return the files that are empty, truncated or not images, each with the reason. Most files are not decoded."""

    def look(begin: int) -> list[tuple[str, str]]:
        places = range(begin, min(begin + BLOCK, len(folder.listing)))
        return [(folder.where(place), reason) for place in places if (reason := _first_look(folder, place))]

    return [problem for _, problems in each(look, range(0, len(folder.listing), BLOCK)) for problem in problems]


def _first_look(folder: Folder, place: int) -> str:
    """Check the first and last bytes of a file. Decode it only if it does not end as its format requires."""
    try:
        with open(folder.where(place), "rb", buffering=0) as file:  # noqa: PTH123 - pathlib takes longer than reading
            start = file.read(ENDS)
            size = file.seek(0, os.SEEK_END)
            file.seek(max(0, size - ENDS))
            end = file.read(ENDS)
    except OSError as error:
        return f"cannot be read ({error.strerror or error})"
    if (reason := damage(start, end, size)) is not None:
        return "" if kind_of(start) and not _problem(folder, place) else reason
    return _problem(folder, place) if kind_of(start) == "JPEG" and b"\xff\xd9" not in end else ""


def _problem(source: ImageSource, place: int) -> str:
    try:
        decode(fetch(source, place))
    except ImageError as error:
        return str(error)
    return ""


def measure_ranges(source: ImageSource) -> dict[str, list[float]]:
    """Return black and white for each type of more than 8 bits, from the first split that has such images."""
    splits = source.listing.parts.values() or [range(len(source.listing))]
    return next(filter(None, (_ranges_of(source, np.arange(split.start, split.stop)) for split in splits)), {})


def _ranges_of(source: ImageSource, places: npt.NDArray[np.int64]) -> dict[str, list[float]]:
    names = source.listing.names
    last_but_one = names.content[names.offsets[places + 1] - 2]
    candidates = places[~np.isin(last_but_one, list(b"pPeE"))]  # not .jpg and .jpeg, which have 8 bits
    chosen = candidates[np.linspace(0, len(candidates) - 1, min(RANGE_SAMPLE, len(candidates))).astype(int)]
    seen: dict[str, tuple[float, float]] = {}
    for _, found in each(partial(_extremes, source), chosen.tolist()):
        if found is not None:
            name, least, most = found
            before = seen.get(name, (least, most))
            seen[name] = min(before[0], least), max(before[1], most)
    return {name: value_range(least, most, name) for name, (least, most) in seen.items()}


def _extremes(source: ImageSource, place: int) -> tuple[str, float, float] | None:
    """Return the dtype, minimum and maximum of an image with more than 8 bits; None for other files."""
    try:
        values = deep_values(fetch(source, place))
    except ImageError:  # training names it
        return None
    return None if values is None else (values.dtype.name, *extremes(colours(values)))


@dataclass(frozen=True)
class Facts:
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


def facts(source: ImageSource) -> Facts:
    """Summarize a dataset from its listing and a sample of its images."""
    listing = source.listing
    places = np.unique(np.linspace(0, len(listing) - 1, SAMPLE).astype(int)).tolist()
    seen = [found for _, found in each(partial(_look, source), places)]
    good = [found for found in seen if found[1]]
    kinds = Counter(kind for _, kind, _ in good)
    sides = np.sort(np.array([shape for _, _, shape in good] or [(0, 0)]), axis=1)
    order = sides[np.argsort(sides[:, 0], kind="stable")]
    marks = {"least": 0.0, "quarter": 0.25, "median": 0.5, "three_quarters": 0.75, "most": 1.0}
    pixels = {name: order[round(share * (len(order) - 1))].tolist() for name, share in marks.items()}
    exact = isinstance(source, Packed) or len(places) == len(listing)
    size = sum(length for length, _, _ in seen) * len(listing) // len(places)
    counts = np.bincount(listing.labels[listing.parts["train"]], minlength=len(listing.classes))
    return Facts(
        len(listing.classes),
        {part: len(each) for part, each in listing.parts.items()},
        (int(counts.min()), int(counts.max())),
        int(source.sizes.sum()) if isinstance(source, Packed) else size,
        exact,
        len(places),
        {kind: count / len(good) for kind, count in kinds.most_common()},
        {name: (shorter, longer) for name, (shorter, longer) in pixels.items()},
        len(seen) - len(good),
        listing.changed,
    )


def _look(source: ImageSource, place: int) -> tuple[int, str, tuple[int, int]]:
    """Return an image's size in bytes, its format (empty if it is unreadable), and its height and width."""
    try:
        data = fetch(source, place)
        height, width = decode(data).shape[:2]
    except ImageError:
        return 0, "", (0, 0)
    return len(data), kind_of(data), (height, width)
