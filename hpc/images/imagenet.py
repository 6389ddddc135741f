"""ImageNet (ILSVRC 2012) in its published layouts: the unpacked original archives, or Kaggle's.

Training images are in one folder per class, named by its WordNet id. Validation images are all in one folder. Their
labels are in the development kit, as class numbers that its meta.mat maps to ids, or in a table from Kaggle. Many users
sort them into class folders. The labels of the test images were never published, so everybody tests on the validation
images: here they are the part "test". Tiny ImageNet has the labels in a table inside the validation folder.
"""

import re
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any, Final

from structlearn.hpc.config.data_files.locate import IMAGENET_SOURCE
from structlearn.hpc.config.data_files.plain_text import read_text
from structlearn.hpc.images.file_scan import (
    FolderNode,
    format_some,
    loose_file_notes,
    scan_images,
)
from structlearn.hpc.images.image_folder import ImageFolder, list_classes
from structlearn.hpc.images.label_table import TableLabels, TableReader, read_table_labels
from structlearn.hpc.images.split_folders import count_unlabelled
from structlearn.hpc.runtime.console import format_count
from structlearn.hpc.runtime.errors import ConfigError

TRAIN: Final = ("train", "ILSVRC2012_img_train")
VALIDATION: Final = ("val", "ILSVRC2012_img_val", "valid", "validation")
GROUND_TRUTH: Final = "ILSVRC2012_validation_ground_truth.txt"
META: Final = "meta.mat"
KAGGLE: Final = "LOC_val_solution.csv"
TINY_LABELS: Final = "val_annotations.txt"
_KIT: Final = "ILSVRC2012_devkit_t12"
_BELOW: Final = ("ILSVRC/Data/CLS-LOC", "Data/CLS-LOC")
"""Where Kaggle's archive has the images."""
_WORDNET: Final = re.compile(r"n\d{8}")
_NUMBER: Final = re.compile(rb"_(\d{8})\.[^/]*$")
_UNPACK: Final = {
    "ILSVRC2012_img_train.tar": "mkdir train && tar -xf ILSVRC2012_img_train.tar -C train",
    "ILSVRC2012_img_val.tar": "mkdir val && tar -xf ILSVRC2012_img_val.tar -C val",
    f"{_KIT}.tar.gz": f"tar -xf {_KIT}.tar.gz",
    "imagenet-object-localization-challenge.zip": "unzip -q imagenet-object-localization-challenge.zip",
}
_UNPACK_CLASSES: Final = 'for f in n*.tar; do mkdir "${f%.tar}" && tar -xf "$f" -C "${f%.tar}" && rm "$f"; done'


def open_imagenet(root: Path, *, read_table: TableReader | None = None) -> ImageFolder:
    """List the images of ImageNet, or of some of its classes.

    Raises:
        ConfigError: something is missing. The message says which file, where it was looked for, and where it is from.
    """
    base, train = _find_training_folder(root)
    if tars := sorted(path.name for path in train.path.glob("n*.tar")):
        raise ConfigError(
            f"{train.path}: {len(tars):,} archives of classes ({format_some(tars)}) are not unpacked yet; "
            f"in that folder: {_UNPACK_CLASSES}"
        )
    if strange := [name for name in train.folders if not _WORDNET.fullmatch(name)]:
        raise ConfigError(
            f"{train.path}: {format_some(strange)}: ImageNet's folders are WordNet ids such as n01440764; "
            f"remove what is not ImageNet's, or take name: images for images of your own"
        )
    if not train.folders:
        raise ConfigError(f"{train.path}: has no class folders; it needs the images of ILSVRC2012_img_train.tar")
    validation = _first_existing_folder(base, VALIDATION)
    if validation is None:
        raise _missing_folder_error("ImageNet's validation images", base, VALIDATION, "ILSVRC2012_img_val.tar")
    top = FolderNode.scan(validation)
    is_unsorted = count_unlabelled(top, set(train.folders)) > 0
    if top.folders and not is_unsorted:
        notes = [*loose_file_notes(train), *loose_file_notes(top)]
        return ImageFolder(base, list_classes(base, {"train": train, "test": top}, notes))
    if not is_unsorted:
        raise ConfigError(f"{validation}: has no images; it needs those of ILSVRC2012_img_val.tar")
    if top.folders or (validation / TINY_LABELS).is_file():
        labels = read_table_labels(base, validation, train.folders, read_table)
    else:
        labels = read_published_labels(root, base, validation, train.folders)
    return ImageFolder(base, list_classes(base, {"train": train}, loose_file_notes(train), {"test": labels}))


def find_part_folder(root: Path, names: Sequence[str]) -> Path | None:
    """Return the folder with one of these names, wherever an archive of ImageNet may have put it below `root`."""
    top = FolderNode.scan(root)
    inside = [root / name for name in top.folders if len(top.folders) <= 3]  # an archive's own folder around it
    bases = [root, *(root / below for below in _BELOW), *(each / below for each in inside for below in ("", *_BELOW))]
    return next(filter(None, (_first_existing_folder(base, names) for base in bases)), None)


def are_wordnet_ids(classes: Sequence[str]) -> bool:
    """Return whether classes are named as ImageNet's are."""
    return bool(classes) and all(map(_WORDNET.fullmatch, classes))


def _find_training_folder(root: Path) -> tuple[Path, FolderNode]:
    """Return the folder that holds the parts, and that of the training images."""
    if (found := find_part_folder(root, TRAIN)) is not None:
        return found.parent, FolderNode.scan(found)
    if any(_WORDNET.fullmatch(name) for name in FolderNode.scan(root).folders):
        raise ConfigError(
            f"{root}: holds class folders, but the validation images are needed as well; give the folder that has "
            f"train/ and val/ in it"
        )
    raise _missing_folder_error(
        "ImageNet's training images", root, (*TRAIN, f"{_BELOW[0]}/train"), "ILSVRC2012_img_train.tar"
    )


def _first_existing_folder(folder: Path, names: Sequence[str]) -> Path | None:
    return next((folder / name for name in names if (folder / name).is_dir()), None)


def _missing_folder_error(what: str, folder: Path, names: Sequence[str], archive: str) -> ConfigError:
    """Return the error for a missing folder; if its archive is there, with the way to unpack it."""
    folders = ", ".join(f"{name}/" for name in names)
    for name in (archive, "imagenet-object-localization-challenge.zip"):
        if (folder / name).is_file():
            further = f" && cd train && {_UNPACK_CLASSES}" if "train" in name else ""
            return ConfigError(f"{folder}: {name} is not unpacked yet; in that folder: {_UNPACK[name]}{further}")
    return ConfigError(
        f"{folder}: {what} are not here (looked for {folders}); they are {archive} from {IMAGENET_SOURCE}"
    )


def is_published_validation(folder: Path) -> bool:
    """Return whether a folder has validation images directly in it, under their published names."""
    return any(folder.glob("ILSVRC2012_val_0*"))


def read_published_labels(root: Path, base: Path, validation: Path, class_names: Sequence[str]) -> TableLabels:
    """Sort the images of a flat validation folder by their published labels.

    Args:
        root: the folder that the user has named.
        base: the folder that the names of the images are relative to.
        validation: the folder of the images.
        class_names: the WordNet ids that are trained on.

    Raises:
        ConfigError: labels are missing or damaged.
    """
    classes = {name: label for label, name in enumerate(class_names)}
    images, skipped = scan_images(base, validation)
    wordnet = _validation_labels(root, base, validation)
    by_class: dict[int, list[bytes]] = {}
    unknown, others = [], 0
    for index in range(len(images)):
        number = _NUMBER.search(images[index])
        name = wordnet.get(int(number[1])) if number else None
        if name is None:
            unknown.append(images[index].decode(errors="replace"))
        elif name in classes:
            by_class.setdefault(classes[name], []).append(images[index])
        else:
            others += 1
    if unknown:
        raise ConfigError(
            f"{base}: {format_some(unknown)}: no label is published for these; the images of ILSVRC2012_img_val.tar "
            f"are called ILSVRC2012_val_00000001.JPEG and so on: remove what is not of them"
        )
    notes = (
        [f"{validation}: left out {format_count(others, 'image')} of classes without training images"] if others else []
    )
    return TableLabels(by_class, notes, skipped)


def _validation_labels(root: Path, base: Path, validation: Path) -> Mapping[int, str]:
    """Return the class of each validation image by its number, from the development kit or from Kaggle's table."""
    folders = list(dict.fromkeys(_label_folders(root, base, validation)))
    truth, meta, table = (_find_file(folders, name) for name in (GROUND_TRUTH, META, KAGGLE))
    if table is not None:
        return _read_kaggle_labels(table)
    if truth is not None and meta is not None:
        return _read_devkit_labels(truth, meta)
    lacking = " and ".join(name for name, path in ((GROUND_TRUTH, truth), (META, meta)) if path is None)
    if kit := _find_file(folders, f"{_KIT}.tar.gz"):
        raise ConfigError(f"{kit}: is not unpacked yet, and {lacking} is in it; in its folder: {_UNPACK[kit.name]}")
    raise ConfigError(
        f"{validation}: the labels of these images are missing: {lacking} of the development kit ({_KIT}.tar.gz from "
        f"{IMAGENET_SOURCE.split(' or ')[0]}), or Kaggle's {KAGGLE}. Looked in {', '.join(map(str, folders))}. "
        f"Or sort the images into a folder for each class"
    )


def _label_folders(root: Path, base: Path, validation: Path) -> Iterator[Path]:
    above = [base]  # Kaggle's table lies three folders above the images
    if base.absolute().name == "CLS-LOC":
        above += [base.absolute().parents[number] for number in range(min(3, len(base.absolute().parents)))]
    for folder in (root, *above, validation):
        yield folder
        for kit in (f"{_KIT}/data", "data", "devkit/data"):
            if (folder / kit).is_dir():
                yield folder / kit


def _find_file(folders: Sequence[Path], name: str) -> Path | None:
    return next((folder / name for folder in folders if (folder / name).is_file()), None)


def _read_text(path: Path) -> str:
    with path.open("rb") as file:
        return read_text(path, file, None)


def _read_kaggle_labels(path: Path) -> dict[int, str]:
    """Read rows such as `ILSVRC2012_val_00048981,n03995372 85 1 499 272`.

    Both names are unmistakable, so separators, quotes, headers and other columns do not matter.
    """
    try:
        lines = _read_text(path).lower().splitlines()
    except OSError as error:
        raise ConfigError(f"{path}: cannot be read ({error.strerror}); see that you may read it") from None
    labels: dict[int, str] = {}
    for number, line in enumerate(lines, 1):
        image, label = re.search(r"val_(\d{1,18})", line), _WORDNET.search(line)
        if image is None:
            if label is not None:
                raise ConfigError(f"{path}: line {number}: {label[0]} has no image's name; download the file again")
            continue
        if label is None or labels.setdefault(int(image[1]), label[0]) != label[0]:
            problem = "no WordNet id such as n01440764" if label is None else "another class than in an earlier line"
            raise ConfigError(f"{path}: line {number}: the image {image[0]} has {problem}; download the file again")
    if not labels:
        raise ConfigError(f"{path}: is not Kaggle's table of labels (no line names an image); download it again")
    return labels


def _read_devkit_labels(truth: Path, meta: Path) -> dict[int, str]:
    """Read a class's number for each image, and the WordNet id for each number."""
    ids = _wordnet_ids(meta)
    try:
        numbers = [int(line) for line in _read_text(truth).split()]
        return {image: ids[number] for image, number in enumerate(numbers, 1)}
    except (OSError, ValueError, KeyError) as error:
        raise ConfigError(
            f"{truth}: is not the published list of classes ({error!r}); take it from {_KIT}.tar.gz again"
        ) from None


def _wordnet_ids(path: Path) -> dict[int, str]:
    try:
        from scipy.io import loadmat
    except ModuleNotFoundError:
        raise ConfigError(f"{path}: scipy is needed to read it; pip install 'structlearn[train]'") from None
    try:
        synsets: Any = loadmat(path, squeeze_me=True, variable_names=["synsets"])["synsets"]
        pairs = zip(synsets["ILSVRC2012_ID"].tolist(), synsets["WNID"].tolist(), strict=True)
        return {int(number): str(name) for number, name in pairs}
    except Exception as error:  # noqa: BLE001 - scipy raises whatever it meets in a damaged file
        raise ConfigError(
            f"{path}: is not the development kit's ({type(error).__name__}); take it from {_KIT}.tar.gz again"
        ) from None
