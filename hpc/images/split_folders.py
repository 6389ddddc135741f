"""Detection of which folders of an image dataset are splits (training, validation, test) and which are classes.

A name alone does not tell: `seg_train` is a split and `bullet_train` a class. So names are considered together with the
folders' content. Anything that is skipped or remains ambiguous gets a note.
"""

import re
import unicodedata
from pathlib import Path
from typing import Final, NamedTuple

from structlearn.hpc.images.file_scan import (
    LAYOUT_ADVICE,
    FolderNode,
    describe_file_count,
    format_some,
    loose_file_notes,
    scan_images,
)
from structlearn.hpc.runtime.console import format_count
from structlearn.hpc.runtime.errors import ConfigError

STANDARD_NAMES: Final = {
    "train": "train",
    "val": "valid", "valid": "valid", "validation": "valid", "dev": "valid",
    "test": "test",
}  # fmt: skip
"""The usual names of splits, matched case-insensitively."""
_WORDS: Final = {
    "train": "train|training|trainval|trn|learn|learning",
    "valid": "val|valid|validation|validate|validating|dev|devel|development",
    "eval": "eval|evaluation",
    "test": "test|testing|tst|holdout|heldout",
}
"""Words that mark a split within a longer name. "eval" is the validation, or the test if there is a validation."""
MAX_WRAPPERS: Final = 4
"""Levels of wrapper folders around a dataset. Archives are often unpacked into an extra folder."""
MAX_INSPECTED: Final = 8
"""Subfolders that are inspected to detect the layout. There may be a thousand classes."""
SPLIT_RATIO: Final = 2
"""Folders look like splits if one has at least this many times as many images as another."""


class FolderLayout(NamedTuple):
    """The folders of a data set."""

    root: FolderNode
    splits: dict[str, FolderNode]
    """The folder of each split, whose subfolders are classes. Without splits, "train" is the root."""
    notes: list[str]
    unsorted: Path | None = None
    """The folder of validation images that are not in class folders. It is not among the `splits`."""


def find_layout(given: FolderNode) -> FolderLayout:
    """Find the data set in a folder, and its splits.

    Raises:
        ConfigError: the folder is not laid out as a data set; the message says what was found, and what is needed.
    """
    top, notes = _unwrap_root(given)
    names = _split_folders(top)
    if not names and not top.folders:
        raise ConfigError(_no_classes_message(top))
    notes += loose_file_notes(top, "split" if names else "class")
    if not names:
        return FolderLayout(top, {"train": top}, notes + _check_classes(top))
    splits = {"train": _unwrap_split(top.child(names["train"]), set())}
    classes = set(map(normalize_name, splits["train"].folders))
    unsorted: Path | None = None
    for split, name in names.items():
        inner = _unwrap_split(top.child(name), classes)
        if split == "test" and (count := count_unlabelled(inner, classes)):
            notes.append(f"{inner.path}: left out {format_count(count, 'image')} in no class folder: no labels")
        elif split == "valid" and count_unlabelled(inner, classes):
            unsorted = top.path / name
        elif inner.folders:
            splits[split] = inner
            notes += loose_file_notes(inner)
        elif split == "train":
            raise ConfigError(_no_classes_message(inner))
        else:
            notes.append(f"{inner.path}: is empty, and left out")
    if others := [f"{name}/" for name in top.folders if name not in names.values()]:
        files = describe_file_count([top.path / name for name in others])
        notes.append(
            f"{top.path}: left out, since the splits are {', '.join(f'{name}/' for name in names.values())}: "
            f"{format_some(others)} ({files}); to use a folder as a split, call it train, val or test"
        )
    return FolderLayout(top, splits, notes, unsorted)


def normalize_name(name: str) -> str:
    """Return a name in the Unicode form NFC. macOS writes é as two characters, other systems as one."""
    return unicodedata.normalize("NFC", name)


def split_from_name(name: str) -> str | None:
    """Return the split that a name such as Training, seg_test or val2017 refers to; None for none, or several."""
    words = re.findall(r"[a-z]+", re.sub(r"(?<=[a-z])(?=[A-Z])", " ", name).lower())
    found = [
        split
        for split, pattern in _WORDS.items()
        if any(re.fullmatch(rf"({pattern})(set|data|images|imgs)?", word) for word in words)
    ]
    return found[0] if len(found) == 1 else None


def _split_folders(top: FolderNode) -> dict[str, str]:
    """Return the folder of each split; none if the folders are classes, one of which may be called train.

    Raises:
        ConfigError: two folders are the same split, or there is none to train on.
    """
    named = {
        name: split for name in top.folders if (split := STANDARD_NAMES.get(name.lower()) or split_from_name(name))
    }
    standard = [name for name in named if name.lower() in STANDARD_NAMES]
    if not standard and len(top.folders) < 2:  # a wrapper
        return {}
    trains = [name for name in named if named[name] == "train"]
    if len(named) == len(top.folders) and (len(standard) == len(named) or len(set(named.values())) > 1):
        if not trains:
            raise ConfigError(_no_training_message(top, list(named)))
    elif not any(_holds_classes(top, name, named) for name in trains):
        return {}
    found: dict[str, str] = {}
    for split in _WORDS:
        candidates = [name for name in named if named[name] == split]
        labelled = [name for name in candidates if _unwrap_split(top.child(name), set()).folders]
        usual = [name for name in candidates if name in standard]
        chosen = usual or labelled or (candidates[:1] if split in {"train", "test"} else [])
        if len(chosen) > 1:
            raise ConfigError(
                f"{top.path}: {chosen[0]}/ and {chosen[1]}/ are the same part of a data set; leave one there"
            )
        if chosen:
            found[split] = chosen[0]
    if (evaluation := found.pop("eval", None)) is not None:
        found.setdefault("test" if "valid" in found else "valid", evaluation)
    return found


def _holds_classes(top: FolderNode, name: str, named: dict[str, str]) -> bool:
    """Return whether a folder that is named like the training split, beside folders that are not, is that split."""
    inner = top.child(name)
    if not inner.folders or name.lower() == "train":
        return bool(inner.folders)
    siblings = [other for other in top.folders if other != name]
    if len(siblings) > MAX_INSPECTED:
        siblings = [other for other in siblings if other in named]
    if re.fullmatch(r"train(ing)?[\W_]*(set|data|images|imgs|\d*)", name.lower()) and not inner.images:
        return True
    return any(other in named and _class_folders(inner) & _class_folders(top.child(other)) for other in siblings)


def _class_folders(top: FolderNode) -> set[str]:
    return set(map(normalize_name, _unwrap_split(top, set()).folders))


def _check_classes(top: FolderNode) -> list[str]:
    """Return notes on class folders that may be splits. Raise ConfigError for those that most likely are."""
    inspected = top.folders[:MAX_INSPECTED]
    known = set(map(normalize_name, top.folders)).union(
        *(_class_folders(top.child(name)) for name in inspected if not split_from_name(name))
    )
    for name in filter(split_from_name, top.folders):
        if len(_class_folders(top.child(name)) & known) > 1 and (
            split_from_name(name) != "train" or len(top.folders) <= 3
        ):
            raise ConfigError(
                f"{top.path}: {name}/ holds class folders as a split does, but there is no train/ beside it; "
                f"needed: {LAYOUT_ADVICE}"
            )
    notes = [
        f"{top.path}: {name}/ is taken as a class; if it is a split, put the other classes into train/"
        for name in top.folders
        if re.fullmatch(r"(test|testing|val|valid|validation)[\W_]*(set|data|images|imgs|\d*)", name.lower())
    ]
    children = [top.child(name) for name in inspected]
    shared = sorted(set.intersection(*map(_class_folders, children)))
    if len(children) < 2 or len(shared) < 2 or any(child.images for child in children):
        return notes
    folders = format_some([f"{name}/" for name in top.folders])
    found = f"{top.path}: each of {folders} holds the folders {format_some(shared)}"
    if len(children) <= 3:
        counts = [len(scan_images(top.path, child.path).images) for child in children]
        if max(counts) >= SPLIT_RATIO * min(counts):
            raise ConfigError(
                f"{found}, so they look like splits. If they are, call them train, val and test; if they are the "
                f"classes, move them into a folder called train"
            )
    return [*notes, f"{found}; the former are taken as the classes. If they are splits, call them train, val and test"]


def _unwrap_root(given: FolderNode) -> tuple[FolderNode, list[str]]:
    """Return the folder that holds the data set: the given one, or the only one in it that is laid out as one."""
    top, left_out = given, list[Path]()
    for _ in range(MAX_WRAPPERS):
        if _split_folders(top) or top.images:
            break
        sets = [name for number, name in enumerate(top.folders) if _has_splits(top, name, number)]
        if len(sets) > 1:
            raise ConfigError(_several_datasets_message(top, sets))
        if not sets and len(top.folders) == 1 and top.child(top.folders[0]).folders:
            sets = [] if top.child(top.folders[0]).images else top.folders
        if not sets:
            break
        left_out += [top.path / name for name in top.folders if name not in sets]
        top = top.child(sets[0])
    names = format_some([f"{folder.name}/" for folder in left_out])
    beside = f"; left out beside it: {names} ({describe_file_count(left_out)})" if left_out else ""
    return top, [] if top is given else [f"{given.path}: the images of {top.path} are taken{beside}"]


def _has_splits(top: FolderNode, name: str, number: int) -> bool:
    """Return whether a subfolder has splits. Beyond the first few subfolders, only the usual names are tried."""
    usual = any((top.path / name / train).is_dir() for train in ("train", "Train", "TRAIN"))
    if not usual and (number >= MAX_INSPECTED or "train" not in map(split_from_name, top.child(name).folders)):
        return False
    return bool(_split_folders(top.child(name)))


def _unwrap_split(top: FolderNode, classes: set[str]) -> FolderNode:
    """Return the folder of a split's classes: itself, or its only subfolder, as in seg_train/seg_train/forest."""
    for _ in range(MAX_WRAPPERS):
        if top.images or len(top.folders) != 1 or normalize_name(top.folders[0]) in classes:
            break
        if not top.child(top.folders[0]).folders:
            break
        top = top.child(top.folders[0])
    return top


def count_unlabelled(top: FolderNode, classes: set[str]) -> int:
    """Return the number of images of a split without classes: directly in it, or in one folder such as test/images."""
    if len(top.folders) == 1 and normalize_name(top.folders[0]) not in classes:
        return top.images + top.child(top.folders[0]).images
    return 0 if top.folders else top.images


def _several_datasets_message(top: FolderNode, names: list[str]) -> str:
    first = top.child(names[0])
    train = _split_folders(first)["train"]
    if not first.child(train).folders:
        return f"{top.path}: the splits are inside the classes ({names[0]}/{train}/); needed: {LAYOUT_ADVICE}"
    return f"{top.path}: holds {len(names)} data sets ({format_some(names)}); give the folder of one of them"


def _no_training_message(top: FolderNode, names: list[str]) -> str:
    return f"{top.path}: there is {format_some([f'{name}/' for name in names])} but no train/; needed: {LAYOUT_ADVICE}"


def _no_classes_message(top: FolderNode) -> str:
    if top.images:
        return f"{top.path}: {format_count(top.images, 'image')}, but no folders of classes; needed: {LAYOUT_ADVICE}"
    return f"{top.path}: no images and no folders; needed: {LAYOUT_ADVICE}"
