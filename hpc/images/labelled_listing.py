"""The listing of images whose classes and splits come from labels, as in shards and tables, instead of from folders."""

import re
from collections import defaultdict
from collections.abc import Collection, Mapping, Sequence
from pathlib import Path
from typing import Final, NamedTuple

from structlearn.hpc.images.file_scan import format_some
from structlearn.hpc.images.image_folder import ClassGroup, build_listing
from structlearn.hpc.images.image_source import PART_ORDER, ImageListing, NameArray
from structlearn.hpc.images.split_folders import normalize_name, split_from_name
from structlearn.hpc.runtime.console import format_count
from structlearn.hpc.runtime.errors import ConfigError

MAX_UNCHECKED_CLASSES: Final = 20
"""More classes than these need two images each, on average. Otherwise the labels are captions or measurements."""


class LabelledImages(NamedTuple):
    """Images in any order, as columns."""

    names: Sequence[bytes]
    labels: Sequence[str]
    """The class of each image; empty: it has none."""
    parts: Sequence[str]
    """ "train", "valid" or "test" for each image."""


def assign_parts(splits: Mapping[str, str | None]) -> dict[str, str]:
    """Return the part for each name, given the result of ``split_from_name``. Names without a split are left out.

    "eval" is the validation, or the test if there is a validation.
    """
    evaluation = "test" if "valid" in splits.values() else "valid"
    return {name: evaluation if split == "eval" else split for name, split in splits.items() if split}


def parts_of_files(root: Path, files: Sequence[Path], base: Path) -> dict[Path, str]:
    """Return the part of each shard or table, by its name or else by its folders below `base`; empty without splits.

    Raises:
        ConfigError: only some of the files are named after a split.
    """
    splits = {
        str(file): next(filter(None, map(split_from_name, reversed(file.relative_to(base).parts))), None)
        for file in files
    }
    parts = assign_parts(splits)
    if parts and (others := [file.name for file in files if str(file) not in parts]):
        raise ConfigError(
            f"{root}: {Path(next(iter(parts))).name} belongs to a split, but {format_some(others)} to none; put "
            f"train, val or test into the name or the folder of each file, or choose files with a pattern"
        )
    return {Path(name): part for name, part in parts.items()} if len(set(parts.values())) > 1 else {}


def look_like_classes(labels: Sequence[str]) -> bool:
    """Return whether labels repeat, as classes do."""
    return len(set(labels)) <= max(MAX_UNCHECKED_CLASSES, len(labels) / 2)


def list_labelled(
    root: Path, images: LabelledImages, notes: Sequence[str], skipped: Mapping[str, int], *, by_number: bool = True
) -> tuple[ImageListing, list[int]]:
    """Sort images as those of folders are: by part, class and name. Also return the old index of each.

    Args:
        root: the data set, for messages.
        images: the images. Test images without a label are left out.
        notes: notes to include in the listing.
        skipped: number of files that are not read as images, by extension.
        by_number: sort classes that are all integers by size, so that the class 10 of 0 to 10 is the output 10.

    Raises:
        ConfigError: labels are missing or are no classes, or a class has no training images.
    """
    members: dict[tuple[str, str], list[int]] = defaultdict(list)
    for index, (part, label) in enumerate(zip(images.parts, images.labels, strict=True)):
        members[part, normalize_name(label)].append(index)
    if unlabelled := members.pop(("test", ""), None):
        notes = [*notes, f"{root}: left out {format_count(len(unlabelled), 'test image')}: no labels"]
    if lacking := [*members.get(("train", ""), ()), *members.get(("valid", ""), ())]:
        names = format_some([images.names[index].decode(errors="replace") for index in lacking])
        raise ConfigError(
            f"{root}: no label for {format_count(len(lacking), 'image')}: {names}; label them, or leave them out"
        )
    classes = sorted(label for part, label in members if part == "train")
    _check_classes(root, classes, members.keys())
    if by_number and all(re.fullmatch(r"-?[0-9]{1,18}", name) for name in classes):
        classes.sort(key=int)
    groups, order = [], list[int]()
    for part in PART_ORDER:
        for number, name in enumerate(classes):
            if indices := sorted(members.get((part, name), ()), key=images.names.__getitem__):
                groups.append(ClassGroup(part, number, NameArray.from_names(images.names[i] for i in indices)))
                order += indices
    return build_listing(root, tuple(classes), groups, notes, skipped), order


def _check_classes(root: Path, classes: Sequence[str], groups: Collection[tuple[str, str]]) -> None:
    if not classes:
        found = " and ".join(sorted({part for part, _ in groups})) or "nothing"
        raise ConfigError(f"{root}: there are images for {found}, but none for train; add them, or give one split only")
    if len(classes) < 2:
        raise ConfigError(f"{root}: all training images have the label {classes[0]!r}; two classes or more are needed")
    if strangers := sorted({label for _, label in groups}.difference(classes)):
        shown = [name if name.isprintable() else repr(name) for name in strangers]  # as with a no-break space
        raise ConfigError(
            f"{root}: {format_some(shown)}: no such class among the training images; every class needs images to "
            f"train on: add them, or leave the class out"
        )
