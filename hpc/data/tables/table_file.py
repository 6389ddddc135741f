"""Reading one table file: csv and other delimited text, JSON, xlsx, parquet, or npz, which may also hold images.

A text table passes through ``csv_dialect`` and ``header_detection`` (its format), ``column_roles`` (the columns that
are needed), ``csv_parquet_reader`` (parsing by pandas) and ``frame_converter`` (cells to numbers). JSON and xlsx become
a ``cell_grid`` first, which then takes the same header detection and parser.
"""

import contextlib
import re
import zlib
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final

import numpy as np
import numpy.typing as npt

from structlearn.hpc.config.data_files.plain_text import check_same_decoding
from structlearn.hpc.data.tables import (
    cell_grid,
    column_roles,
    csv_dialect,
    csv_parquet_reader,
    json_reader,
    npz_reader,
    thousands,
    xlsx_reader,
)
from structlearn.hpc.data.tables.cells import TextColumn, as_text_column, cells_from_series
from structlearn.hpc.data.tables.column_encoding import Column, canonical_label
from structlearn.hpc.data.tables.column_roles import ColumnRoles, TableSchema
from structlearn.hpc.data.tables.frame_converter import UNLABELLED, FrameConverter, TableOptions
from structlearn.hpc.data.tables.header_detection import NUMBERED, SKIPPED
from structlearn.hpc.runtime.errors import ConfigError, RunError

DEFAULT_OPTIONS: Final = TableOptions()
_SelectCells = Callable[[tuple[str, ...]], csv_parquet_reader.CellSelection]


@dataclass(frozen=True, eq=False)
class Table:
    """The rows of one file.

    Attributes:
        path: the file.
        layout: its schema; inputs with more than two axes have no columns.
        inputs: float32 (N, C) with NaN for missing cells; or with more axes, in which case uint8 is kept.
        targets: float64 (N, D) and finite as float32 if numeric targets were requested; otherwise the classes.
        notes: what was guessed or skipped, for the user.
        has_row_numbers: whether a named column was left out because it numbers the rows.
        groups: the number of each row's group, if the options name such a column.
    """

    path: Path
    layout: TableSchema
    inputs: npt.NDArray[Any]
    targets: npt.NDArray[np.float64] | TextColumn
    notes: tuple[str, ...] = ()
    has_row_numbers: bool = False
    groups: npt.NDArray[np.int64] | None = None

    @property
    def columns(self) -> tuple[Column, ...]:
        """The columns of the inputs."""
        return self.layout.columns

    @property
    def target_names(self) -> tuple[str, ...]:
        """Names of the target columns."""
        return tuple(self.layout.targets)

    def row_notes(self) -> list[str]:
        """Return the notes on rows that were skipped, and on numbers that may be misread."""
        return [
            note
            for note in self.notes
            if note.startswith((SKIPPED, thousands.AMBIGUOUS)) or note.endswith((NUMBERED, UNLABELLED))
        ]


def read_table(
    path: Path,
    targets: tuple[str, ...] | None,
    *,
    numeric: bool,
    known: TableSchema | None = None,
    options: TableOptions = DEFAULT_OPTIONS,
) -> Table:
    """Read a table file.

    Args:
        path: the file. .npz and .parquet are recognized by extension; text, JSON and xlsx by content.
        targets: names of the target columns (npz: arrays); None: the last column (npz: ``y``); empty: no targets.
        numeric: whether the targets must be numbers.
        known: the schema used in training, whose input columns are read; None: all columns but the targets.
        options: the user's options for this table.

    Raises:
        ConfigError: a target column does not exist, or the file is ambiguous.
        RunError: the file is unreadable, or a value does not have its column's type.
    """
    if path.suffix.lower() == ".npz":
        if options.group is not None:
            raise ConfigError(
                f"data.columns.group: {path} has arrays, and no column {options.group!r}; give a table, or return a "
                f"Dataset with the attribute `groups` from a data function"
            )
        return _read_npz_table(path, targets, known, numeric=numeric, plain=options.plain)

    def select_cells(column_names: tuple[str, ...]) -> csv_parquet_reader.CellSelection:
        roles = _column_roles(str(path), column_names, targets, known, options)
        group = [] if roles.group is None or roles.group in roles.targets else [roles.group]
        texts = {*roles.categories, *(() if numeric else roles.targets), *group}
        needed = [*roles.inputs, *roles.targets, *group]
        return csv_parquet_reader.CellSelection(needed, texts, options.missing_in_targets)

    frame = _read_frame(path, select_cells, known, options, targets or ())
    with _adding_hint(frame.hint):
        return table_from_frame(str(path), frame, targets, numeric=numeric, known=known, options=options)


@contextlib.contextmanager
def _adding_hint(hint: str) -> Iterator[None]:
    try:
        yield
    except RunError as error:
        if not hint:
            raise
        raise type(error)(f"{error}. {hint}") from None


def read_column_names(
    path: Path, options: TableOptions = DEFAULT_OPTIONS, targets: tuple[str, ...] = ()
) -> tuple[str, ...]:
    """Return the names of a table's columns. `targets` find a workbook's sheet. Errors are as in :func:`read_table`."""
    return _read_frame(path, lambda _: csv_parquet_reader.CellSelection([0], [0], None), None, options, targets).names


def read_text_columns(path: Path, encoding: str | None) -> dict[str, list[str]]:
    """Read every cell of a table as text, by column. Integers get their shortest form, and missing cells are empty.

    The columns of a text file or a workbook are numbered from 0, and its first row is among the cells: if all rows are
    text, only the caller can tell names from values.

    Raises:
        RunError: the file is unreadable.
    """

    def select_cells(names: tuple[str, ...]) -> csv_parquet_reader.CellSelection:
        return csv_parquet_reader.CellSelection(range(len(names)), range(len(names)), ())

    if lines := _single_column(path, encoding):
        return {"0": lines}
    frame = _read_frame(path, select_cells, None, TableOptions(header=False, decimal=".", encoding=encoding), ())
    columns = {}
    for number, name in enumerate(frame.names):
        codes, uniques = as_text_column(cells_from_series(frame.cells[number], ()))
        texts = [*map(canonical_label, uniques), ""]
        if uniques or not name.startswith(column_roles.UNNAMED):
            columns[name] = [texts[code] for code in codes.tolist()]
    return columns


def _single_column(path: Path, encoding: str | None) -> list[str]:
    """Return the lines of a text file with one column, whose blanks belong to the cells; nothing for other tables."""
    with contextlib.suppress(RunError, EOFError, OSError, zlib.error):  # the reader of tables reports these
        start = csv_dialect.first_characters(path, encoding).strip()
        if not re.search(r'[,;|\t"#]', start) and " " not in start.partition("\n")[0].strip():
            return [line.strip() for line in csv_dialect.whole_text(path, encoding).splitlines() if line.strip()]
    return []


def _read_frame(
    path: Path, select_cells: _SelectCells, known: TableSchema | None, options: TableOptions, targets: tuple[str, ...]
) -> csv_parquet_reader.Frame:
    """Read a parquet file, or the columns that are needed from a text table, JSON or a workbook."""
    if path.suffix.lower() == ".parquet":
        return csv_parquet_reader.read_parquet(path)
    try:
        return _parse_frame(path, select_cells, known, options, targets)
    except (EOFError, OSError, zlib.error) as error:
        raise RunError(f"{path}: truncated or damaged ({error}); get it again") from None


def _parse_frame(
    path: Path, select_cells: _SelectCells, known: TableSchema | None, options: TableOptions, targets: tuple[str, ...]
) -> csv_parquet_reader.Frame:
    expected = (known or TableSchema((), units=False)) if options.every_row else None
    if xlsx_reader.is_workbook(path):
        names = [column.name for column in known.columns] if known else targets
        grid = xlsx_reader.read_workbook(path, names)
    elif json_reader.is_json(path, options.encoding):
        grid = json_reader.read_json(path, options.encoding)
    else:
        usual = known.decimal if known else None
        dialect = csv_dialect.detect_dialect(
            path, options.encoding, options.decimal, usual, header=options.header, expected=expected
        )
        wanted = select_cells(dialect.names)
        frame = csv_parquet_reader.read_text_table(path, dialect, wanted)
        if dialect.guessed_decimal and options.default_decimal is None:
            return csv_parquet_reader.revise_decimal_mark(path, dialect, wanted, frame, known)
        return frame
    with _adding_hint(grid.hint):
        top = cell_grid.find_grid_header(path, grid, has_header=options.header, expected=expected)
        wanted = select_cells(top.names)
    decimal = options.decimal or options.default_decimal
    grid, mark = cell_grid.parse_text_numbers(grid, top, wanted, decimal, known)
    frame = cell_grid.grid_to_frame(grid, top, wanted, decimal, every_row=options.every_row)
    return frame._replace(decimal=mark or frame.decimal)


def table_from_frame(
    path: str,
    frame: csv_parquet_reader.Frame,
    targets: tuple[str, ...] | None,
    *,
    numeric: bool,
    known: TableSchema | None = None,
    options: TableOptions = DEFAULT_OPTIONS,
) -> Table:
    """Convert a frame, called ``path`` in errors, to a table. Arguments and errors are those of :func:`read_table`."""
    roles = _column_roles(path, frame.names, targets, known, options)
    if options.every_row and options.plain:  # no median can fill empty rows, and at the end they move no other
        frame = frame.select_rows(np.arange(np.flatnonzero(frame.cells.notna().any(axis=1)).max(initial=-1) + 1))
    if not len(frame.cells):
        raise RunError(f"{path}: no rows below the names of the columns; give it one row a line")
    converter = FrameConverter(path, frame, roles, options, numeric=numeric)
    columns, inputs = converter.convert_inputs(known.columns if known else None)
    if not columns:
        advice = "; give it one row a line, with a separator between the values"
        if roles.inputs:
            advice = f" ({'; '.join(converter.notes)}); add one, or name one in data.columns.categorical"
        raise RunError(f"{path}: no column to train on besides the target{advice}")
    target_values: npt.NDArray[np.float64] | TextColumn = np.empty((len(inputs), 0))
    if outs := roles.targets:
        target_values = (
            np.stack([converter.regression_target(i) for i in outs], 1) if numeric else converter.class_target(outs[0])
        )
    wanted = targets or known.targets if known else ()
    layout = TableSchema(columns, frame.names, wanted or [frame.names[i] for i in outs], frame.decimal, frame.units)
    groups = converter.convert_groups()
    return Table(Path(path), layout, inputs, target_values, tuple(converter.notes), converter.has_row_numbers, groups)


def _column_roles(
    path: str,
    column_names: tuple[str, ...],
    targets: tuple[str, ...] | None,
    known: TableSchema | None,
    options: TableOptions,
) -> ColumnRoles:
    group = column_roles.find_group_column(path, column_names, options.group)
    if known is None:
        roles = column_roles.roles_from_config(path, column_names, targets, options.ignore, options.categorical)
    else:
        check_same_decoding(path, column_names, known.names, options.encoding)
        roles = column_roles.roles_from_schema(path, column_names, targets, known)
    return roles._replace(group=group)


def _read_npz_table(
    path: Path, targets: tuple[str, ...] | None, known: TableSchema | None, *, numeric: bool, plain: bool
) -> Table:
    """Return the table in an npz file."""
    arrays = npz_reader.read_npz(path, targets, numeric=numeric)
    inputs, columns = arrays.inputs, tuple[Column, ...]()
    if not inputs.size:
        raise RunError(f"{path}: x is {inputs.shape}, without a value; give it a row for each sample")
    if known is not None:
        columns = known.columns
        if inputs.shape[1:] != (len(columns),) or any(column.kind == "category" for column in columns):
            raise RunError(
                f"{path}: x is {inputs.shape}, but the network was trained on the columns "
                f"{column_roles.format_names([column.name for column in columns])}; give them in the same kind of file"
            )
    elif inputs.ndim == 2:
        columns = tuple(Column(str(i)) for i in range(inputs.shape[1]))
        if not plain and not np.can_cast(inputs.dtype, np.float32):
            columns = tuple(column.with_offset(each) for column, each in zip(columns, inputs.T, strict=True))
    if (minus := np.array([column.minus for column in columns])).any():
        inputs = inputs - minus
    if inputs.ndim == 2 or inputs.dtype != np.uint8:
        with np.errstate(over="ignore"):  # numbers beyond the range of float32 become infinite
            inputs = inputs.astype(np.float64, copy=False).astype(np.float32)
    layout = TableSchema(columns, [*(column.name for column in columns), *arrays.names], arrays.names)
    return Table(path, layout, inputs, arrays.targets if numeric else _npz_classes(path, arrays))


def _npz_classes(path: Path, arrays: npz_reader.NpzArrays) -> TextColumn:
    """Factorize the targets of an npz file into classes."""
    if arrays.targets.shape[1] == 0:
        return TextColumn(np.empty(0, np.intp), [])
    if len(arrays.names) > 1:
        raise RunError(
            f"{path}: a classification has one target, but {len(arrays.names)} columns were found "
            f"({', '.join(arrays.names)}); give the classes as one column, or set data.task: regression or multilabel"
        )
    column, name = arrays.targets[:, 0], arrays.names[0]
    if column.dtype.kind not in "biufU":
        raise RunError(f"{path}: {name} is of type {column.dtype}; classes are numbers or text: convert it")
    values, codes = np.unique(column, return_inverse=True)
    texts = [repr(value) if isinstance(value, float) else str(value).strip() for value in values.tolist()]
    if missing := [i for i, text in enumerate(texts) if text.lower() in {"", "nan", "inf", "-inf"}]:
        row = int(np.isin(codes, missing).argmax())
        raise RunError(
            f"{path}: the target {name!r} is missing or not finite at {name}[{row}]; fill it in or remove the row"
        )
    return TextColumn(codes, texts)
