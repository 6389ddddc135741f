"""Tables in Excel workbooks (.xlsx), read by pandas."""

import warnings
import zipfile
from collections.abc import Collection, Mapping, Sequence
from pathlib import Path
from typing import Any, Final

import pandas as pd

from structlearn.hpc.data.tables.cell_grid import Grid
from structlearn.hpc.data.tables.cells import fold_spelling, is_amount, quote_short
from structlearn.hpc.data.tables.csv_dialect import FIRST_ROWS
from structlearn.hpc.data.tables.header_detection import SKIPPED
from structlearn.hpc.runtime.errors import ConfigError, RunError

_CHOOSE: Final = "to read another sheet, make it the first visible one"
_MIN_TABLE_ROWS: Final = 5
_Rows = Sequence[Sequence[Any]]


def is_workbook(path: Path) -> bool:
    """Return whether a file is an xlsx workbook, whatever its name."""
    try:
        with zipfile.ZipFile(path) as archive:
            return "xl/workbook.xml" in archive.namelist()
    except zipfile.BadZipFile, OSError:
        return False


def read_workbook(path: Path, columns: Collection[str]) -> Grid:
    """Read the visible sheet that holds the table. Formulas count with their stored results.

    Args:
        path: the workbook.
        columns: names of columns that the table has, as far as they are known.

    Raises:
        RunError: openpyxl is missing, or the workbook is damaged or empty.
        ConfigError: the table is not on the first sheet, and several others may hold it.
    """
    sheets, hidden = _read_sheets(path)
    if not sheets:
        unhide = f", or unhide one of {_format_sheets(hidden)}" if hidden else ""
        raise RunError(f"{path}: empty; give it a sheet with one row for each sample{unhide}")
    name = _choose_sheet(path, sheets, columns)
    others = [other for other in sheets if other != name]
    notes = (f"{SKIPPED} {_format_sheets(others)}: only the sheet {quote_short(name)} is read",) if others else ()
    unread = [*map(quote_short, others), *(f"{quote_short(other)} (hidden)" for other in hidden)]
    hint = f"The sheet {quote_short(name)} was read, not {', '.join(unread)}; {_CHOOSE}" if unread else ""
    return Grid(sheets[name], range(1, len(sheets[name]) + 1), "row", None, notes, hint)


def _read_sheets(path: Path) -> tuple[dict[str, _Rows], list[str]]:
    """Return the rows of each visible sheet with cells, from its first used column on; and the hidden sheets."""
    try:
        with path.open("rb") as file, warnings.catch_warnings():
            warnings.filterwarnings("ignore", category=UserWarning, module="openpyxl")  # styles and extensions
            with pd.ExcelFile(file, engine="openpyxl") as book:
                visible = [sheet.title for sheet in book.book.worksheets if sheet.sheet_state == "visible"]
                hidden = [sheet.title for sheet in book.book.worksheets if sheet.title not in visible]
                frames = pd.read_excel(book, visible, header=None, dtype=object, na_filter=False)
    except ImportError:
        raise RunError(f"{path}: to read xlsx, openpyxl is needed; pip install openpyxl") from None
    except Exception as error:  # noqa: BLE001 - zip, XML and openpyxl each have errors of their own
        raise RunError(f"{path}: not a readable workbook ({error}); save it again as xlsx or csv") from None
    sheets: dict[str, _Rows] = {}
    for name, cells in frames.items():
        if cells.size:
            used = (cells != "").any().to_numpy()
            sheets[name] = cells.iloc[:, used.argmax() :].to_numpy().tolist()
    return sheets, hidden


def _choose_sheet(path: Path, sheets: Mapping[str, _Rows], columns: Collection[str]) -> str:
    """Return the first sheet, unless it lacks the columns or a table and just one other sheet has them."""
    first = next(iter(sheets))
    if len(sheets) == 1:
        return first
    candidates = list(sheets)
    if not all(map(str.isdecimal, columns)):  # numbers stand for columns without names
        candidates = [name for name in candidates if _has_columns(sheets[name], columns)] or candidates
    candidates = [name for name in candidates if _is_table(sheets[name])] or candidates
    if first not in candidates and len(candidates) > 1:
        raise ConfigError(
            f"{path}: the table is not on the first sheet, {quote_short(first)}, and may be on any of "
            f"{_format_sheets(candidates)}; {_CHOOSE}"
        )
    return candidates[0]


def _has_columns(rows: _Rows, columns: Collection[str]) -> bool:
    wanted = set(map(fold_spelling, columns))
    return any(wanted <= {fold_spelling(str(cell)) for cell in row} for row in rows[:FIRST_ROWS])


def _is_table(rows: _Rows) -> bool:
    """Return whether a sheet has samples, rather than notes: several rows, and a column of numbers or categories."""
    filled = [[str(cell).strip() for cell in row] for row in rows[:FIRST_ROWS]]
    filled = [row for row in filled if sum(map(bool, row)) > 1]
    if len(filled) < _MIN_TABLE_ROWS:
        return False
    for column in zip(*filled, strict=True):
        cells = [cell for cell in column if cell]
        if 2 * sum(map(is_amount, cells)) > len(filled) or 2 * (len(cells) - len(set(cells))) >= len(filled):
            return True
    return False


def _format_sheets(names: Sequence[str]) -> str:
    return ", ".join(map(quote_short, names))
