"""Scanning folders for image files.

1.3 million files are listed in seconds because only their names are read: a network file system serves just a few
thousand requests about single files per second. A file is opened only if its extension is inconclusive.
"""

import os
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final, NamedTuple

from structlearn.hpc.images.decode import image_format
from structlearn.hpc.images.image_source import NameArray
from structlearn.hpc.runtime.console import format_count
from structlearn.hpc.runtime.errors import ConfigError

IMAGE_EXTENSIONS: Final = (
    "jpg", "jpeg", "jpe", "png", "webp", "bmp", "ppm", "pgm", "tif", "tiff", "gif",
    "jfif", "avif", "jp2", "pbm", "pnm", "dib",
)  # fmt: skip
"""Extensions of image files, matched case-insensitively."""
LAYOUT_ADVICE: Final = (
    "one folder for each class (ROOT/cat/1.jpg), or these in train/, val/ and test/ (ROOT/train/cat/1.jpg)"
)
MAX_NAMES_SHOWN: Final = 5
"""Names that a message lists at most."""
SETTLED_NS: Final = 2_000_000_000
"""Minimum age of a file about which anything is cached. A younger file could change again and keep its timestamps."""

_SUFFIXES: Final = tuple(f".{ending}".encode() for ending in IMAGE_EXTENSIONS)
_NEVER_OPENED: Final = (
    b".txt", b".xml", b".json", b".csv", b".md", b".npy", b".mat",  # annotations, often one for each image
    b".bak", b".orig", b".old", b"~", b".tmp", b".part", b".crdownload", b".thm",  # second or partial copies
)  # fmt: skip
_SURE_KINDS: Final = frozenset({"JPEG", "PNG", "WebP", "GIF", "AVIF", "JPEG 2000"})
"""Formats that the first bytes prove. A camera's raw file starts like a TIFF, and a text may start like a BMP."""
_SYSTEM_NAMES: Final = frozenset({
    b"__macosx", b"lost+found", b"@eadir", b"@recycle", b"@__thumb", b"#recycle", b"#snapshot", b"$recycle.bin",
    b"system volume information", b"__pycache__", b"thumbs.db", b"ehthumbs.db", b"desktop.ini", b"icon\r",
})  # fmt: skip
"""Folders and files that operating systems, file servers and archivers create, in lowercase."""


class ScanResult(NamedTuple):
    """The files in a folder and its subfolders."""

    images: NameArray
    """Paths of the images, sorted."""
    skipped: Counter[str]
    """Number of other files, by extension."""


@dataclass
class FolderNode:
    """The subfolders and images directly in a folder, without hidden ones and those of the system."""

    path: Path
    folders: list[str] = field(default_factory=list)
    images: int = 0
    other_files: Counter[str] = field(default_factory=Counter)
    _children: dict[str, FolderNode] = field(default_factory=dict, repr=False, compare=False)

    @classmethod
    def scan(cls, path: Path) -> FolderNode:
        """Scan a folder.

        Raises:
            ConfigError: the folder cannot be read.
        """
        top = cls(path)
        for entry, kind in _classify_entries(os.fsencode(path)):
            if kind == "folder":
                top.folders.append(os.fsdecode(entry.name))
            elif kind == "image":
                top.images += 1
            else:
                top.other_files[kind] += 1
        top.folders.sort()  # as torchvision's ImageFolder sorts classes
        return top

    def child(self, name: str) -> FolderNode:
        """Scan a subfolder. The result is cached."""
        if name not in self._children:
            self._children[name] = FolderNode.scan(self.path / name)
        return self._children[name]


def scan_images(root: Path, folder: Path) -> ScanResult:
    """Find the images in a folder and its subfolders, and count the other files.

    Args:
        root: the folder that the returned names are relative to.
        folder: the folder to scan.

    Raises:
        ConfigError: a folder cannot be read.
    """
    base, images, skipped = os.fsencode(root), list[bytes](), Counter[str]()
    waiting, seen = [os.fsencode(folder.relative_to(root)) + b"/"], set[tuple[int, int]]()
    while waiting:
        inner = waiting.pop()
        path = os.path.join(base, inner)  # noqa: PTH118 - names are bytes: some are no text
        for entry, kind in _classify_entries(path):
            if kind == "image":
                images.append(inner + entry.name)
            elif kind != "folder":
                skipped[kind] += 1
            elif _is_new(entry, seen):
                waiting.append(inner + entry.name + b"/")
    images.sort()
    return ScanResult(NameArray.from_names(images), skipped)


def is_image(path: bytes) -> bool:
    """Return whether a file has the extension of an image, or else the magic bytes of one."""
    lower = path.lower()
    if lower.endswith(_SUFFIXES):
        return True
    if lower.endswith(_NEVER_OPENED) or not os.path.isfile(path):  # noqa: PTH113 - a pipe would never be opened
        return False
    try:
        with open(path, "rb", buffering=0) as file:  # noqa: PTH123 - the path is bytes
            return image_format(file.read(32)) in _SURE_KINDS
    except OSError:
        return False


def has_image_suffix(name: str) -> bool:
    """Return whether a name has the extension of an image."""
    _, dot, ending = name.rpartition(".")
    return bool(dot) and ending.lower() in IMAGE_EXTENSIONS


def is_system_name(name: str) -> bool:
    """Return whether a file or folder is hidden, or is one that operating systems and archivers create."""
    return name.startswith(".") or name.lower().encode(errors="replace") in _SYSTEM_NAMES


def common_folder(files: Sequence[Path]) -> Path:
    """Return the innermost folder that holds all of these files, whose paths are absolute."""
    return Path(os.path.commonpath([file.parent for file in files]))


def skipped_note(root: Path, skipped: Mapping[str, int]) -> list[str]:
    """Return a note about the skipped files, if there are any."""
    if not skipped:
        return []
    counts = format_some([f"{count:,} {ending}" for ending, count in Counter(skipped).most_common()])
    return [f"{root}: left out {format_count(sum(skipped.values()), 'file')}, not read as images: {counts}"]


def loose_file_notes(top: FolderNode, folders: str = "class") -> list[str]:
    """Return notes about the images and the other files that lie beside the folders of classes or splits."""
    images = f"{top.path}: left out {format_count(top.images, 'image')} beside the {folders} folders"
    return ([images] if top.images else []) + skipped_note(top.path, top.other_files)


def describe_file_count(folders: Sequence[Path]) -> str:
    """Return the number of files below some folders, as in "3 files"."""
    return format_count(sum(len(names) for folder in folders for _, _, names in os.walk(folder)), "file")


def format_some(names: Sequence[str]) -> str:
    """Join the first few names for a message."""
    more = f" and {len(names) - MAX_NAMES_SHOWN:,} more" if len(names) > MAX_NAMES_SHOWN else ""
    return ", ".join(names[:MAX_NAMES_SHOWN]) + more


def _classify_entries(path: bytes) -> Iterator[tuple[os.DirEntry[bytes], str]]:
    """Yield the entries of a folder, each with "image", "folder", or the extension of a skipped file."""
    try:
        with os.scandir(path) as entries:
            for entry in entries:
                name = entry.name.lower()
                if name.startswith(b"."):
                    if name.endswith(_SUFFIXES) and not name.startswith(b"._"):
                        yield entry, "hidden"
                elif name.endswith(_SUFFIXES) and not entry.is_dir(follow_symlinks=False):  # the listing tells that
                    yield entry, "image"
                elif name in _SYSTEM_NAMES:
                    continue
                elif entry.is_dir():
                    yield entry, "folder"
                elif is_image(entry.path):
                    yield entry, "image"
                else:
                    yield entry, os.fsdecode(os.path.splitext(name)[1]) or "without an ending"  # noqa: PTH122
    except OSError as error:
        folder = Path(os.fsdecode(path))
        if isinstance(error, FileNotFoundError):
            raise ConfigError(
                f"{folder}: there is no such folder; give the folder of the images: {LAYOUT_ADVICE}"
            ) from None
        raise ConfigError(f"{folder}: cannot be listed ({error.strerror or error}); see that you may read it") from None


def _is_new(entry: os.DirEntry[bytes], seen: set[tuple[int, int]]) -> bool:
    """Return whether a folder has not been visited yet. Symbolic links can form cycles."""
    status = entry.stat()
    identity = (status.st_dev, status.st_ino)
    new = identity not in seen
    seen.add(identity)
    return new
