"""Opening images that a finished model is scored on. They need no training images, because it has the classes."""

from collections.abc import Sequence
from pathlib import Path

from structlearn.hpc.config.sections.data_images import ImageColumns
from structlearn.hpc.images.file_scan import FolderNode
from structlearn.hpc.images.image_folder import ImageFolder, build_listing, class_groups
from structlearn.hpc.images.image_source import ImageSource
from structlearn.hpc.images.imagenet import (
    TRAIN,
    VALIDATION,
    find_part_folder,
    is_published_validation,
    read_published_labels,
)
from structlearn.hpc.images.label_table import TableReader, find_label_tables, read_table_labels
from structlearn.hpc.images.open_dataset import open_images
from structlearn.hpc.images.split_folders import count_unlabelled, normalize_name
from structlearn.hpc.runtime.errors import ConfigError


def open_images_to_score(
    root: Path,
    *,
    classes: Sequence[str],
    imagenet: bool,
    columns: ImageColumns,
    read_table: TableReader,
    encoding: str | None = None,
) -> ImageSource:
    """Open a whole data set, or one held-out split. The other arguments and the errors are those of `open_images`.

    `classes` are those of the model. With `imagenet`, only a whole data set needs to have ImageNet's layout.
    """
    root = root.expanduser()
    is_folder = root.is_dir()
    is_whole = is_folder and find_part_folder(root, TRAIN) is not None
    as_imagenet = imagenet and (is_whole or root.suffix.lower() in {".h5", ".hdf5"})
    try:
        return open_images(root, imagenet=as_imagenet, columns=columns, read_table=read_table, encoding=encoding)
    except ConfigError:
        if is_whole or not is_folder:
            raise
        splits = list(filter(None, (find_part_folder(root, names) for names in (VALIDATION, ("test",)))))
        if len(splits) > 1:
            raise ConfigError(f"{root}: has {splits[0]} and {splits[1]}, but no train/; give one of the two") from None
        folder = splits[0] if splits else root
        if source := _open_unsorted(root, folder, classes, read_table):
            return source
        if not splits:
            raise
    return open_images(folder, columns=columns, read_table=read_table, encoding=encoding)


def _open_unsorted(root: Path, folder: Path, classes: Sequence[str], read_table: TableReader) -> ImageFolder | None:
    """Open a split whose classes are in a file; None if it has class folders, or there is no such file."""
    folder = folder.absolute()
    if not count_unlabelled(FolderNode.scan(folder), set(map(normalize_name, classes))):
        return None
    if is_published_validation(folder):
        labels = read_published_labels(root, folder.parent, folder, classes)
    elif find_label_tables(folder):
        labels = read_table_labels(folder.parent, folder, classes, read_table)
    else:
        return None
    if not labels.by_class:
        raise ConfigError(f"{folder}: none of its images has a class of the model; give images of its classes")
    groups = class_groups("train", labels.by_class)  # as for any data without splits
    return ImageFolder(folder.parent, build_listing(folder, tuple(classes), groups, labels.notes, labels.skipped))
