"""The interface of an image dataset: a listing of its images, and a source that reads them.

To support another kind of archive, implement ``ImageSource``.
"""

import hashlib
import json
import os
import re
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from typing import Final, Protocol

import numpy as np
import numpy.typing as npt

PART_ORDER: Final = ("train", "valid", "test")


@dataclass(frozen=True, eq=False)
class NameArray:
    """Many file names in one array. A million Python strings would take ten times the memory.

    Attributes:
        content: the names, concatenated, in the file system's encoding.
        offsets: (N + 1,) the start of each name, and the end of the last.
    """

    content: npt.NDArray[np.uint8]
    offsets: npt.NDArray[np.int64]

    def __len__(self) -> int:
        return len(self.offsets) - 1

    def __getitem__(self, index: int) -> bytes:
        return self.content[self.offsets[index] : self.offsets[index + 1]].tobytes()

    @classmethod
    def from_names(cls, names: Iterable[bytes]) -> NameArray:
        """Put names into one array."""
        listed = list(names)
        lengths = np.fromiter(map(len, listed), np.int64, len(listed))
        return cls(np.frombuffer(b"".join(listed), np.uint8), np.concatenate([[0], np.cumsum(lengths)]))

    def select(self, chosen: npt.NDArray[np.bool_]) -> NameArray:
        """Return the names that a mask selects."""
        lengths = np.diff(self.offsets)
        if chosen.all():
            return self
        return NameArray(self.content[np.repeat(chosen, lengths)], np.concatenate([[0], np.cumsum(lengths[chosen])]))

    @classmethod
    def concatenate(cls, parts: Iterable[NameArray]) -> NameArray:
        """Concatenate several arrays of names."""
        all_parts = [cls.from_names(()), *parts]
        lengths = np.concatenate([np.diff(part.offsets) for part in all_parts])
        return cls(np.concatenate([part.content for part in all_parts]), np.concatenate([[0], np.cumsum(lengths)]))


@dataclass(frozen=True, eq=False)
class ImageListing:
    """The images of a dataset, sorted by part (training, validation, test), then class, then name.

    Attributes:
        classes: the class names; a label is an index into them.
        labels: (N,) class of each image.
        parts: the index range of each of "train", "valid" and "test" that exists. A folder without parts is all
            "train".
        names: path of each image, relative to the root, with "/".
        changed: how packing has recoded the images; empty: not at all.
        notes: notes for the user on what was found and skipped.
        skipped: number of files in the class folders that are not read as images, by extension.
        columns: if a table lists the images, its columns that were taken for "path", "label" and "split".
    """

    classes: tuple[str, ...]
    labels: npt.NDArray[np.int32]
    parts: Mapping[str, range]
    names: NameArray
    changed: str = ""
    notes: tuple[str, ...] = ()
    skipped: Mapping[str, int] = field(default_factory=dict)
    columns: Mapping[str, str] = field(default_factory=dict)

    def __len__(self) -> int:
        return len(self.labels)

    @property
    def packed_size(self) -> int | None:
        """The length to which packing has limited each image's shorter side; None if it has not."""
        return min(map(int, re.findall(r"size=(\d+)", self.changed)), default=None)

    def name(self, index: int) -> str:
        """Return an image's path relative to the root, with "/": train/n01440764/n01440764_10026.JPEG."""
        return os.fsdecode(self.names[index])

    def fingerprint(self) -> str:
        """Return a hash of names, labels and parts, not of contents: the same for a folder and its packed file."""
        parts = {part: (indices.start, indices.stop) for part, indices in self.parts.items()}
        digest = hashlib.sha256(json.dumps([self.classes, parts, self.changed]).encode())
        for values in (self.labels.astype("<i4"), self.names.offsets.astype("<i8"), self.names.content):
            digest.update(np.ascontiguousarray(values).data)
        return digest.hexdigest()


class ImageSource(Protocol):
    """Encoded images by index: files below a folder or in a table, tar shards, or a packed file."""

    @property
    def listing(self) -> ImageListing:
        """The images."""
        ...

    def read(self, index: int) -> bytes:
        """Return an encoded image. Many threads may call this at once; it waits for the disk without the GIL.

        Raises:
            RunError: the image cannot be read; the message names it.
        """
        ...

    def describe(self, index: int) -> str:
        """Return an image's location for messages: its path, or "x.JPEG in FILE.h5"."""
        ...

    def path_of(self, index: int) -> bytes:
        """Return the path of the file that holds an image, whose size and times change with the image."""
        ...
