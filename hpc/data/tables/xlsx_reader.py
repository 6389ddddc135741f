"""Tables in Excel workbooks (.xlsx), read by pandas."""

import warnings
import zipfile
from pathlib import Path

import pandas as pd

from structlearn.hpc.data.tables.cell_grid import Grid
from structlearn.hpc.data.tables.cells import quote_short
from structlearn.hpc.data.tables.header_detection import SKIPPED
from structlearn.hpc.errors import RunError


def is_workbook(path: Path) -> bool:
    """Return whether a file is an xlsx workbook, whatever its name."""
    try:
        with zipfile.ZipFile(path) as archive:
            return "xl/workbook.xml" in archive.namelist()
    except (zipfile.BadZipFile, OSError):
        return False


def read_workbook(path: Path) -> Grid:
    """Read the first visible sheet that has cells. Formulas count with their stored results.

    Raises:
        RunError: openpyxl is missing, or the workbook is damaged or empty.
    """
    try:
        with path.open("rb") as file, warnings.catch_warnings():
            warnings.filterwarnings("ignore", category=UserWarning, module="openpyxl")  # styles and extensions
            with pd.ExcelFile(file, engine="openpyxl") as book:
                visible = [sheet.title for sheet in book.book.worksheets if sheet.sheet_state == "visible"]
                sheets = pd.read_excel(book, visible, header=None, dtype=object, na_filter=False)
    except ImportError:
        raise RunError(f"{path}: to read xlsx, openpyxl is needed; pip install openpyxl") from None
    except Exception as error:  # noqa: BLE001 - zip, XML and openpyxl each have errors of their own
        raise RunError(f"{path}: not a readable workbook ({error}); save it again as xlsx or csv") from None
    filled = {name: cells for name, cells in sheets.items() if cells.size}
    if not filled:
        raise RunError(f"{path}: empty; give it a sheet with one row for each sample")
    name = next(iter(filled))
    others = ", ".join(map(quote_short, list(filled)[1:]))
    notes = (f"{SKIPPED} {others}: only the sheet {quote_short(name)} is read",) if others else ()
    used = (filled[name] != "").any().to_numpy()
    rows = filled[name].iloc[:, used.argmax() :].to_numpy().tolist()
    return Grid(rows, range(1, len(rows) + 1), "row", None, notes)
