"""Image datasets with one folder per class, optionally inside folders for training, validation and test."""

import os
import unicodedata
from collections import Counter
from collections.abc import Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path
from typing import Final

import numpy as np

from structlearn.hpc.images.file_scan import (
    IMAGE_EXTENSIONS,
    LAYOUT_ADVICE,
    FolderNode,
    format_some,
    scan_images,
    skipped_note,
)
from structlearn.hpc.images.image_source import PART_ORDER, ImageListing, NameArray
from structlearn.hpc.images.label_table import TableLabels, TableReader, read_table_labels
from structlearn.hpc.images.split_folders import find_layout, normalize_name
from structlearn.hpc.runtime.errors import ConfigError, RunError

_LISTING_THREADS: Final = 8
"""Folders that are listed concurrently. On a network file system each listing waits for a server."""


class ImageFolder:
    """Images that are files below a folder.

    Args:
        root: the folder that the names are relative to. A table of paths may also give absolute ones.
        listing: the images.
    """

    def __init__(self, root: Path, listing: ImageListing) -> None:
        self.root, self.listing = root, listing
        self._base = os.path.join(os.fsencode(root), b"")  # noqa: PTH118 - pathlib takes longer than reading the file

    def read(self, index: int) -> bytes:
        """Return the content of an image's file."""
        try:
            with open(self.path_of(index), "rb", buffering=0) as file:  # noqa: PTH123 - as above
                return file.read()
        except OSError as error:
            raise RunError(f"{self.describe(index)}: cannot be read ({error.strerror or error})") from error

    def describe(self, index: int) -> str:
        """Return the path of an image."""
        return os.fsdecode(self.path_of(index))

    def path_of(self, index: int) -> bytes:
        """Return the path of an image as the file system has it."""
        name = self.listing.names[index]
        return name if name.startswith(b"/") else self._base + name


@dataclass(frozen=True, eq=False)
class ClassGroup:
    """Images of one class in one part."""

    part: str
    label: int
    names: NameArray


def open_folder(root: Path, *, read_table: TableReader | None = None) -> ImageFolder:
    """List the images of a folder. With `read_table`, a table may give the classes of the validation images.

    Raises:
        ConfigError: the folder is not laid out as a data set; the message says what was found, and what is needed.
    """
    top, splits, notes, unsorted = find_layout(FolderNode.scan(root))
    listed: dict[str, TableLabels] = {}
    if unsorted is not None:
        listed["valid"] = read_table_labels(top.path, unsorted, splits["train"].folders, read_table)
    return ImageFolder(top.path, list_classes(top.path, splits, notes, listed))


def list_classes(
    root: Path,
    tops: Mapping[str, FolderNode],
    notes: Sequence[str] = (),
    listed: Mapping[str, TableLabels] | None = None,
) -> ImageListing:
    """List the images of parts whose subfolders are classes.

    Args:
        root: the folder that names are relative to.
        tops: the folder of each part.
        notes: notes to include in the listing.
        listed: further parts, whose classes come from a table.

    Raises:
        ConfigError: there are fewer than two classes, or a class is empty or missing from the training part.
    """
    train = tops["train"]
    classes = tuple(train.folders)
    labels = {normalize_name(name): label for label, name in enumerate(classes)}
    if len(labels) < len(classes):
        twice = next(name for label, name in enumerate(classes) if labels[normalize_name(name)] != label)
        raise ConfigError(f"{train.path}: two folders are called {twice}, in different Unicode forms; merge them")
    if strangers := [
        f"{top.path.name}/{name}" for top in tops.values() for name in top.folders if normalize_name(name) not in labels
    ]:
        raise ConfigError(
            f"{root}: {format_some(strangers)}: no such class in {train.path.name}/; every class needs images to "
            f"train on: add them, or remove the folder"
        )
    wanted = [
        (part, label, tops[part].path / name)
        for part in PART_ORDER
        if part in tops
        for label, name in sorted((labels[normalize_name(name)], name) for name in tops[part].folders)
    ]
    with ThreadPoolExecutor(_LISTING_THREADS) as pool:
        found = list(pool.map(lambda each: scan_images(root, each[2]), wanted))
    groups = [ClassGroup(part, label, files.images) for (part, label, _), files in zip(wanted, found, strict=True)]
    skipped = sum((files.skipped for files in found), Counter[str]())
    if empty := [str(each[2].relative_to(root)) for each, files in zip(wanted, found, strict=True) if not files.images]:
        raise ConfigError([
            (f"{root}: {format_some(empty)}: no images in the folder of a class; put some there, or remove it (images "
            f"end in {', '.join(IMAGE_EXTENSIONS)})"),
            *skipped_note(root, skipped),
        ])  # fmt: skip
    for part, table in (listed or {}).items():
        groups += class_groups(part, table.by_class)
        notes, skipped = [*notes, *table.notes], skipped + table.skipped
    groups.sort(key=lambda group: PART_ORDER.index(group.part))
    return build_listing(root, classes, groups, notes, skipped)


def class_groups(part: str, by_class: Mapping[int, Sequence[bytes]]) -> list[ClassGroup]:
    """Return the groups of a part in the order of their classes, given the sorted images of each."""
    return [ClassGroup(part, label, NameArray.from_names(by_class[label])) for label in sorted(by_class)]


def check_classes_differ(root: str, classes: Sequence[str]) -> None:
    """Raise ConfigError if names of classes differ only in letter case, spaces or invisible characters."""
    by_look: dict[str, list[str]] = {}
    for name in classes:
        visible = "".join(character for character in name if unicodedata.category(character) != "Cf")
        by_look.setdefault(" ".join(visible.casefold().split()), []).append(name)
    if groups := [" and ".join(map(repr, names)) for names in by_look.values() if len(names) > 1]:
        raise ConfigError(
            f"{root}: the classes {format_some(groups)} differ only in spelling; spell each class one way or, if they "
            f"are different classes, set data.similar_classes: allow"
        )


def build_listing(
    root: Path, classes: tuple[str, ...], groups: Sequence[ClassGroup], notes: Sequence[str], skipped: Mapping[str, int]
) -> ImageListing:
    """Build a listing from groups that are sorted by part and class.

    Raises:
        ConfigError: there are fewer than two classes.
    """
    if len(classes) < 2:
        raise ConfigError(f"{root}: there is one class only, {classes[0]}; needed: two or more, {LAYOUT_ADVICE}")
    all_notes = [*notes, *skipped_note(root, skipped)]
    if elsewhere := {group.label for group in groups if group.part != "train"}:
        lonely = [name for label, name in enumerate(classes) if label not in elsewhere]
        all_notes += (
            [f"{root}: {format_some(lonely)}: there are images to train on, and none to validate or test with"]
            if lonely
            else []
        )
    counts = np.array([len(group.names) for group in groups], np.int64)
    labels = np.repeat(np.array([group.label for group in groups], np.int32), counts)
    parts, begin = {}, 0
    for part in PART_ORDER:
        if any(group.part == part for group in groups):
            end = begin + sum(len(group.names) for group in groups if group.part == part)
            parts[part], begin = range(begin, end), end
    names = NameArray.concatenate(group.names for group in groups)
    return ImageListing(classes, labels, parts, names, notes=tuple(all_notes), skipped=dict(skipped))
