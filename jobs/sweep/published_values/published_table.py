"""Split a CSV file of published values into cells, and read numbers as papers print them.

The readers in `hpc.data.tables` need pandas, which a login node may not have.
"""

import csv
import io
import re
import unicodedata
from collections.abc import Iterable
from contextlib import suppress
from decimal import Decimal
from pathlib import Path
from typing import Final, NamedTuple

from structlearn.hpc.config.data_files.plain_text import EncodingError, read_text
from structlearn.hpc.runtime.errors import ConfigError

MAX_BYTES: Final = 1_000_000
MAX_ROWS: Final = 2000
MAX_COLUMNS: Final = 100
MAX_CELL_LENGTH: Final = 1000
VARIANT_HEADINGS: Final = ("variant", "method")
MULTIPLIERS: Final = {"k": 10**3, "m": 10**6, "g": 10**9, "b": 10**9, "t": 10**12}

_EMPTY: Final = re.compile(r"[-\u2010-\u2015\u2212]*|\?|#?n/?a|n\.a\.|nan", re.IGNORECASE)
_INVISIBLE: Final = re.compile(r"[\ufeff\u200b\u200e\u200f\x1a]")
_AMOUNT: Final = re.compile(r"([-+]?[0-9.,]{1,40})(e[-+]?[0-9]{1,2})? ?([%kmgbt]?)")
_GROUPED: Final = re.compile(r"[-+]?[1-9]\d{0,2}([.,])\d{3}(\1\d{3})*")


class Line(NamedTuple):
    """The cells of a row, and the number of the line on which it begins."""

    number: int
    cells: list[str]


class Amount(NamedTuple):
    """The parts of a printed number: "1,5e3 K" has the digits 1,5, the exponent e3 and the unit k."""

    digits: str
    exponent: str
    unit: str


def read_lines(path: Path) -> tuple[Line, list[Line]]:
    """Return (the header, the rows below it with as many cells). Raises ConfigError."""
    lines = io.StringIO(_read_text(path), newline=None).readlines()
    start, separator = _find_header(lines)
    reader = csv.reader(lines[start:], delimiter=separator, skipinitialspace=True)
    rows, number = [], start + 1
    try:
        for raw in reader:
            if "\n" in "".join(raw) and not _has_closed_quotes(lines[number - 1 : start + reader.line_num], separator):
                raise ConfigError(f"line {number}: a quote is not closed; close or remove it")
            rows.append(Line(number, _clean_cells(raw)))
            number = start + reader.line_num + 1
    except csv.Error as error:
        raise ConfigError(f"line {number}: {error}; close its quotes, or shorten it") from None
    header = rows[0]
    body = [row for row in rows if row.cells and row.cells != header.cells and not row.cells[0].startswith("# ")]
    _check_shape(header, body, separator)
    return header, [Line(row.number, row.cells + [""] * (len(header.cells) - len(row.cells))) for row in body]


def _read_text(path: Path) -> str:
    try:
        size = path.stat().st_size
        if not path.is_file():  # reading a pipe would block
            raise ConfigError("this is no file; give the path of a CSV file")
        if size > MAX_BYTES:
            raise ConfigError(f"it has {size:,} bytes, and {MAX_BYTES:,} are allowed; keep only the published values")
        with path.open("rb") as file:
            return _INVISIBLE.sub("", read_text(path, file, None))
    except EncodingError as error:  # the caller names the file
        raise ConfigError(str(error).removeprefix(f"{path}: ")) from None
    except OSError as error:
        raise ConfigError(f"it cannot be read ({error.strerror}); give the path of a CSV file") from None


def _find_header(lines: list[str]) -> tuple[int, str]:
    """Return the index and the separator of the header. A title, or Excel's `sep=;`, may stand above it."""
    for index, line in enumerate(lines[:MAX_ROWS]):
        for separator in "\t;,|":
            cells = [cell.strip().strip('"').strip().lower() for cell in line.split(separator)]
            if sum(map(bool, cells)) > 1 and any(heading in cells for heading in VARIANT_HEADINGS):
                return index, separator
    raise ConfigError("no line names a column variant; begin with a header such as variant,test_accuracy,source")


def _has_closed_quotes(lines: list[str], separator: str) -> bool:
    """Return whether lines are one row. An open quote would swallow the rows below it."""
    with suppress(csv.Error):
        return bool(list(csv.reader(lines, delimiter=separator, skipinitialspace=True, strict=True)))
    return False


def _clean_cells(raw: list[str]) -> list[str]:
    cells = [" ".join(unicodedata.normalize("NFC", cell).split()) for cell in raw]
    while cells and not cells[-1]:
        cells.pop()
    return cells


def _check_shape(header: Line, body: list[Line], separator: str) -> None:
    if len(body) > MAX_ROWS or len(header.cells) > MAX_COLUMNS:
        raise ConfigError(
            f"its rows and columns are {len(body):,} by {len(header.cells):,}, and {MAX_ROWS:,} by {MAX_COLUMNS} are "
            f"allowed; keep only the values to compare with"
        )
    for number, cells in (header, *body):
        if len(cells) > len(header.cells):
            raise ConfigError(
                f"line {number}: it has {len(cells)} cells, but the header has {len(header.cells)}; put a value that "
                f"contains {separator!r} in double quotes"
            )
        if max(map(len, cells)) > MAX_CELL_LENGTH:
            raise ConfigError(f"line {number}: a cell has more than {MAX_CELL_LENGTH:,} characters; shorten it")


def is_empty(cell: str) -> bool:
    """Return whether a cell has no value: it is blank, a dash or n/a."""
    return _EMPTY.fullmatch(cell) is not None


def split_amounts(cell: str) -> list[Amount]:
    """Return the value of a cell and any spread, which share a unit that only one has; nothing if it is no number."""
    text = re.sub(r"(?<=\d)['\u2019 _](?=\d{3}(?!\d))", "", cell.lower().replace("\u2212", "-"))
    text = re.sub(r"\((.*±.*)\)", r"\1", re.sub(r"\+/?-|\$?\\pm\$?", "±", text))
    amounts = []
    for part in text.split("±", 1):
        match = _AMOUNT.fullmatch(part.strip())
        if match is None:
            return []
        amounts.append(Amount(*match.groups("")))
    if amounts[0].unit in MULTIPLIERS and not amounts[-1].unit:  # 147K ± 500 has two readings
        return []
    shared = amounts[0].unit or amounts[-1].unit
    return [amount._replace(unit=amount.unit or shared) for amount in amounts]


def decimal_marks(cells: Iterable[str]) -> set[str]:
    """Return the decimal marks of those numbers in the cells that leave no doubt."""
    marks = set()
    for cell in cells:
        for amount in split_amounts(cell):
            if not _GROUPED.fullmatch(amount.digits):
                marks.update(re.findall(r"[.,]", amount.digits)[-1:])
    return marks


def parse_amount(amount: Amount, has_thousands: bool | None, marks: set[str]) -> Decimal:
    """Return the number of an amount, without its unit.

    Args:
        amount: the printed number.
        has_thousands: whether 1,234 and 1.234 mean 1234 in this column; None if both readings are possible.
        marks: the decimal marks of the file's other numbers.

    Raises:
        ValueError: it is no number, or an ambiguous one.
    """
    digits = amount.digits
    without_marks = re.sub(r"[.,]", "", digits)
    if grouped := _GROUPED.fullmatch(digits):
        if grouped[2] or (has_thousands and not amount.exponent):
            digits = without_marks
        elif has_thousands is None and not amount.exponent and grouped[1] not in (marks or {"."}):
            raise ValueError(f"it can be read in two ways; write {without_marks} or {digits.replace(',', '.')}0")
    elif "." in digits and "," in digits:
        last = max(digits.rfind("."), digits.rfind(","))
        if _GROUPED.fullmatch(digits[:last]):
            digits = digits.replace("," if digits[last] == "." else ".", "")
    try:
        return Decimal(digits.replace(",", ".") + amount.exponent)
    except ArithmeticError:
        raise ValueError("that is no number; write it as in 1234.5") from None
