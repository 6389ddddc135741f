"""Conversion of typed cells from JSON or a workbook into the frame that the same table would give as csv."""

import json
from collections.abc import Sequence
from datetime import datetime, time
from pathlib import Path
from typing import Any, NamedTuple

from structlearn.hpc.data.tables import csv_parquet_reader, header_detection, thousands
from structlearn.hpc.data.tables.cells import (
    DecimalMark,
    column_decimal_mark,
    infer_decimal_marks,
    missing_cells,
    parse_number,
    strip_units,
)
from structlearn.hpc.data.tables.column_roles import TableSchema
from structlearn.hpc.data.tables.csv_dialect import FIRST_ROWS
from structlearn.hpc.data.tables.csv_parquet_reader import CellSelection, Frame
from structlearn.hpc.data.tables.header_detection import Header, Row
from structlearn.hpc.runtime.errors import RunError


class Grid(NamedTuple):
    """Rows of equal length, with cells of any type."""

    rows: Sequence[Sequence[Any]]
    positions: Sequence[int]
    """The position of each row in the file, for errors."""
    unit: str
    """What the positions count: lines, records or rows."""
    names: Sequence[str] | None
    """Names of the columns; None: they may be among the first rows."""
    notes: tuple[str, ...] = ()
    """What was skipped, for the user."""
    hint: str = ""
    """What to add to an error in these rows."""


def find_grid_header(path: Path, grid: Grid, *, has_header: bool | None, expected: TableSchema | None) -> Header:
    """Detect the header of a grid. Arguments and errors are those of ``header_detection.detect_header``."""
    if not (grid.rows and grid.rows[0]):
        raise RunError(f"{path}: empty; give it one row for each sample")
    if grid.names is not None:
        return Header(tuple(name.strip() for name in grid.names), 0, ())
    first = zip(grid.positions, grid.rows[:FIRST_ROWS], strict=False)
    rows = [Row(position, [_cell_text(cell, ".") for cell in row]) for position, row in first]
    return header_detection.detect_header(path, rows, len(grid.rows[0]), (), has_header=has_header, expected=expected)


def grid_to_frame(
    grid: Grid, top: Header, wanted: CellSelection, decimal: DecimalMark | None, *, every_row: bool
) -> Frame:
    """Return the rows below the header, parsed as those of a csv file are.

    Args:
        grid: the table.
        top: its header.
        wanted: the cells to read.
        decimal: the decimal mark of numbers that are stored as text; None: a point.
        every_row: keep rows without any value.
    """
    mark, rows, positions = decimal or ".", grid.rows[top.rows :], grid.positions[top.rows :]

    def locate(row: int, column: int) -> tuple[str, str]:
        return f"{grid.unit} {positions[row]}", _cell_text(rows[row][column], mark).strip()

    texts = ([_cell_text(cell, mark).strip() for cell in row] for row in rows)
    cells = csv_parquet_reader.parse_rows(texts, top.names, mark, wanted._replace(columns=range(len(top.names))))
    notes = (*grid.notes, *top.notes(grid.unit))
    frame = Frame(top.names, cells, mark, locate, notes, top.units, grid.hint)
    return frame if every_row else frame.without_empty_rows()


def parse_text_numbers(
    grid: Grid, top: Header, wanted: CellSelection, decimal: DecimalMark | None, known: TableSchema | None
) -> tuple[Grid, DecimalMark | None]:
    """Return the grid with numbers in place of the ambiguous texts among numbers, and the decimal mark of such texts.

    Cells that are stored as numbers are never ambiguous, and show nothing about the way in which the texts were typed.

    Args:
        grid: the table.
        top: its header.
        wanted: the cells to read.
        decimal: the decimal mark, if configured.
        known: the schema in training, if the table is read with it.
    """
    rows, absent = [list(row) for row in grid.rows], missing_cells(wanted.missing)
    body, numbers = rows[top.rows :], dict[int, list[str]]()
    for position in range(len(top.names)):
        texts = dict.fromkeys(row[position].strip() for row in body if isinstance(row[position], str))
        found = thousands.bare_numbers([text for text in texts if text not in absent])
        if found is not None and texts:
            numbers[position] = found
    choice = thousands.choose_decimal_mark({top.names[position]: found for position, found in numbers.items()}, known)
    trained = known.decimal if known else None
    mark, notes = decimal or choice.mark or trained or ".", list(grid.notes)
    for position in sorted(numbers.keys() & set(wanted.columns) - set(wanted.texts)):
        name, own_mark = top.names[position], column_decimal_mark(numbers[position], mark)
        if name in choice.doubts and not decimal:
            notes.append(thousands.doubt_note(name, choice.doubts[name], own_mark))
        for row in body:
            if not (isinstance(row[position], str) and row[position].strip() in absent):
                row[position] = _unambiguous(row[position], own_mark, decimal or ".")
    return grid._replace(rows=rows, notes=tuple(notes)), decimal or choice.mark


def _unambiguous(cell: Any, typed_with: DecimalMark, decimal: DecimalMark) -> Any:
    """Return a cell among numbers in a form that has the same value whichever mark its column is read with."""
    number = cell
    if isinstance(cell, str) and infer_decimal_marks([strip_units(cell.strip())])[1]:
        number = parse_number(cell.strip(), typed_with)
    if not isinstance(number, float):
        return cell
    text = _cell_text(number, decimal)
    return f"{text}0" if infer_decimal_marks([text])[1] else text


def _cell_text(cell: Any, decimal: DecimalMark) -> str:
    """Format a cell as in a csv file."""
    match cell:
        case str():
            return cell.encode(errors="replace").decode()  # JSON can hold half of a surrogate pair
        case None:
            return ""
        case float():
            return repr(cell).replace(".", decimal) if cell == cell else ""  # noqa: PLR0124 - NaN is missing
        case datetime() if cell.time() == time():
            return cell.date().isoformat()
        case list() | dict():
            return json.dumps(cell)
        case _:
            return str(cell)
