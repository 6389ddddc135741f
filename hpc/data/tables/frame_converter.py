"""Conversion of a frame's columns to numbers and classes, with errors that name the line and column of a bad cell."""

import re
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any, Final, Literal, NamedTuple, NoReturn

import numpy as np
import numpy.typing as npt

from structlearn.hpc.config.data_files.plain_text import check_same_decoding
from structlearn.hpc.config.sections.data import DataConfig, Tabular
from structlearn.hpc.data.tables import cells, column_encoding
from structlearn.hpc.data.tables.cells import CellError, ColumnCells, DecimalMark, Floats, TextColumn, quote_short
from structlearn.hpc.data.tables.column_encoding import Column, Rows
from structlearn.hpc.data.tables.column_roles import UNNAMED, ColumnRoles, format_names
from structlearn.hpc.data.tables.csv_parquet_reader import Frame
from structlearn.hpc.runtime.console import format_count
from structlearn.hpc.runtime.errors import RunError

UNLABELLED: Final = "without a target"
"""The end of the note about rows that `data.unlabelled: drop` skips."""
_TOTAL: Final = re.compile(r"((grand )?totals?|sum|summe|gesamt|totale|totaal):?", re.IGNORECASE)
_NUMBERED: Final = "row|record|entry|serial|sample|case|subject|patient|participant|customer|account|order|invoice"
"""Any other number, such as `reynolds_number`, may be a quantity."""
_ID: Final = re.compile(
    rf"(?i:(.*[ _.-])?id|index|idx|row|(({_NUMBERED})[ _.-]?)?(no|nr)\.?|({_NUMBERED})[ _.-]?num(ber)?)|.*[a-z](Id|ID)"
)
_MIN_NUMBERED_ROWS: Final = 11
_NUMBERS_ROWS: Final = "it numbers the rows"
_FINITE: Final = "where a finite number is needed; fix it or remove the row"
_BLOCK: Final = (4000, 64)
"""Rows and columns that are transposed at once, so that they fit into the CPU's cache."""


class TableOptions(NamedTuple):
    """Options for reading a table; see the keys of the same names in the ``data`` section."""

    ignore: Sequence[str] = ()
    categorical: Sequence[str] = ()
    missing: Sequence[str] | None = None
    decimal: DecimalMark | None = None
    day_first: bool | None = None
    unlabelled: Literal["refuse", "drop"] = "refuse"
    header: bool | None = None
    encoding: str | None = None
    """None: UTF-8, where no key can name another."""
    default_decimal: DecimalMark | None = None
    """The mark that a model has learned ambiguous numbers with. Only the first rows of a text may show another."""
    plain: bool = False
    """Use the inputs as numbers without any encoding, for a trained model whose columns are unknown."""
    every_row: bool = False
    """Keep empty rows and totals rows, so that each input row gets a prediction."""
    trained_marks: frozenset[str] = frozenset()
    """The marks that the model has as classes. They stay classes in any target."""
    keep: Sequence[str] = ()
    new_categories: Literal["refuse", "allow"] = "refuse"
    needs_all_targets: bool = False
    """Take a row that lacks any of its targets for unlabelled, because a begun run has done so."""
    group: str | None = None
    """The column whose groups are read. `ignore` keeps it from the inputs."""

    @property
    def missing_in_targets(self) -> Sequence[str] | None:
        """The strings that mean "missing" in a target; None: the defaults."""
        return sorted(cells.missing_cells(self.missing) - self.trained_marks) if self.trained_marks else self.missing

    @classmethod
    def from_config(cls, config: DataConfig, trained: Mapping[str, Any] | None = None) -> TableOptions:
        """Return the options that a ``data`` section sets, given the metadata of the model's training data, if any."""
        if not isinstance(config, Tabular):
            return cls()
        ignore, group = config.columns.ignore, config.columns.group
        if group is not None:
            ignore += (group,)
        return cls(
            ignore, config.columns.categorical, config.missing, config.decimal, config.day_first,
            config.unlabelled, config.header, config.encoding, (trained or {}).get("default_decimal"),
            keep=config.columns.keep, new_categories=config.new_categories,
        )  # fmt: skip


class FrameConverter:
    """Convert the columns of a frame to inputs and targets.

    Attributes:
        notes: what was guessed or skipped, for the user.
        has_row_numbers: whether a named column was left out because it numbers the rows.
    """

    def __init__(self, path: str, frame: Frame, roles: ColumnRoles, options: TableOptions, *, numeric: bool) -> None:
        """Keep the rows that have a target, which is `numeric` or a class. `path` names the frame in errors."""
        self._path, self._frame, self._roles, self._options = path, frame, roles, options
        self.notes, self.has_row_numbers, self._has_classes = list(frame.notes), False, not numeric
        self._types = {number: each.kind for number, each in frame.cells.dtypes.items()}
        self._cells = self._read_cells()
        self._cells_of_all_rows = self._cells
        if not options.every_row:
            self._check_no_totals_row()
        absent = {i: _missing_targets(self._cells[i], options, numeric=numeric) for i in roles.targets}
        lacking = (np.any if options.needs_all_targets else np.all)(list(absent.values()), axis=0)
        if absent and lacking.any():
            if options.unlabelled == "refuse" or lacking.all():
                self._raise_unlabelled(roles.targets[0], int(lacking.argmax()), numeric=numeric)
            self.notes.append(f"left out {format_count(int(lacking.sum()), 'row')} {UNLABELLED}")
            self._frame = frame.select_rows(np.flatnonzero(~lacking))
            self._cells = self._read_cells()

    def convert_inputs(self, known: Sequence[Column] | None) -> tuple[tuple[Column, ...], Rows]:
        """Return the input columns (inferred, unless `known` is given) and their values, with NaN where missing."""
        positions = self._roles.inputs
        kinds = self._infer_input_columns() if known is None else dict(zip(positions, known, strict=True))
        values = [self._column_values(number, column) for number, column in kinds.items()]
        found = list(kinds.values())
        if known is None and not self._options.plain:
            found = [column.with_offset(each) for column, each in zip(found, values, strict=True)]
        values = [each - column.minus if column.minus else each for column, each in zip(found, values, strict=True)]
        rows = _as_rows(values, len(self._frame.cells))
        if (bad := ~np.isfinite(rows) if self._options.plain else np.isinf(rows)).any():
            row, position = divmod(int(bad.argmax()), len(found))
            self._raise_at_cell(list(kinds)[position], row, _FINITE)
        return tuple(found), rows

    def regression_target(self, number: int) -> Floats:
        """Return the values of a regression target, with NaN where missing."""
        column = self._infer_column(number)
        if not isinstance(column, Column) or column.kind == "category":
            column = Column(self._frame.names[number])
        try:
            values = column_encoding.column_values(column, self._cells[number], self._frame.decimal).astype(np.float64)
        except CellError as error:
            advice = "where a number is needed; fix it, name another data.target, or set data.task: classification"
            self._raise_at_cell(number, self._first_row_with(number, error.text), advice)
        if (bad := np.abs(values) > np.finfo(np.float32).max).any():
            self._raise_at_cell(number, int(bad.argmax()), _FINITE)
        return values

    def class_target(self, number: int) -> TextColumn:
        """Return the values of a classification target."""
        return cells.as_text_column(self._cells[number])

    def convert_groups(self) -> npt.NDArray[np.int64] | None:
        """Return the number of each row's group; None without such a column."""
        if (number := self._roles.group) is None:
            return None
        codes = cells.as_text_column(cells.cells_from_series(self._frame.cells[number], self._options.missing)).codes
        if (codes < 0).any():
            advice = "where data.columns.group needs an id; fill it in, with one of its own for a row without a group"
            self._raise_at_cell(number, int(codes.argmin()), advice)
        return codes.astype(np.int64)

    def _read_cells(self) -> dict[int, ColumnCells]:
        missing = dict.fromkeys(self._roles.inputs, self._options.missing)
        missing |= dict.fromkeys(self._roles.targets, self._options.missing_in_targets)
        every: Iterable[tuple[Any, Any]] = self._frame.cells.items()
        return {
            number: cells.cells_from_series(series, missing[number]) for number, series in every if number in missing
        }

    def _infer_input_columns(self) -> dict[int, Column]:
        """Infer the usable input columns, and return them by position."""
        found, left = {}, dict[str, list[str]]()
        for number in self._roles.inputs:
            name, content = self._frame.names[number], self._cells[number]
            column: Column | str
            if number in self._roles.categories:
                column = column_encoding.categorical_column(name, cells.as_text_column(content).uniques)
            elif name.startswith(f"{UNNAMED}0") and name not in self._options.keep and _is_index(content):
                column = _NUMBERS_ROWS
            else:
                column = Column(name) if self._options.plain else self._infer_column(number)
            if isinstance(column, Column):
                found[number] = column
            elif column != "empty" or not name.startswith(UNNAMED):
                left.setdefault(column, []).append(name)
        for number in self._find_row_numbers(found):
            self.has_row_numbers = True
            left.setdefault(f"{_NUMBERS_ROWS}; data.columns.keep makes it an input", []).append(found.pop(number).name)
        self.notes += [f"left out {format_names(names)} ({reason})" for reason, names in left.items()]
        return found

    def _find_row_numbers(self, inputs: Mapping[int, Column]) -> list[int]:
        """Return the inputs that identify the rows, and so would betray the target by which these were sorted.

        A sole input that counts under another name than that of an id, such as a time, is what the table is about.
        """
        if self._options.plain:
            return []
        kept, found = set(map(cells.fold_spelling, self._options.keep)), []
        for number, column in inputs.items():
            if column.kind != "number" or cells.fold_spelling(column.name) in kept:
                continue
            content = self._cells_of_all_rows[number]  # rows without a target leave gaps
            is_id = _ID.fullmatch(column.name) is not None and _are_distinct_integers(content)
            if is_id or (len(inputs) > 1 and _is_row_counter(content)):
                found.append(number)
            elif len(inputs) > 1 and _are_rising_integers(content) and self._is_sorted_by_class():
                raise RunError(
                    f"{self._path}: the rows are sorted by class, and {column.name!r} rises from each to the next. If "
                    f"it numbers them, it betrays the class: name it in data.columns.ignore. If it is a quantity, name "
                    f"it in data.columns.keep"
                )
        return found

    def _is_sorted_by_class(self) -> bool:
        """Return whether there are several classes, and the rows of each follow one another."""
        if not self._has_classes or not self._roles.targets:
            return False
        codes = self.class_target(self._roles.targets[0]).codes
        return 1 < len(np.unique(codes)) == 1 + np.count_nonzero(np.diff(codes))

    def _infer_column(self, number: int) -> Column | str:
        name, decimal = self._frame.names[number], self._frame.decimal
        found = self._convert_or_raise(
            number, lambda content: column_encoding.infer_column(name, content, decimal, self._options.day_first)
        )
        return Column(name, "date") if isinstance(found, Column) and self._types[number] == "M" else found

    def _column_values(self, number: int, column: Column) -> Floats:
        content = self._cells[number]
        if column.kind == "category" and isinstance(content, TextColumn):
            check_same_decoding(self._path, content.uniques, column.values, self._options.encoding)
        if column.kind == "date" and self._types[number] in "iuf":  # such as a spreadsheet's days
            self._cells[number] = cells.as_text_column(content)
        values = self._convert_or_raise(
            number, lambda content: column_encoding.column_values(column, content, self._frame.decimal)
        )
        if len(column.values) > 1 and self._options.new_categories == "refuse" and not (values >= 0).any():
            texts = cells.as_text_column(content).uniques
            if len(texts) > 1:
                raise RunError(
                    f"{self._path}: column {column.name!r} has the values {format_names(texts)}, but the training has "
                    f"{format_names(column.values)}; spell them alike. If all are new, set data.new_categories: allow"
                )
        return values

    def _convert_or_raise[T](self, number: int, make: Callable[[ColumnCells], T]) -> T:
        """Apply `make` to a column's cells. Raises RunError with the location of a cell that it rejects."""
        try:
            return make(self._cells[number])
        except CellError as error:
            self._raise_at_cell(number, self._first_row_with(number, error.text), error.advice)

    def _first_row_with(self, number: int, text: str) -> int:
        content = self._cells[number]
        assert isinstance(content, TextColumn)
        return int((content.codes == content.uniques.index(text)).argmax())

    def _raise_at_cell(self, number: int, row: int, advice: str) -> NoReturn:
        line, text = self._frame.locate(row, number)
        shown = quote_short(text) if text else "a missing value"
        raise RunError(f"{self._path}: {line}, column {self._frame.names[number]!r}: {shown} {advice}")

    def _raise_unlabelled(self, number: int, row: int, *, numeric: bool) -> NoReturn:
        line, text = self._frame.locate(row, number)
        shown = f" ({text!r})" if text else ""
        other = "; if it is a class, set data.missing: []" if text and not numeric else ""
        advice = "set data.unlabelled: drop, which leaves out all such rows"
        if self._options.unlabelled == "drop":
            line, advice = "every row", "name another data.target"
        others = ", as are the others" if len(self._roles.targets) > 1 else ""
        raise RunError(
            f"{self._path}: the target {self._frame.names[number]!r} is missing{shown} in {line}{others}; fill it in, "
            f"or {advice}{other}"
        )

    def _check_no_totals_row(self) -> None:
        """Raise RunError if the last row holds the totals of the others."""
        first = self._cells.get(0)
        if not isinstance(first, TextColumn) or len(first.codes) < 3 or (last := first.codes[-1]) < 0:
            return
        numbers = (each for each in self._cells.values() if not isinstance(each, TextColumn))
        if _TOTAL.fullmatch(first.uniques[last]) and any(np.isclose(x[-1], np.nansum(x[:-1]), 0.01) for x in numbers):
            self._raise_at_cell(0, len(first.codes) - 1, "begins a row of sums, which is no sample; remove it")


def _missing_targets(content: ColumnCells, options: TableOptions, *, numeric: bool) -> npt.NDArray[np.bool_]:
    """Return a mask of missing targets. "None" is a class among words, and if ``data.missing`` is set."""
    if not isinstance(content, TextColumn):
        return np.isnan(content)
    others = [text for text in content.uniques if not cells.is_missing(text)]
    if numeric or (options.missing is None and len(others) > 1 and all(map(cells.is_amount, others))):
        marks = [cells.is_missing(text) and text not in options.trained_marks for text in content.uniques]
        return np.array([*marks, True])[content.codes]
    return content.codes < 0


def _is_index(content: ColumnCells) -> bool:
    """Return whether a column has integers that rarely repeat, like the index of concatenated DataFrames."""
    if isinstance(content, TextColumn):
        return False
    return _is_row_counter(content) or (
        bool((content == np.floor(content)).all()) and 4 * len(np.unique(content)) >= len(content)
    )


def _is_row_counter(content: ColumnCells) -> bool:
    return (
        not isinstance(content, TextColumn)
        and len(content) >= _MIN_NUMBERED_ROWS
        and content[0] in {0, 1}
        and content[-1] == content[0] + len(content) - 1
        and bool((np.diff(content) == 1).all())
    )


def _are_distinct_integers(content: ColumnCells) -> bool:
    if isinstance(content, TextColumn) or len(content) < _MIN_NUMBERED_ROWS:
        return False
    return bool((content == np.floor(content)).all()) and len(np.unique(content)) == len(content)


def _are_rising_integers(content: ColumnCells) -> bool:
    return (
        not isinstance(content, TextColumn) and bool((np.diff(content) > 0).all()) and _are_distinct_integers(content)
    )


def _as_rows(values: Sequence[Floats], count: int) -> Rows:
    """Stack columns into a row-major float32 array. Numbers beyond its range become infinite."""
    rows = np.empty((count, len(values)), np.float32)
    height, width = _BLOCK
    with np.errstate(over="ignore"):
        for left in range(0, len(values), width):
            for top in range(0, count, height):
                block = np.array([each[top : top + height] for each in values[left : left + width]], np.float32)
                rows[top : top + height, left : left + width] = block.T
    return rows
