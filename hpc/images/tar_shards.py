"""Image datasets in tar files, as WebDataset writes them or with class folders inside. They are read in place."""

import os
from collections import Counter
from collections.abc import Sequence
from pathlib import Path
from typing import Final

import numpy as np

from structlearn.hpc.config.data_files.image_roots import is_shard
from structlearn.hpc.images.file_scan import (
    IMAGE_EXTENSIONS,
    common_folder,
    has_image_suffix,
    is_system_name,
    skipped_note,
)
from structlearn.hpc.images.image_source import ImageListing, NameArray
from structlearn.hpc.images.labelled_listing import (
    LabelledImages,
    assign_parts,
    list_labelled,
    look_like_classes,
    parts_of_files,
)
from structlearn.hpc.images.split_folders import MAX_WRAPPERS, split_from_name
from structlearn.hpc.images.tar_index import read_tar_index
from structlearn.hpc.runtime.console import format_count
from structlearn.hpc.runtime.errors import ConfigError, RunError
from structlearn.hpc.runtime.kept_open import KeptOpen

LABEL_ADVICE: Final = (
    "needed: beside each image KEY.jpg its class in KEY.cls, KEY.txt or KEY.json (under the key label, or the one that "
    "data.columns.label names), or the images in a folder for each class"
)


class TarShards:
    """Images in tar files.

    Args:
        root: the data set as the user named it, for messages.
        files: the shards.
        label_key: the key of the label in .json members; None: it is found.
        encoding: as in `read_tar_index`.
        labelled: false lists all images in the order of the shards, without classes, for prediction.

    Attributes:
        root: the folder that holds all shards.
        listing: the images. Their names are those of the members, after that of the shard if they are not unique.

    Raises:
        ConfigError: there are no images or no labels, or a shard is compressed.
        RunError: a shard is truncated or damaged.
    """

    def __init__(
        self,
        root: Path,
        files: Sequence[Path],
        label_key: str | None = None,
        *,
        encoding: str | None = None,
        labelled: bool = True,
    ) -> None:
        self._files = files = [file.absolute() for file in files]
        self.root = common_folder(files)
        indexes = [read_tar_index(file, label_key, encoding) for file in files]
        self._file_sizes = [index.file_size for index in indexes]
        shards = [number for number, index in enumerate(indexes) for _ in index.names]
        members = [name for index in indexes for name in index.names]
        skipped = sum((Counter(index.skipped) for index in indexes), Counter[str]())
        if not members:
            ending = f"{root}: the tar files hold no images; these end in {', '.join(IMAGE_EXTENSIONS)}"
            raise ConfigError([ending, *skipped_note(root, skipped)])
        self._prefixes = [""] * len(files)
        if len(set(members)) < len(members):
            self._prefixes = [f"{file.relative_to(self.root)}/" for file in files]
        names = [os.fsencode(self._prefixes[shard] + name) for shard, name in zip(shards, members, strict=True)]
        order: Sequence[int] = range(len(names))
        if labelled:
            by_file = parts_of_files(root, files, self.root)
            parts = [by_file.get(file, "train") for file in files]
            labels = [label for index in indexes for label in index.labels]
            suffixes = sorted({index.label_suffix for index in indexes} - {""})
            if label_key and not suffixes:
                raise ConfigError(f"data.columns.label: no .json file in {root} has a class under {label_key!r}")
            images = LabelledImages(names, labels, [parts[shard] for shard in shards])
            inner = [_without_wrapper(name, files[shard].stem) for shard, name in zip(shards, members, strict=True)]
            self.listing, order = _list_members(root, images, inner, suffixes, skipped, len(files))
        else:
            self.listing = ImageListing((), np.zeros(len(names), np.int32), {}, NameArray.from_names(names))
        offsets = [offset for index in indexes for offset in index.offsets]
        sizes = [size for index in indexes for size in index.sizes]
        self._kept_open = [KeptOpen(file) for file in files]
        self._spans = np.array([shards, offsets, sizes], np.int64).T[np.asarray(order)]

    def read(self, index: int) -> bytes:
        """Return an encoded image."""
        shard, offset, size = self._spans[index].tolist()
        try:
            with self._kept_open[shard].opened() as descriptor:
                unchanged = os.fstat(descriptor).st_size == self._file_sizes[shard]
                data = os.pread(descriptor, size, offset)
        except OSError as error:
            raise RunError(f"{self.describe(index)}: cannot be read ({error.strerror or error})") from error
        if not unchanged or len(data) < size:
            raise RunError(f"{self.describe(index)}: cannot be read: the shard has changed since it was indexed")
        return data

    def describe(self, index: int) -> str:
        """Return the name of an image and of its shard, for messages."""
        shard = self._spans[index, 0]
        return f"{self.listing.name(index).removeprefix(self._prefixes[shard])} in {self._files[shard]}"

    def path_of(self, index: int) -> bytes:
        """Return the path of an image's shard."""
        return os.fsencode(self._files[int(self._spans[index, 0])])


def find_shards(folder: Path) -> list[Path]:
    """Return the tar files in a folder and a few levels below it; none if a subfolder has images."""
    found = []
    for inner, folders, names in os.walk(folder, followlinks=True):
        deep = len(Path(inner).relative_to(folder).parts) >= MAX_WRAPPERS
        folders[:] = [] if deep else [name for name in folders if not is_system_name(name)]
        visible = [name for name in names if not is_system_name(name)]
        if inner != str(folder) and any(map(has_image_suffix, visible)):
            return []
        found += [Path(inner, name) for name in visible if is_shard(Path(name))]
    plain = {path.with_suffix("") for path in found if path.suffix.lower() == ".tar"}
    return sorted(  # without the compressed originals of shards that are there
        path for path in found if path.suffix.lower() == ".tar" or _without_suffixes(path) not in plain
    )


def _without_suffixes(path: Path) -> Path:
    return path.with_name(path.stem.removesuffix(".tar"))


def _without_wrapper(member: str, shard: str) -> str:
    """Return a member's name without the folder that a numbered shard was made of: part1/cat/1.jpg in part1.tar."""
    return member.removeprefix(f"{shard}/") if shard[-1:].isdigit() and member.count("/") > 1 else member


def _list_members(
    root: Path, images: LabelledImages, members: Sequence[str], suffixes: list[str], skipped: Counter[str], shards: int
) -> tuple[ImageListing, list[int]]:
    """List the images, with splits and classes from the members' folders where shards and labels do not give them."""
    folders, parts = [name.rpartition("/")[0] for name in members], images.parts
    if len(set(parts)) == 1:
        outer = _outermost_folders(set(folders))
        named = assign_parts({name: split_from_name(name) for name in set(outer.values())})
        if "train" in named.values() and len(set(named.values())) > 1 and _are_splits(outer, named):
            parts = [named.get(outer[folder], "") for folder in folders]
    notes = [f"{root}: left out {format_count(parts.count(''), 'image')} beside the split folders"] * ("" in parts)
    labels, by_part = images.labels, {part: set[str]() for part in parts}
    for part, folder in zip(parts, folders, strict=True):
        by_part[part].add(folder)
    classes = {part: _outermost_folders(each) for part, each in by_part.items()}
    known = set(classes.get("train", {}).values())
    in_folders = len(known - {""}) > 1 and (not suffixes or (suffixes == [".txt"] and not _are_labels(labels)))
    if in_folders:
        if "test" in classes and known.isdisjoint(classes["test"].values()) and len(classes["test"]) == 1:
            classes["test"] = dict.fromkeys(classes["test"], "")  # such as test/images
        labels = [classes[part][folder] for part, folder in zip(parts, folders, strict=True)]
        if loose := sum(not label and part in {"train", "valid"} for part, label in zip(parts, labels, strict=True)):
            notes.append(f"{root}: left out {format_count(loose, 'image')} beside the class folders")
        parts = [part if label or part == "test" else "" for part, label in zip(parts, labels, strict=True)]
    elif not suffixes:
        raise ConfigError(f"{root}: the images, such as {members[0]}, have no labels; {LABEL_ADVICE}")
    elif not look_like_classes(labels):
        raise ConfigError(
            f"{root}: {len(labels):,} images have {len(set(labels)):,} different labels, such as {max(labels)[:40]!r}: "
            f"too many for classes; {LABEL_ADVICE}"
        )
    kept = [index for index, part in enumerate(parts) if part]
    origin = "the folders in them" if in_folders else f"the {' and '.join(suffixes)} files"
    notes.insert(0, f"{root}: {format_count(shards, 'tar file')}, with the classes from {origin}")
    chosen = LabelledImages([images.names[i] for i in kept], [labels[i] for i in kept], [parts[i] for i in kept])
    listing, order = list_labelled(root, chosen, notes, skipped, by_number=not in_folders)
    return listing, [kept[index] for index in order]


def _are_labels(texts: Sequence[str]) -> bool:
    """Return whether .txt members hold classes, and not captions or boxes."""
    return all(texts) and len(set(texts)) <= len(texts) / 2


def _are_splits(outer: dict[str, str], named: dict[str, str]) -> bool:
    """Return whether folders are splits: all have such names, or the training folder has subfolders."""
    nested = any(named.get(name) == "train" and not f"/{folder}".endswith(f"/{name}") for folder, name in outer.items())
    return nested or set(outer.values()) <= {"", *named}


def _outermost_folders(folders: set[str]) -> dict[str, str]:
    """Return the first component of each folder below those that all share; the last one if there is one folder."""
    if len(folders) == 1:
        return {folder: folder.rpartition("/")[2] for folder in folders}
    shared = 0
    for components in zip(*(folder.split("/") for folder in folders), strict=False):
        if len(set(components)) > 1:
            break
        shared += 1
    return {folder: [*folder.split("/"), ""][shared] for folder in folders}
