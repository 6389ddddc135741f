"""Images in folders: a folder a class, with or without folders for training, validation and test.

1.3 million files are listed in seconds: only their names are read, for a network file system answers a few thousand
questions about single files in a second. The names are kept in one array.
"""

import os
from collections.abc import Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final

import numpy as np

from structlearn.hpc.errors import ConfigError, RunError
from structlearn.hpc.images.source import Listing, Names

ENDINGS: Final = ("jpg", "jpeg", "jpe", "png", "webp", "bmp", "ppm", "pgm", "tif", "tiff", "gif")
"""Endings of image files, in small or capital letters."""
PARTS: Final = {
    "train": "train",
    "val": "valid", "valid": "valid", "validation": "valid", "dev": "valid",
    "test": "test",
}  # fmt: skip
"""Names of folders that are parts of a data set, in small or capital letters."""
ORDER: Final = ("train", "valid", "test")
LAYOUT: Final = "one folder for each class (ROOT/cat/1.jpg), or these in train/, val/ and test/ (ROOT/train/cat/1.jpg)"
_SUFFIXES: Final = tuple(f".{ending}".encode() for ending in ENDINGS)
_STRANGERS: Final = frozenset({"__MACOSX", "lost+found", "@eaDir"})
"""Folders that file systems and archivers make."""
_NESTED: Final = 4
"""How many folders may be around the data set: archives are often unpacked into one of their own."""
_AT_ONCE: Final = 8
"""Folders that are listed at once: on a network file system each waits for a server."""
SHOWN: Final = 5
"""Names that a message lists at most."""


class Folder:
    """Images that are files below a folder.

    Args:
        root: the folder that the names are relative to.
        listing: the images.
    """

    def __init__(self, root: Path, listing: Listing) -> None:
        self.root, self.listing = root, listing
        self._base = os.path.join(os.fsencode(root), b"")  # noqa: PTH118 - pathlib takes longer than reading the file

    def read(self, place: int) -> bytes:
        """Return the content of an image's file."""
        try:
            with open(self.path_of(place), "rb", buffering=0) as file:  # noqa: PTH123 - as above
                return file.read()
        except OSError as error:
            raise RunError(f"{self.where(place)}: cannot be read ({error.strerror or error})") from error

    def where(self, place: int) -> str:
        """Return the path of an image."""
        return os.fsdecode(self.path_of(place))

    def path_of(self, place: int) -> bytes:
        """Return the path of an image as the file system has it."""
        return self._base + self.listing.names[place]


@dataclass
class Top:
    """The folders and images directly in a folder. Hidden files, and folders of other programs, are left out."""

    path: Path
    folders: list[str] = field(default_factory=list)
    images: int = 0

    @classmethod
    def of(cls, path: Path) -> "Top":
        """Look into a folder.

        Raises:
            ConfigError: the folder cannot be read.
        """
        top = cls(path)
        try:
            with os.scandir(path) as entries:
                for entry in entries:
                    if entry.name.startswith(".") or entry.name in _STRANGERS:
                        continue
                    if is_image(os.fsencode(entry.name)):
                        top.images += 1
                    elif entry.is_dir():
                        top.folders.append(entry.name)
        except OSError as error:
            raise _unreadable(path, error) from None
        top.folders.sort()  # as torchvision's ImageFolder sorts classes
        return top


@dataclass(frozen=True, eq=False)
class Group:
    """Images of one class in one part."""

    part: str
    label: int
    names: Names


def open_folder(root: Path) -> Folder:
    """List the images of a folder.

    Raises:
        ConfigError: the folder is not laid out as a data set; the message says what was found, and what is needed.
    """
    top, notes = _inner(Top.of(root), _NESTED)
    parts = _parts(top)
    if not parts:
        if not top.folders:
            raise ConfigError(_no_classes(top))
        if top.images:
            notes.append(f"{top.path}: {top.images:,} image(s) beside the class folders are left out")
        return Folder(top.path, list_classes(top.path, {"train": top}, notes))
    tops = {part: Top.of(top.path / name) for part, name in parts.items()}
    for part, inner in list(tops.items()):
        if inner.folders and inner.images:
            notes.append(f"{inner.path}: {inner.images:,} image(s) beside the class folders are left out")
        elif part == "test" and not inner.folders and inner.images:
            notes.append(
                f"{inner.path}: {inner.images:,} image(s) in no class folder are left out: they have no labels"
            )
            del tops[part]
        elif not inner.folders and not inner.images and part != "train":
            notes.append(f"{inner.path}: is empty, and left out")
            del tops[part]
        elif not inner.folders:
            raise ConfigError(_no_classes(inner))
    return Folder(top.path, list_classes(top.path, tops, notes))


def list_classes(root: Path, tops: Mapping[str, Top], notes: Sequence[str] = ()) -> Listing:
    """List the images of parts whose folders are classes.

    Args:
        root: what names are relative to.
        tops: the folder of each part.
        notes: what the listing is to say.

    Raises:
        ConfigError: there are fewer than two classes, one is empty, or is in one part only.
    """
    classes = tuple(tops["train"].folders)
    places = {name: label for label, name in enumerate(classes)}
    if strangers := [
        f"{top.path.name}/{name}" for part, top in tops.items() for name in top.folders if name not in places
    ]:
        raise ConfigError(
            f"{root}: {some(strangers)}: no such class in {tops['train'].path.name}/; every class needs images to "
            f"train on: add them, or remove the folder"
        )
    wanted = [(part, name) for part in ORDER if part in tops for name in tops[part].folders]
    with ThreadPoolExecutor(_AT_ONCE) as pool:
        found = list(pool.map(lambda each: images_below(root, tops[each[0]].path / each[1]), wanted))
    groups = [Group(part, places[name], names) for (part, name), names in zip(wanted, found, strict=True)]
    if empty := [
        str((tops[part].path / name).relative_to(root))
        for (part, name), names in zip(wanted, found, strict=True)
        if not len(names)
    ]:
        raise ConfigError(
            f"{root}: {some(empty)}: no images in the folder of a class; put some there, or remove it (images end in "
            f"{', '.join(ENDINGS)})"
        )
    return listed(root, classes, groups, notes)


def listed(root: Path, classes: tuple[str, ...], groups: Sequence[Group], notes: Sequence[str] = ()) -> Listing:
    """Make a listing of groups, which are in the order of parts and classes.

    Raises:
        ConfigError: there are fewer than two classes.
    """
    if len(classes) < 2:
        raise ConfigError(f"{root}: there is one class only, {classes[0]}; needed: two or more, {LAYOUT}")
    told = list(notes)
    if elsewhere := {group.label for group in groups if group.part != "train"}:
        lonely = [name for label, name in enumerate(classes) if label not in elsewhere]
        told += (
            [f"{root}: {some(lonely)}: there are images to train on, and none to validate or test with"]
            if lonely
            else []
        )
    counts = np.array([len(group.names) for group in groups], np.int64)
    labels = np.repeat(np.array([group.label for group in groups], np.int32), counts)
    parts, begin = {}, 0
    for part in ORDER:
        if any(group.part == part for group in groups):
            end = begin + sum(len(group.names) for group in groups if group.part == part)
            parts[part], begin = range(begin, end), end
    return Listing(classes, labels, parts, Names.joined(group.names for group in groups), notes=tuple(told))


def images_below(root: Path, folder: Path) -> Names:
    """Return the images in a folder and its subfolders, sorted, relative to the root.

    Raises:
        ConfigError: a folder cannot be read.
    """
    base, found = os.fsencode(root), list[bytes]()
    waiting, seen = [os.fsencode(folder.relative_to(root)) + b"/"], set[tuple[int, int]]()
    while waiting:
        inner = waiting.pop()
        try:
            with os.scandir(os.path.join(base, inner)) as entries:  # noqa: PTH118 - names are bytes: some are no text
                for entry in entries:
                    name = entry.name
                    if name.startswith(b"."):
                        continue
                    if is_image(name):
                        found.append(inner + name)
                    elif entry.is_dir() and _new(entry, seen):
                        waiting.append(inner + name + b"/")
        except OSError as error:
            raise _unreadable(Path(os.fsdecode(os.path.join(base, inner))), error) from None  # noqa: PTH118
    found.sort()
    return Names.of(found)


def is_image(name: bytes) -> bool:
    """Return whether a file has the ending of an image."""
    return name.lower().endswith(_SUFFIXES)


def some(names: Sequence[str]) -> str:
    """Return the first few names as a list for a message."""
    more = f" and {len(names) - SHOWN:,} more" if len(names) > SHOWN else ""
    return ", ".join(names[:SHOWN]) + more


def _new(entry: "os.DirEntry[bytes]", seen: set[tuple[int, int]]) -> bool:
    """Return whether a folder was not met before: a link may lead back to where it is."""
    status = entry.stat()
    identity = (status.st_dev, status.st_ino)
    new = identity not in seen
    seen.add(identity)
    return new


def _inner(top: Top, depth: int) -> tuple[Top, list[str]]:
    """Return the folder that holds the data set: the given one, or the only one in it that is laid out as one."""
    if depth and not _parts(top) and not top.images:
        sets = [inner for inner in _divided(top) if _parts(inner)]
        if len(sets) > 1:
            names = some([inner.path.name for inner in sets])
            raise ConfigError(f"{top.path}: holds {len(sets)} data sets ({names}); give the folder of one of them")
        if not sets and len(top.folders) == 1:
            only = Top.of(top.path / top.folders[0])
            sets = [only] if only.folders and not only.images else []
        if sets:
            inner, notes = _inner(sets[0], depth - 1)
            return inner, notes or [f"{top.path}: the images of {inner.path} are taken"]
    return top, []


def _divided(top: Top) -> Iterator[Top]:
    """Return the subfolders that have a folder called train. A look at each, for there may be a thousand classes."""
    for name in top.folders:
        if any((top.path / name / train).is_dir() for train in ("train", "Train", "TRAIN")):
            yield Top.of(top.path / name)


def _parts(top: Top) -> dict[str, str]:
    """Return the folders that are parts of a data set; none where its folders are classes.

    A class may be called train: then images are directly in it, and other classes beside it.

    Raises:
        ConfigError: two folders are the same part, or there is none to train on.
    """
    found: dict[str, str] = {}
    for name in top.folders:
        part = PARTS.get(name.lower())
        if part and part in found:
            raise ConfigError(
                f"{top.path}: {found[part]}/ and {name}/ are the same part of a data set; leave one there"
            )
        if part:
            found[part] = name
    others = len(top.folders) > len(found)
    if "train" in found:
        return {} if others and not Top.of(top.path / found["train"]).folders else found
    if found and not others:
        raise ConfigError(
            f"{top.path}: there is {some([f'{name}/' for name in found.values()])} but no train/; needed: {LAYOUT}"
        )
    return {}


def _no_classes(top: Top) -> str:
    if top.images:
        return f"{top.path}: {top.images:,} image(s), but no folders of classes; needed: {LAYOUT}"
    return f"{top.path}: no images and no folders; needed: {LAYOUT}"


def _unreadable(path: Path, error: OSError) -> ConfigError:
    if isinstance(error, FileNotFoundError):
        return ConfigError(f"{path}: there is no such folder; give the folder of the images: {LAYOUT}")
    return ConfigError(f"{path}: cannot be listed ({error.strerror or error}); see that you may read it")
