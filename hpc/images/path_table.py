"""Image datasets that a table lists: a column of paths, one of labels, and optionally one of splits."""

import os
import unicodedata
from collections import defaultdict
from collections.abc import Collection, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import Final, NamedTuple

import numpy as np

from structlearn.hpc.config.sections.data_images import ImageColumns
from structlearn.hpc.images.file_scan import common_folder, format_some, has_image_suffix, is_system_name
from structlearn.hpc.images.image_folder import ImageFolder
from structlearn.hpc.images.image_source import ImageListing, NameArray
from structlearn.hpc.images.label_table import LABEL_NAMES, Columns, TableReader, fold_name, is_path_table
from structlearn.hpc.images.labelled_listing import (
    LabelledImages,
    assign_parts,
    list_labelled,
    look_like_classes,
    parts_of_files,
)
from structlearn.hpc.images.split_folders import split_from_name
from structlearn.hpc.runtime.console import format_count
from structlearn.hpc.runtime.errors import ConfigError

PATH_NAMES: Final = (
    "path", "imagepath", "imgpath", "filepath", "filepaths", "filename", "file", "image", "img", "imagefile",
    "imagename", "fname", "imageid",
)  # fmt: skip
SPLIT_NAMES: Final = ("split", "subset", "partition")
"""Names of a column whose values must be splits. Under another name, it is recognized by its values."""
_FLAG_COLUMNS: Final = {
    "isvalid": ("train", "valid"), "istest": ("train", "test"), "istrain": ("test", "train"),
    "istraining": ("test", "train"),
}  # fmt: skip
"""Columns of flags, with the splits for false and for true."""
_FLAGS: Final = {"0": 0, "false": 0, "no": 0, "1": 1, "true": 1, "yes": 1}
SAMPLED_ROWS: Final = 100
"""Rows from which the column of paths, and their folder, are found."""


class _Rows(NamedTuple):
    """The rows of one table."""

    paths: list[str]
    labels: list[str]
    parts: list[str] | None
    note: str
    columns: Mapping[str, str]
    """The columns that were taken for the path, the label and the split."""


def find_tables(folder: Path) -> list[Path]:
    """Return the tables in a folder that are named after splits, or else its only table."""
    try:
        files = sorted(path for path in folder.iterdir() if is_path_table(path) and not is_system_name(path.name))
    except OSError:
        return []
    files = [path for path in files if not path.name.startswith("~$") and path.is_file()]
    sure = [path for path in files if not path.name.lower().endswith((".txt", ".json", ".data"))]
    for some in (sure, files):
        named = [path for path in some if split_from_name(path.name)]
        if "train" in (split_from_name(path.name) for path in named):
            return named
    return sure if len(sure) == 1 else []


def open_path_tables(root: Path, files: Sequence[Path], wanted: ImageColumns, read: TableReader) -> ImageFolder:
    """List the images of one table, or of a table for each split.

    Args:
        root: the data set as the user named it, for messages.
        files: the tables.
        wanted: the columns that the user has named.
        read: reads a table.

    Raises:
        ConfigError: columns are missing or ambiguous, files are missing, or labels are no classes.
        RunError: a table is damaged.
    """
    files = [file.absolute() for file in files]
    base = common_folder(files)
    by_file = parts_of_files(root, files, base)
    rows: dict[bytes, tuple[str, str]] = {}
    notes, repeated = [], 0
    columns: Mapping[str, str] = {}
    for file in files:
        table = _read_rows(file, wanted, read, optional=by_file.get(file) == "test")
        notes.append(table.note)
        part = by_file.get(file, "train")
        if part == "train" or not columns:
            columns = table.columns
        parts = table.parts if table.parts and part == "train" else [part] * len(table.paths)
        for path, row in zip(table.paths, zip(table.labels, parts, strict=True), strict=True):
            name = _relative_name(path, base)
            repeated += name in rows
            if rows.setdefault(name, row) != row:
                one, other = (f"{label!r} for {part}" for label, part in (rows[name], row))
                raise ConfigError(
                    f"{file}: {os.fsdecode(name)} is listed as {one} and as {other}; give each image one class and "
                    f"one split"
                )
    notes += [f"{root}: left out {format_count(repeated, 'repeated row')}"] * bool(repeated)
    if unlisted := _count_unlisted_images(base, rows):
        notes.append(f"{root}: left out {format_count(unlisted, 'image')} in the same folders, which no row names")
    single = len({part for _, part in rows.values()}) == 1
    images = LabelledImages(
        list(rows), [label for label, _ in rows.values()], ["train" if single else part for _, part in rows.values()]
    )
    return ImageFolder(base, replace(list_labelled(root, images, notes, {})[0], columns=columns))


def _count_unlisted_images(base: Path, names: Collection[bytes]) -> int:
    count = 0
    for prefix in {name[: name.rfind(b"/") + 1] for name in names}:
        with suppress(OSError), os.scandir(base / os.fsdecode(prefix)) as entries:
            images = (entry.name for entry in entries if has_image_suffix(entry.name))
            count += sum(prefix + os.fsencode(name) not in names and not is_system_name(name) for name in images)
    return count


def open_unlabelled_tables(files: Sequence[Path], wanted: ImageColumns, read: TableReader) -> ImageFolder:
    """List one image for each row of the tables, in their order, for prediction. Raises as `open_path_tables`."""
    files = [file.absolute() for file in files]
    base, names = common_folder(files), list[bytes]()
    for file in files:
        columns = _with_header(file, read(file))
        paths = _locate_files(file, columns[_path_column(file, columns, wanted.path)])
        names += [_relative_name(path, base) for path in paths]
    return ImageFolder(base, ImageListing((), np.zeros(len(names), np.int32), {}, NameArray.from_names(names)))


def _relative_name(path: str, base: Path) -> bytes:
    return os.fsencode(path.removeprefix(os.path.join(base, "")))  # noqa: PTH118 - with its final slash


def _read_rows(file: Path, wanted: ImageColumns, read: TableReader, *, optional: bool) -> _Rows:
    """Read a table. If it is `optional` and has no labels, it has no rows."""
    columns = _with_header(file, read(file))
    path = _path_column(file, columns, wanted.path)
    others = {name: cells for name, cells in columns.items() if name != path}
    split = _named_column(file, columns, "split", wanted.split) or _split_column(others, wanted.label)
    others.pop(split or "", None)
    only = next(iter(others)) if len(others) == 1 and not optional else None
    try:
        label = (
            _named_column(file, columns, "label", wanted.label) or only or _label_column(file, others, list(columns))
        )
    except ConfigError:
        if not optional:
            raise
        return _Rows([], [], None, f"{file}: is left out: it has no column of labels", {})
    if not wanted.label and not look_like_classes(labels := columns[label]):
        raise ConfigError(
            f"{file}: the column {label!r} has {len(set(labels)):,} different values in {len(labels):,} rows: too many "
            f"for classes; name the column of the classes as data.columns.label"
        )
    parts = None if split is None else _parse_splits(file, split, columns[split])
    note = f"{file}: paths from the column {path!r}, classes from {label!r}{f', splits from {split!r}' * bool(split)}"
    taken = {"path": path, "label": label} | ({"split": split} if split else {})
    return _Rows(_locate_files(file, columns[path]), columns[label], parts, note, taken)


def _with_header(file: Path, columns: Columns) -> Columns:
    """Name numbered columns by their first row, unless that holds the path of an image."""
    first = [cells[0] for cells in columns.values() if cells]
    numbered = list(columns) == [str(number) for number in range(len(columns))]
    if first and numbered and not any(has_image_suffix(cell) or _is_file(file.parent, cell) for cell in first):
        names = [name or f"Unnamed: {number}" for number, name in enumerate(first)]
        if len(set(names)) < len(names):
            raise ConfigError(f"{file}: two of its columns have the same name ({', '.join(names)}); rename one")
        columns = {name: cells[1:] for name, cells in zip(names, columns.values(), strict=True)}
    if not any(columns.values()):
        raise ConfigError(f"{file}: has no rows; give it one for each image, with its path and its label")
    return columns


def _is_file(folder: Path | str, cell: str) -> bool:
    return os.path.isfile(os.path.join(folder, cell.replace("\\", "/")))  # noqa: PTH113, PTH118 - never raises


def _named_column(file: Path, columns: Columns, key: str, name: str | None) -> str | None:
    """Return the column that ``data.columns`` names; None if it names none."""
    if name is None or name in columns:
        return name
    if found := _first_named(columns, [fold_name(name)]):
        return found
    raise ConfigError(f"data.columns.{key}: {file} has no column {name!r}; its columns are {', '.join(columns)}")


def _first_named(columns: Mapping[str, object], names: Sequence[str]) -> str | None:
    folded = {fold_name(name): name for name in reversed(list(columns))}
    return next((folded[name] for name in names if name in folded), None)


def _path_column(file: Path, columns: Columns, name: str | None) -> str:
    """Return the column of paths: the configured one, the one with names of images, or one with a usual name."""
    fitting = {
        column: cells
        for column, cells in columns.items()
        if 2 * sum(map(has_image_suffix, cells[:SAMPLED_ROWS])) > len(cells[:SAMPLED_ROWS])
    }
    only = next(iter(fitting)) if len(fitting) == 1 else None
    if found := _named_column(file, columns, "path", name) or only or _first_named(fitting or columns, PATH_NAMES):
        return found
    raise ConfigError(
        f"{file}: {'several' if fitting else 'none'} of its columns ({', '.join(fitting or columns)}) hold paths of "
        f"images, such as cat/1.jpg; name the one to use as data.columns.path"
    )


def _split_column(columns: Columns, label: str | None) -> str | None:
    """Return the column of splits, by its name or its values; None if there is none."""
    if found := _first_named(columns, [*SPLIT_NAMES, *_FLAG_COLUMNS]):
        return found
    for name, cells in columns.items():
        values = set(cells)
        if name != label and len(columns) > 1 and len(values) <= 4 and fold_name(name) not in LABEL_NAMES:
            splits = set(map(split_from_name, values))
            if "train" in splits and None not in splits:
                return name
    return None


def _label_column(file: Path, columns: Columns, every: Sequence[str]) -> str:
    """Return the column of labels: one with a usual name, or the only one whose values repeat."""
    if found := _first_named(columns, LABEL_NAMES):
        return found
    fitting = [name for name, cells in columns.items() if 1 < len(set(cells)) < len(cells)]
    if len(fitting) == 1:
        return fitting[0]
    problem = f"any of {', '.join(fitting)} may hold the classes" if fitting else "no column holds classes"
    raise ConfigError(
        f"{file}: {problem}; its columns are {', '.join(every)}. Name the one with the class of each image as "
        f"data.columns.label"
    )


def _parse_splits(file: Path, name: str, cells: Sequence[str]) -> list[str]:
    """Return the part of each row."""
    values = set(cells)
    parts = assign_parts({value: split_from_name(value) for value in values})
    if flagged := _FLAG_COLUMNS.get(fold_name(name)):
        parts = {value: flagged[_FLAGS[value.lower()]] for value in values if value.lower() in _FLAGS}
    if unknown := sorted(values - parts.keys()):
        raise ConfigError(
            f"{file}: the column {name!r} has {format_some(list(map(repr, unknown)))}, but a split is "
            f"{'true or false' if flagged else 'train, val or test'}; correct these rows, or rename the column"
        )
    return [parts[cell] for cell in cells]


def _locate_files(file: Path, cells: Sequence[str]) -> list[str]:
    """Return the absolute path for each cell. Raises one ConfigError for all files that are missing."""
    if "" in cells:
        raise ConfigError(f"{file}: row {cells.index('') + 1:,} has no path; fill it in, or remove the row")
    written = [os.path.expanduser(cell.replace("\\", "/")) for cell in cells]  # noqa: PTH111 - never raises
    folder = _image_folder(file, written[:: 1 + len(written) // SAMPLED_ROWS])
    by_folder: dict[str, list[tuple[int, str]]] = defaultdict(list)
    for row, cell in enumerate(written):
        inner, _, name = cell.rpartition("/")
        by_folder[inner or "/" * cell.startswith("/")].append((row, name))
    paths, missing = [""] * len(written), []
    for inner, entries in by_folder.items():
        start = os.path.join(folder / inner, "")  # noqa: PTH118 - with its final slash
        present = _list_names(start) if len(entries) > SAMPLED_ROWS else set()  # one request in place of many
        for row, name in entries:
            forms = (start + name, *(unicodedata.normalize(form, start + name) for form in ("NFC", "NFD")))
            paths[row] = forms[0] if name in present else next(filter(os.path.isfile, forms), "")
            missing += [] if paths[row] else [row]
    if missing:
        raise ConfigError(
            f"{file}: {len(missing):,} of its {len(cells):,} images do not exist: "
            f"{format_some([cells[row][:200] for row in sorted(missing)])}. Paths are absolute, or relative to "
            f"{folder}; correct them, or remove these rows"
        )
    return paths


def _list_names(folder: str) -> set[str]:
    try:
        return set(os.listdir(folder))  # noqa: PTH208 - pathlib takes several times as long
    except OSError, ValueError:
        return set()


def _image_folder(file: Path, sample: Sequence[str]) -> Path:
    """Return the folder that relative paths start from: the table's, else one beside it, else the working folder."""
    relative = [cell for cell in sample if not cell.startswith("/")]
    if not relative or any(_is_file(file.parent, cell) for cell in relative):
        return file.parent
    inner = [file.parent / name for name in sorted(_list_names(str(file.parent))) if not has_image_suffix(name)]
    counts = {each: sum(_is_file(each, cell) for cell in relative) for each in inner if each.is_dir()}
    best = [each for each, count in counts.items() if count]
    if len(best) > 1:  # train/1.jpg and test/1.jpg
        split = split_from_name(file.name)
        best = [each for each in best if split and split_from_name(each.name) == split]
    if len(best) == 1:
        return best[0]
    return Path.cwd() if all(_is_file("", cell) for cell in relative) else file.parent
