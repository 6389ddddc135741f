"""Opening an image dataset by path: class folders, a packed file, tar shards, or tables of paths."""

from dataclasses import replace
from pathlib import Path

from structlearn.hpc.config.data_files.image_roots import expand_pattern, is_pattern, is_shard
from structlearn.hpc.config.data_files.unread_files import unread_files_note
from structlearn.hpc.config.sections.data_images import NO_COLUMNS, ImageColumns
from structlearn.hpc.images.file_scan import FolderNode, format_some
from structlearn.hpc.images.image_folder import ImageFolder, open_folder
from structlearn.hpc.images.image_source import ImageListing, ImageSource
from structlearn.hpc.images.imagenet import open_imagenet
from structlearn.hpc.images.label_table import TableReader, is_path_table
from structlearn.hpc.images.packed_file import PackedFile, open_packed
from structlearn.hpc.images.path_table import (
    find_tables,
    open_path_tables,
    open_unlabelled_tables,
)
from structlearn.hpc.images.split_folders import split_from_name
from structlearn.hpc.images.tar_shards import TarShards, find_shards
from structlearn.hpc.runtime.errors import ConfigError, RunError

_SPLITS = {"train": "training", "valid": "validation", "test": "test"}


def open_images(
    root: Path,
    *,
    imagenet: bool = False,
    columns: ImageColumns = NO_COLUMNS,
    read_table: TableReader | None = None,
    encoding: str | None = None,
) -> ImageSource:
    """Open a data set of image files.

    Args:
        root: a folder with a folder for each class, with or without parts; a file that ``data pack`` has written; or
            tar shards or tables of paths: one file, a pattern, or a folder of them.
        imagenet: the folder is laid out as ImageNet (ILSVRC 2012) is published; its validation images are the test.
        columns: the columns of a table, if the user has named them.
        read_table: reads a table; None: tables are not recognized.
        encoding: that of the labels in tar shards; None: UTF-8, and no key can change that.

    Raises:
        ConfigError: there is nothing there, or it is laid out differently.
        RunError: a shard or a table is damaged.
    """
    root = root.expanduser()
    shards, tables = _named_files(root)
    if imagenet and (shards or tables):
        raise ConfigError(
            f"{root}: ImageNet is read from its folders or a packed file; read tar shards and tables as data.name: "
            f"images, without --imagenet"
        )
    if shards:
        return _open_shards(root, shards, columns, encoding)
    if tables and read_table:
        return open_path_tables(root, tables, columns, read_table)
    if root.is_file():
        return _with_unused_columns(root, open_packed(root, imagenet=imagenet), columns)
    if imagenet:
        return open_imagenet(root, read_table=read_table)
    return _open_any_folder(root, columns, read_table, encoding)


def open_unlabelled(root: Path, columns: ImageColumns, read_table: TableReader, encoding: str) -> ImageSource | None:
    """Open tar shards or tables of paths for prediction, in their order; None if `root` names neither."""
    shards, tables = _named_files(root)
    if root.is_dir() and not FolderNode.scan(root).images:
        shards = find_shards(root)
    if shards:
        return TarShards(root, shards, encoding=encoding, labelled=False)
    return open_unlabelled_tables(tables, columns, read_table) if tables else None


def _named_files(root: Path) -> tuple[list[Path], list[Path]]:
    """Return the shards and the tables that a file's name or a pattern stands for."""
    files = expand_pattern(root) if is_pattern(root) else [root] if root.is_file() else []
    shards, tables = list(filter(is_shard, files)), list(filter(is_path_table, files))
    if is_pattern(root) and not shards and not tables:
        raise ConfigError(f"{root}: matches {files[0].name}, but no tar file and no table; or give a folder of classes")
    return shards, tables


def _open_shards(root: Path, shards: list[Path], columns: ImageColumns, encoding: str | None) -> TarShards:
    if columns.path or columns.split:
        raise ConfigError(f"data.columns: path and split are for a table, but {root} has tar files; set them to null")
    source = TarShards(root, shards, columns.label, encoding=encoding)
    if not root.is_file():
        for note in unread_files_note(root, shards):
            _add_note(source, note)
    return source


def _open_any_folder(
    root: Path, columns: ImageColumns, read_table: TableReader | None, encoding: str | None
) -> ImageSource:
    """Open class folders, or else the shards or tables in a folder. Naming a column gives tables precedence."""
    tables = find_tables(root) if read_table else []
    if read_table and tables and columns != NO_COLUMNS and not find_shards(root):
        return open_path_tables(root, tables, columns, read_table)
    splits = {split_from_name(table.name) for table in tables}
    try:
        # If the training images have a table too, all images are read from the tables.
        folder = open_folder(root, read_table=None if "train" in splits else read_table)
    except ConfigError as error:
        if shards := find_shards(root):
            return _open_shards(root, shards, columns, encoding)
        if not read_table or not tables:
            raise
        problems = error.problems
    else:
        if splits - {"valid", "eval"}:
            names = ",".join(table.name for table in tables)
            pattern = root / (f"{{{names}}}" if len(tables) > 1 else names)
            _add_note(folder, f"{root}: the classes are the folders; to read {names} instead, give '{pattern}'")
        return _with_unused_columns(root, folder, columns)
    try:
        return open_path_tables(root, tables, columns, read_table)
    except (ConfigError, RunError) as error:
        if split_from_name(tables[0].name):
            raise
        raise ConfigError([*problems, f"nor does its table list images: {error}"]) from None


def _with_unused_columns[Source: (ImageFolder, PackedFile)](
    root: Path, source: Source, columns: ImageColumns
) -> Source:
    """Note that named columns have no effect. A run on a table may be resumed or evaluated on other forms of data."""
    if columns != NO_COLUMNS:
        _add_note(source, f"data.columns is not used: {root} is no table")
    return source


def _add_note(source: ImageFolder | PackedFile | TarShards, note: str) -> None:
    source.listing = replace(source.listing, notes=(*source.listing.notes, note))


def describe_listing(listing: ImageListing) -> str:
    """Return the classes and splits of a data set: "2 classes (cat, dog); training: 80 images in Training/, ..."."""
    classes = f"{len(listing.classes):,} classes ({format_some(listing.classes)})"
    folders = {part: listing.name(indices.start).partition("/") for part, indices in listing.parts.items() if indices}
    places = {
        part: f" in {name}/" * bool(slash and split_from_name(name)) for part, (name, slash, _) in folders.items()
    }
    if len(listing.parts) == 1 and (folders["train"][0] in listing.classes or not places["train"]):
        return f"{classes}; {len(listing):,} images"
    splits = (f"{_SPLITS[part]}: {len(listing.parts[part]):,} images{place}" for part, place in places.items())
    return f"{classes}; {', '.join(splits)}"
