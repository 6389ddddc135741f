"""Header detection: which of a table's first rows are titles, column names, units and values."""

import re
from collections.abc import Sequence
from itertools import pairwise, takewhile
from pathlib import Path
from typing import Final, NamedTuple

from structlearn.hpc.data.tables.cells import fold_spelling, is_amount, is_missing, is_number, quote_short
from structlearn.hpc.data.tables.column_encoding import match_labels
from structlearn.hpc.data.tables.column_roles import UNNAMED, TableSchema
from structlearn.hpc.data.tables.dates import is_date
from structlearn.hpc.runtime.errors import RunError

SKIPPED: Final = "skipped"
"""The start of a note about a part of a file that is not read."""
NUMBERED: Final = "the first row names the columns by numbers"
NO_HEADER: Final = "no header, columns are numbered from 0"
_YEAR: Final = re.compile(r"(19|20)\d\d")
_UNIT: Final = re.compile(r".{1,3}|[(\[].*[)\]]|.*[/%°^²³].*")
"""A cell that looks like a unit: short, in brackets, or with a typical symbol."""
_EDGE: Final = 20
"""Number of columns that are inspected at each side of a wide table."""


class Row(NamedTuple):
    """The cells of a row, and the number of its last line in the file."""

    line: int
    cells: list[str]


class Header(NamedTuple):
    """The rows above the values."""

    names: tuple[str, ...]
    """Names of the columns; numbers from 0 where the file has none."""
    rows: int
    """Number of these rows."""
    skipped_rows: Sequence[Row]
    """The header rows that are skipped: all but that of the names."""
    units: bool = False
    """Whether the last of them has units."""

    def notes(self, unit: str = "line") -> list[str]:
        """Return what was guessed, for the user; `unit` is what the file's rows are called."""
        texts = {row.line: " ".join(row.cells).strip() for row in self.skipped_rows}
        notes = [f"{SKIPPED} {unit} {line}, {quote_short(text)}" for line, text in texts.items() if text]
        if self.names[0] == "0":
            notes.append(NUMBERED if self.rows > len(self.skipped_rows) else NO_HEADER)
        return notes


def detect_header(
    path: Path,
    rows: Sequence[Row],
    width: int,
    comment: Sequence[str],
    *,
    has_header: bool | None,
    expected: TableSchema | None,
) -> Header:
    """Detect the header of a table.

    Args:
        path: the file, for errors.
        rows: its first rows.
        width: the number of its columns.
        comment: the cells of a comment line directly above the rows, where numpy writes names.
        has_header: whether there is a row of names, if configured.
        expected: the schema that a model was trained on, if these rows are inputs for it. Its names and categories
            resolve what a few rows leave ambiguous.

    Raises:
        RunError: the first row is neither names nor values.
    """
    if expected is None:
        return _guess_header(path, rows, width, comment, has_header=has_header)
    names = {fold_spelling(column.name) for column in expected.columns}
    if not all(name.isdecimal() and int(name) <= len(expected.names) for name in names):
        for start, row in enumerate(rows):
            if len(row.cells) >= width - 1 and names <= set(map(fold_spelling, row.cells)):
                return _header_at_row(rows, start, width, expected)
    top = _guess_header(path, rows, width, comment, has_header=has_header)
    start = top.rows
    if top.rows > len(top.skipped_rows):
        start -= 1 + top.units
        if not _is_sample(rows[start].cells, width, expected, forced=bool(has_header)):
            top = _header_at_row(rows, start, width, expected)
            doubtful = width == 1 or not _TableBody(rows[start + 1 :], width).numeric
            return top._replace(skipped_rows=rows[: top.rows]) if doubtful and top.names[0] != "0" else top
        top = _guess_header(path, rows[start:], width, comment, has_header=False)
    while start and len(cells := rows[start - 1].cells) == width and _is_sample(cells, width, expected, forced=True):
        start -= 1
    return Header(top.names, start, rows[:start])


def _guess_header(
    path: Path, rows: Sequence[Row], width: int, comment: Sequence[str], *, has_header: bool | None
) -> Header:
    """Guess the header from the rows alone."""
    start = next((i for i, row in enumerate(rows) if _is_table_row(row.cells, width)), 0)
    body = _TableBody(rows[start + 1 :], width)
    for i, row in enumerate(takewhile(lambda row: not body.is_value_row(row.cells), rows[start:]), start):
        if _count_filled(row.cells) > _count_filled(rows[start].cells) and body.is_word_row(row.cells):
            start = i  # above it are titles, or names of groups of columns
    body = _TableBody(rows[start + 1 :], width)
    first = body.pad_row(rows[start].cells)
    if has_header if has_header is not None else _is_name_row(path, Row(rows[start].line, first), body):
        return _header_at_row(rows, start, width, None)
    if has_header is None and len(comment) == width and not any(map(_is_value, comment)):
        names = [name.strip().lstrip("# ") or name.strip() or f"{UNNAMED}{i}" for i, name in enumerate(comment)]
    else:
        used = next((i for i in range(width, 0, -1) if first[i - 1] or not body.is_empty(i - 1)), width)
        names = [str(i) if i < used else f"{UNNAMED}{i}" for i in range(width)]
    return Header(tuple(names), start, rows[:start])


def _header_at_row(rows: Sequence[Row], start: int, width: int, expected: TableSchema | None) -> Header:
    """Return the header whose names are in a given row."""
    body = _TableBody(rows[start + 1 :], width)
    first = body.pad_row(rows[start].cells)
    names = [name or (str(i) if i and not body.is_empty(i) else f"{UNNAMED}{i}") for i, name in enumerate(first)]
    below = _TableBody(rows[start + 2 :], width)
    units = [row for row in rows[start + 1 : start + 2] if below.is_word_row(row.cells)]
    if units and expected is not None:
        words = [cell for i in below.numeric if not is_missing(cell := units[0].cells[i].strip())]
        likely = expected.units is not False or all(map(_UNIT.fullmatch, words))
        units = units if likely and not _has_category(units[0].cells, expected) else []
    return Header(tuple(names), start + 1 + len(units), [*rows[:start], *units], bool(units))


def _has_category(cells: Sequence[str], expected: TableSchema) -> bool:
    """Return whether one of the cells is a category that was seen in training."""
    words = [cell for cell in map(str.strip, cells) if cell and not _is_value(cell)]
    return any(max(match_labels(words, column.values), default=-1) >= 0 for column in expected.columns if column.values)


def _is_sample(cells: Sequence[str], width: int, expected: TableSchema, *, forced: bool) -> bool:
    """Return whether a row that was taken for names or a title is actually a sample.

    A row of numbers can name columns. It counts as a sample if only its position, or `data.header`, `forced` it into
    the header.
    """
    present = [cell for cell in map(str.strip, cells) if not is_missing(cell)]
    counted = len(present) >= max(2, width - 1) and present == [str(i) for i in range(len(present))]
    return not present or _has_category(present, expected) or (forced and not counted and all(map(_is_value, present)))


class _TableBody:
    """The rows below a candidate header row."""

    def __init__(self, rows: Sequence[Row], width: int) -> None:
        self._rows, self._width = [row.cells for row in rows if len(row.cells) == width], width
        self.positions = [i for i in range(width) if not _EDGE <= i < width - _EDGE]
        last = self._rows[len(self._rows) // 2 :][-8:]
        present = {i: [cell for cells in last if not is_missing(cell := cells[i].strip())] for i in self.positions}
        self.numeric = [i for i, cells in present.items() if cells and all(map(_is_value, cells))]

    def column(self, position: int) -> list[str]:
        return [cells[position].strip() for cells in self._rows]

    def is_empty(self, position: int) -> bool:
        return not any(self.column(position))

    def pad_row(self, cells: Sequence[str]) -> list[str]:
        """Pad the header row to one cell per column."""
        first = [cell.strip() for cell in cells[: self._width]]
        while len(first) < self._width:  # R names no column of row names; others end each row with a separator
            first = [*first, ""] if self.is_empty(len(first)) else ["", *first]
        return first

    def is_value_row(self, cells: Sequence[str]) -> bool:
        """Return whether the cells are certainly a row of values."""
        return len(cells) == self._width and all(_is_value(cells[i].strip()) for i in self.numeric)

    def is_word_row(self, cells: Sequence[str]) -> bool:
        """Return whether the cells have words above the numeric columns, and no values."""
        if len(cells) != self._width:
            return False
        present = {i: cell for i in self.positions if not is_missing(cell := cells[i].strip())}
        others = [row for row in self._rows if row is not cells]
        return any(i in present for i in self.numeric) and not any(
            _is_value(cell) or any(row[i].strip() == cell for row in others) for i, cell in present.items()
        )


def _is_value(cell: str) -> bool:
    return is_amount(cell) or is_date(cell)


def _count_filled(cells: Sequence[str]) -> int:
    return sum(bool(cell.strip()) for cell in cells)


def _is_table_row(cells: Sequence[str], width: int) -> bool:
    """Return whether cells are a row of the table, rather than a title above it."""
    if len(cells) > width and 2 * sum(map(is_number, cells)) > len(cells):  # a damaged one, which is refused later
        return True
    return len(cells) >= width - 1 and not _count_filled(cells[width:]) and _count_filled(cells) > (width > 2)


def _is_name_row(path: Path, row: Row, body: _TableBody) -> bool:
    """Return whether a first row holds the column names. Raises RunError if it holds neither names nor values."""
    first = row.cells
    present = [i for i in body.positions if not is_missing(first[i])]
    values = [i for i in present if _is_value(first[i])]
    words = {i: body.column(i) for i in present if i not in values}
    again = [i for i, column in words.items() if first[i] in column]
    over = [first[i] for i in words if i in body.numeric and i not in again]
    if not values:
        return bool(over) or 2 * len(again) <= len(words)
    if again:
        return False
    numbers = [cell for cell in first if _is_value(cell)]
    strange = bool(over) or any(0 < 2 * len(set(column)) <= len(column) for column in words.values())
    unusual = bool(body.numeric) and 2 * sum(first[i] not in body.column(i) for i in values) >= len(values)
    counted = numbers == [str(i) for i in range(len(numbers))]  # as pandas names columns that have no names
    if counted and (
        over or (not first[0] and len(numbers) > 1) or len(numbers) > 5 or (unusual and (strange or len(first) > 2))
    ):
        return True
    years = all(map(_YEAR.fullmatch, numbers)) and not all(map(_YEAR.fullmatch, body.column(values[0])))
    if unusual and (strange or (years and words)) and _is_evenly_spaced(numbers, 2 if over or years else 3):
        return True
    over_plain = all(i in body.numeric and all(map(is_number, body.column(i))) for i in values)
    if (over or over_plain) and not any(map(is_number, numbers)):
        return True  # such as 25%, 12:00 or a date
    if over:
        raise RunError(
            f"{path}: line {row.line} has {quote_short(over[0])} over a column of numbers, but also {numbers[0]}: it "
            f"is neither names nor values; remove it, or set data.header: true if it has the names, false if values"
        )
    return False


def _is_evenly_spaced(numbers: Sequence[str], least: int) -> bool:
    """Return whether there are at least `least` numbers in equal steps, like years or wavelengths as column names."""
    try:
        steps = [after - before for before, after in pairwise(float(each.replace(",", ".")) for each in numbers)]
    except ValueError:
        return False
    if len(numbers) < least or (len(steps) == 1 and (steps[0] < 0 or not "".join(numbers).isdecimal())):
        return False
    return all(abs(step - steps[0]) < 0.1 * abs(steps[0]) for step in steps)
