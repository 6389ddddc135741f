"""The classes of held-out images that are not in class folders, from a table such as Tiny ImageNet's.

The images and the classes are known before the table is read. So its two columns are found by their cells, and it needs
no header.
"""

import os
import re
from collections import Counter
from collections.abc import Callable, Collection, Sequence
from pathlib import Path
from typing import Final, NamedTuple

from structlearn.hpc.config.data_files.locate import is_table
from structlearn.hpc.images.file_scan import format_some, has_image_suffix, is_system_name, scan_images
from structlearn.hpc.images.split_folders import normalize_name, split_from_name
from structlearn.hpc.runtime.console import format_count
from structlearn.hpc.runtime.errors import ConfigError, RunError

Columns = dict[str, list[str]]
"""The cells of each column as text; empty where they are missing."""
TableReader = Callable[[Path], Columns]
"""Reads a table file. A first row that may be names stays among the cells, and the columns are numbered from 0."""

LABEL_NAMES: Final = (
    "label", "labels", "class", "classname", "labelname", "category", "target", "cls", "y", "classid", "labelid",
    "categoryid", "classindex", "classidx",
)  # fmt: skip
"""Names of a column or a JSON key that holds the class, as :func:`fold_name` spells them. The first is preferred."""


class TableLabels(NamedTuple):
    """The images of a split whose classes come from a table."""

    by_class: dict[int, list[bytes]]
    """The sorted images of each class that has any."""
    notes: list[str]
    skipped: Counter[str]
    """Number of other files in their folder, by extension."""


def fold_name(name: str) -> str:
    """Return the name of a column or key in lowercase, without spaces and punctuation."""
    return re.sub(r"[\W_]", "", name.casefold())


def is_path_table(path: Path) -> bool:
    """Return whether a file's suffix is that of a table that can hold paths."""
    return is_table(path) and path.suffix.lower() != ".npz"


def find_label_tables(folder: Path) -> list[Path]:
    """Return the tables in a split's folder, and those beside it that are named after the same split."""
    files = sorted(folder.iterdir())
    if split := split_from_name(folder.name):
        files += sorted(path for path in folder.parent.iterdir() if split_from_name(path.name) == split)
    return [path for path in files if is_path_table(path) and not is_system_name(path.name) and path.is_file()]


def read_table_labels(root: Path, folder: Path, classes: Sequence[str], read: TableReader | None) -> TableLabels:
    """Sort the images in and below a folder into the classes that a table gives them.

    Args:
        root: the folder that the names of the images are relative to.
        folder: the folder of the split.
        classes: the classes that are trained on.
        read: reads a table; None: tables are not recognized.

    Raises:
        ConfigError: no table lists the images or several do, or it names images or classes that do not exist.
    """
    images, skipped = scan_images(root, folder)
    names = [images[index] for index in range(len(images))]
    by_key = {_image_key(os.fsdecode(name)): name for name in names}
    no_table = _no_table_message(root, folder, names)
    if read is None:
        raise ConfigError(no_table)
    file, columns = _read_listing_table(folder, by_key, read, no_table)
    if len(by_key) < len(names):
        twice = next(name for name in names if by_key[_image_key(os.fsdecode(name))] != name)
        raise ConfigError(
            f"{folder}: {os.fsdecode(twice)} and another image have the same name, so a table cannot tell them apart; "
            f"rename one, or sort the images into a folder for each class"
        )
    labels = _labels_of_images(file, columns, by_key, classes)
    by_class: dict[int, list[bytes]] = {}
    for key, name in by_key.items():
        if key in labels:
            by_class.setdefault(labels[key], []).append(name)
    notes = [f"{folder}: the classes of its images are from {file}"]
    if unlisted := len(names) - len(labels):
        notes.append(f"{folder}: left out {format_count(unlisted, 'image')}, which no row of {file.name} names")
    return TableLabels(by_class, notes, skipped - Counter([file.suffix.lower()] if file.parent == folder else []))


def _read_listing_table(
    folder: Path, images: Collection[str], read: TableReader, no_table: str
) -> tuple[Path, Columns]:
    """Read the one table that names images of a folder. If there is none, raise ConfigError with `no_table`."""
    tables: dict[Path, Columns] = {}
    unreadable: list[str] = []
    for file in find_label_tables(folder):
        try:
            columns = read(file)
        except RunError as error:  # it may be a README
            unreadable.append(str(error))
            continue
        if any(_count_images(cells, images) for cells in columns.values()):
            tables[file] = columns
    if not tables:
        raise ConfigError([no_table, *unreadable])
    if len(tables) > 1:
        raise ConfigError(
            f"{folder}: its images are listed in {format_some(list(map(str, tables)))}; leave one of these tables there"
        )
    return next(iter(tables.items()))


def _no_table_message(root: Path, folder: Path, names: Sequence[bytes]) -> str:
    inner = (root / os.fsdecode(names[0])).parent if names else folder
    found = "no folders of classes" if inner == folder else f"in {inner.name}/: no such class to train on"
    return (
        f"{folder}: {format_count(len(names), 'image')}, but {found}, and no table lists them; sort them into a folder "
        f"for each class, or add a table with each image's file name and class, such as Tiny ImageNet's "
        f"val/val_annotations.txt"
    )


def _cell_key(cell: str) -> str:
    """Return a name in the form in which it is compared. A table's reader drops the leading zeros of a number."""
    return (cell.lstrip("0") or "0") if cell.isdecimal() else normalize_name(cell)


def _image_key(path: str) -> str:
    """Return an image's name without its folders and its extension, which a table may leave out."""
    name = path.replace("\\", "/").rpartition("/")[2]
    return _cell_key(name.rpartition(".")[0] if has_image_suffix(name) else name)


def _count_images(cells: Sequence[str], images: Collection[str]) -> int:
    return sum(key in images for key in set(map(_image_key, cells)))


def _labels_of_images(file: Path, columns: Columns, images: Collection[str], classes: Sequence[str]) -> dict[str, int]:
    """Return the class of each image that a table names. Raises ConfigError unless all its rows can be used."""
    # A column that numbers the rows may match the images as well as their names do.
    path = max(
        columns, key=lambda name: (any(map(has_image_suffix, columns[name])), _count_images(columns[name], images))
    )
    numbers = {_cell_key(name): number for number, name in enumerate(classes)}
    start = _first_image_row(columns, path, images, numbers)
    rows = [row for row in range(start, len(columns[path])) if columns[path][row]]
    paths = [columns[path][row] for row in rows]
    if missing := [cell for cell in paths if _image_key(cell) not in images]:
        raise ConfigError(
            f"{file}: {len(missing):,} of its {len(paths):,} images do not exist: {format_some(missing)}; add them, or "
            f"remove these rows"
        )
    others = {name: [cells[row] for row in rows] for name, cells in columns.items() if name != path}
    titles = {name: set(map(fold_name, [name, *columns[name][:start]])) for name in others}
    named = [name for title in LABEL_NAMES for name in others if title in titles[name]]
    cells = _class_cells(file, others, named, numbers)
    labels: dict[str, int] = {}
    for cell, label in zip(paths, cells, strict=True):
        number = numbers[_cell_key(label)]
        if labels.setdefault(_image_key(cell), number) != number:
            raise ConfigError(f"{file}: {cell} is listed with two classes; give each image one")
    return labels


def _first_image_row(columns: Columns, path: str, images: Collection[str], classes: Collection[str]) -> int:
    """Return the first row below the titles and the header: it names an image or a class."""
    for row, cell in enumerate(columns[path]):
        has_class = any(_cell_key(cells[row]) in classes for cells in columns.values())
        if has_class or has_image_suffix(cell) or _image_key(cell) in images:
            return row
    return 0


def _class_cells(file: Path, columns: Columns, named: Sequence[str], classes: Collection[str]) -> list[str]:
    """Return the column whose cells are all classes. Those that are `named` like one of classes take precedence."""
    counts = {name: sum(_cell_key(cell) in classes for cell in cells) for name, cells in columns.items()}
    candidates = [name for name in named or columns if counts[name]] or [name for name in columns if counts[name]]
    if not candidates:
        raise ConfigError(
            f"{file}: no column has the classes that are trained on ({format_some(list(classes))}); give each image's "
            f"class under that name"
        )
    best = max(candidates, key=counts.__getitem__)
    if best not in named and any(columns[name] != columns[best] for name in candidates):
        raise ConfigError(f"{file}: several of its columns may hold the classes; add a header that calls one `label`")
    if strangers := sorted({cell for cell in columns[best] if _cell_key(cell) not in classes}):
        raise ConfigError(
            f"{file}: {format_some(list(map(repr, strangers)))}: no such class among the training images; add images "
            f"of these classes to train on, or remove these rows"
        )
    return columns[best]
