"""Detection of a text table's dialect (separator, decimal mark, header) from the start of the file."""

import csv
import gzip
import io
import re
from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from itertools import chain, islice, takewhile
from pathlib import Path
from typing import IO, Final, cast

from structlearn.hpc.config.data_files.plain_text import check_text, codec_name, decode_start, read_text
from structlearn.hpc.data.tables import header_detection
from structlearn.hpc.data.tables.cells import (
    DecimalMark,
    ambiguous_number_advice,
    fold_spelling,
    infer_decimal_marks,
    is_number,
    strip_units,
)
from structlearn.hpc.data.tables.column_roles import TableSchema
from structlearn.hpc.data.tables.header_detection import Row
from structlearn.hpc.runtime.errors import ConfigError, RunError

BLANKS: Final = r"\s+"
"""The separator for columns that are divided by any number of spaces and tabs."""
_SEPARATORS: Final = ("\t", ";", "|", ",")  # a comma may be a decimal mark
_SEPARATOR_NAMES: Final = {"\t": "tabs", ";": "semicolons", BLANKS: "blanks"}
_SEPARATOR_HINT: Final = re.compile(r"sep=(.)\s*")  # Excel's way to name the separator
_CHUNK_BYTES: Final = 1 << 16  # bytes
FIRST_ROWS: Final = 200
"""Number of rows from which the dialect is detected."""
DECIMAL_COMMAS: Final = "with decimal commas"
"""The note on a file that has them."""
_MAX_COLUMNS: Final = 100_000
_DECIMAL_SAMPLE_CELLS: Final = 1000  # of which the decimal mark is taken
COMMENT: Final = re.compile(r"\s*(```|#(?!(N/A|NA|REF|VALUE|DIV|NAME|NUM|NULL)\b))")
"""The start of a line that may be a comment or a Markdown fence. The exceptions are Excel's error values."""
_OTHER_FORMATS: Final = {
    b"PK\x03\x04": "a workbook that is damaged or not xlsx, or a zip file",
    b"\xd0\xcf\x11\xe0": "a workbook of Excel",
    b"PAR1": "a parquet file: call it .parquet",
    b"\x89HDF": "an HDF5 file",
    b"%PDF": "a PDF",
    b"@relation": "an ARFF file",
    b"@RELATION": "an ARFF file",
    b"<!DOCTYPE": "a web page",
    b"<!doctype": "a web page",
    b"<html": "a web page",
    b"version https://git-lfs": "a pointer to a file in Git LFS: git lfs pull gets it",
}
"""Magic bytes of files that are not text tables, with a description of each format."""


@dataclass(frozen=True)
class Dialect:
    """The dialect of a text table.

    Attributes:
        encoding: the codec that reads it.
        separator: the character between cells, or ``BLANKS``.
        decimal: the decimal mark; None: no number at the start of the file shows it.
        skipped: number of lines before the first row of values.
        hashes: whether the first column holds strings, so that a row may begin with #, such as #1 or #ff0000.
        names: the column names; numbers from 0 if the file has none.
        notes: what was guessed, for the user.
        units: whether there is a row of units below the names.
        every_row: whether empty rows count. In a table with one column these are the blank lines.
        guessed_decimal: whether `decimal` is neither configured nor shown by the first rows, so that all rows count.
    """

    encoding: str
    separator: str
    decimal: DecimalMark | None
    skipped: int
    hashes: bool
    names: tuple[str, ...]
    notes: tuple[str, ...]
    units: bool = False
    every_row: bool = False
    guessed_decimal: bool = False


def detect_dialect(
    path: Path,
    encoding: str | None,
    decimal: DecimalMark | None,
    usual: DecimalMark | None,
    *,
    header: bool | None,
    expected: TableSchema | None = None,
) -> Dialect:
    """Detect the dialect of a text table.

    Args:
        path: the file, optionally compressed with gzip.
        encoding: its encoding, in which all of it is checked; None: UTF-8, and no key can change that.
        decimal: the decimal mark, if configured.
        usual: the decimal mark to assume if the file is ambiguous.
        header: whether there is a row of names, if configured.
        expected: the schema that a model was trained on, if the file holds inputs for it. Every row counts then.

    Raises:
        RunError: the file holds no table, or its first line is neither names nor values.
        ConfigError: the file is no text in the encoding, or the decimal mark is ambiguous.
    """
    lines = _read_first_lines(path, encoding)
    with open_binary(path) as file:
        check_text(path, file, encoding)
    hint = _SEPARATOR_HINT.fullmatch(lines[0]) if lines else None
    if hint:
        lines[0] = "\n"
    plain = [line for line in lines if line.strip() and not COMMENT.match(line)]
    separator = hint[1] if hint else _detect_separator(plain if len(plain) > 1 else lines)
    if not hint and expected is not None and _is_one_column(plain, separator, expected, decimal or usual):
        separator = next((each for each in _SEPARATORS[1:] if each not in "".join(plain)), separator)
    found, hashes = _first_rows(lines, separator, expected)
    if not found:
        raise RunError(f"{path}: empty; give it one row a line")
    width = _common_width(found)
    if width > _MAX_COLUMNS:
        raise RunError(f"{path}: it has {width} columns, and at most {_MAX_COLUMNS} can be read; put samples into rows")
    above = [line for line in lines[: found[0].line - 1] if line.strip()][-1:]
    comment = [
        cell for row in _split_rows([line.removeprefix("# ") for line in above], separator) for cell in row.cells
    ]
    top = header_detection.detect_header(path, found, width, comment, has_header=header, expected=expected)
    skipped = found[top.rows - 1].line if top.rows else int(bool(hint))

    def is_spare(line: str) -> bool:
        """Return whether a line above the rows is skipped. For a model, empty rows count and comments are noted."""
        if not line.strip():
            return expected is None or (width > 1 and separator not in line)
        return (expected is None or not top.rows) and _is_comment(line, separator, hashes * width)

    skipped += len(list(takewhile(is_spare, lines[skipped:])))
    mark, guessed = (decimal, False) if decimal else _detect_decimal_mark(path, found[top.rows :], separator, usual)
    notes = (*top.notes(), *_dialect_notes(separator if width > 1 else ",", mark))
    codec, every_row = codec_name(encoding), expected is not None
    return Dialect(codec, separator, mark, skipped, hashes, top.names, notes, top.units, every_row, guessed)


def _dialect_notes(separator: str, mark: DecimalMark | None) -> Iterator[str]:
    """Yield notes on how a file differs from a usual csv file."""
    if separator != ",":
        yield f"divided by {_SEPARATOR_NAMES.get(separator, separator)}"
    if mark == ",":
        yield DECIMAL_COMMAS


def _is_one_column(lines: Sequence[str], separator: str, expected: TableSchema, decimal: DecimalMark | None) -> bool:
    """Return whether the apparent separator belongs to the cells of a model's only input, as in 1,5 or New York."""
    if len(expected.columns) != 1 or not lines:
        return False
    column, named = expected.columns[0], fold_spelling(lines[0]) == fold_spelling(expected.columns[0].name)
    if column.kind != "number":
        return separator == BLANKS and named
    return separator == "," == decimal and (named or is_number(lines[0].strip()))


def first_characters(path: Path, encoding: str | None) -> str:
    """Return the start of a text file, to recognize its form. Raises RunError if it is not text."""
    return "".join(_read_first_lines(path, encoding))


def whole_text(path: Path, encoding: str | None) -> str:
    """Return the content of a text file. Raises RunError if it is not text in the encoding."""
    with open_binary(path) as file:
        return read_text(path, file, encoding)


def _read_first_lines(path: Path, encoding: str | None) -> list[str]:
    """Return the first lines of a file. Raises RunError if it is not text."""
    head, whole = _read_head(path)
    for magic, kind in _OTHER_FORMATS.items():
        if head.lstrip().startswith(magic):
            raise RunError(f"{path}: this is no text table, but {kind}; save the table as csv")
    text = decode_start(path, head, encoding)
    if "\0" in text[:1000]:
        raise RunError(f"{path}: this is no text; save the table as csv")
    lines = list(io.StringIO(text, newline=""))
    if not whole and len(lines) > 1:
        lines.pop()  # it may be cut
    return lines


def _read_head(path: Path) -> tuple[bytes, bool]:
    """Return the start of a file, with several lines however long they are, and whether this is the whole file."""
    parts, lines = list[bytes](), 0
    with open_binary(path) as file:
        while len(parts) < 1024 and lines < (FIRST_ROWS if len(parts) < 8 else 12):
            parts.append(file.read(_CHUNK_BYTES))
            lines += parts[-1].count(b"\n") or parts[-1].count(b"\r")
            if len(parts[-1]) < _CHUNK_BYTES:
                return b"".join(parts), True
    return b"".join(parts), False


def open_binary(path: Path) -> IO[bytes]:
    """Open a file, which may be compressed with gzip whatever its name."""
    try:
        file = path.open("rb")
    except OSError as error:
        raise RunError(f"{path}: cannot be read ({error.strerror}); make it readable") from None
    if file.read(2) == b"\x1f\x8b":
        file.close()
        return cast("IO[bytes]", gzip.open(path))
    file.seek(0)
    return file


def open_at_first_row(path: Path, dialect: Dialect) -> IO[str]:
    """Open a table at its first row of values."""
    file = io.TextIOWrapper(open_binary(path), encoding=dialect.encoding, newline="")
    for _ in range(dialect.skipped):
        file.readline()
    return file


def iter_rows(path: Path, dialect: Dialect) -> Iterator[Row]:
    """Yield the rows of values with their line numbers. Slower than pandas, which does not track lines."""
    with open_at_first_row(path, dialect) as file:
        width = len(dialect.names)
        for row in _split_rows(
            file, dialect.separator, dialect.hashes * width, blanks=dialect.every_row and width == 1
        ):
            yield Row(dialect.skipped + row.line, row.cells)


def comment_lines(path: Path, dialect: Dialect) -> list[int]:
    """Return the numbers of the comment lines among the rows."""
    with open_at_first_row(path, dialect) as file:
        lines, width = enumerate(file, dialect.skipped + 1), dialect.hashes * len(dialect.names)
        return [number for number, line in lines if _is_comment(line, dialect.separator, width)]


def _split_rows(
    lines: Iterable[str], separator: str, width: int | None = None, *, blanks: bool = False
) -> Iterator[Row]:
    """Yield rows with line numbers from 1. `blanks` keeps blank rows; `width` (see `_is_comment`) drops comments."""
    csv.field_size_limit(2**31 - 1)  # pandas takes cells of any length, too
    ended, comments = 0, set[int]()

    def uncommented_lines() -> Iterator[str]:
        for number, line in enumerate(lines):
            if width is not None and number == ended and _is_comment(line, separator, width):  # not inside a cell
                comments.add(number + 1)
                yield "\n"
            else:
                yield f"{' '.join(line.split())}\n" if separator == BLANKS else line

    reader = csv.reader(uncommented_lines(), delimiter=" " if separator == BLANKS else separator, skipinitialspace=True)
    for cells in reader:
        ended = reader.line_num
        if len(cells) > 1 or (cells and cells[0].strip()):
            yield Row(ended, cells)
        elif blanks and ended not in comments:
            yield Row(ended, [""])


def _is_comment(line: str, separator: str, width: int) -> bool:
    """Return whether a line is a comment. A line with `width` cells and no space after its # is a row."""
    if not COMMENT.match(line):
        return False
    return line.lstrip().startswith("# ") or len(next(_split_rows([line], separator)).cells) != width


def _first_rows(lines: Sequence[str], separator: str, expected: TableSchema | None) -> tuple[list[Row], bool]:
    """Return the first rows, and whether rows may begin with #."""
    found = list(islice(_split_rows(lines, separator, 0), FIRST_ROWS))
    numbers = 2 * sum(is_number(row.cells[0].strip()) for row in found) >= len(found) > 0
    if numbers and expected is not None and expected.columns and not is_number(name := found[0].cells[0].strip()):
        numbers = any(
            fold_spelling(each.name) == fold_spelling(name) and each.kind != "category" for each in expected.columns
        )
    if numbers:
        return found, False
    width = _common_width(found or list(_split_rows(lines, separator)))
    return list(islice(_split_rows(lines, separator, width), FIRST_ROWS)), True


def _common_width(rows: Sequence[Row]) -> int:
    """Return the most common number of cells in a row; of several, the largest."""
    counts = Counter(len(row.cells) for row in rows[len(rows) // 2 if len(rows) > 10 else 0 :])  # below titles
    return max(counts, key=lambda width: (counts[width], width), default=1)


def _detect_separator(lines: Sequence[str]) -> str:
    """Return the separator that yields the most numeric cells, and rows of equal width."""

    def score(separator: str) -> tuple[int, int, int]:
        """Return the numbers, rows and cells in the rows that have the usual width."""
        rows = list(islice(_split_rows(lines, separator), FIRST_ROWS))
        width = _common_width(rows)
        alike = [row.cells[:20] for row in rows if len(row.cells) == width > 1]
        return sum(is_number(cell.strip()) for cell in chain(*alike)), len(alike), sum(map(len, alike))

    text = "".join(lines[:FIRST_ROWS])
    present = [separator for separator in _SEPARATORS if separator in text] or [","]
    if len(present) == 1 and " " not in text and "\t" not in text:
        return present[0]
    scores = {separator: score(separator) for separator in present}
    best = max(scores, key=lambda separator: scores[separator][:2])
    (numbers, rows, cells), others = score(BLANKS), scores[best]
    if rows and (not others[1] or (numbers > others[0] and rows >= others[1] and 2 * numbers > cells)):
        return BLANKS  # else they are blanks in texts
    return best


def _detect_decimal_mark(
    path: Path, rows: Iterable[Row], separator: str, usual: DecimalMark | None
) -> tuple[DecimalMark | None, bool]:
    """Return the decimal mark of a file if its first rows suggest one, and whether that is only a guess."""
    marked = [cell.strip() for row in rows for cell in row.cells if "." in cell or "," in cell]
    numbers = list(islice(filter(is_number, marked), _DECIMAL_SAMPLE_CELLS))
    sure, doubtful = infer_decimal_marks(numbers)
    if len(sure) == 1:
        return sure.pop(), False
    if sure or (separator in {",", BLANKS} and any("." in number for number in numbers)):
        return ".", True  # with commas or blanks between cells, few write 1.234 for 1234
    if doubtful is not None and separator != "," and usual is None:
        shown = infer_decimal_marks(map(strip_units, marked))[0]  # by amounts such as 3,45 %
        if len(shown) != 1:
            raise ConfigError(f"{path}: {doubtful!r} {ambiguous_number_advice(doubtful)}")
        return shown.pop(), False
    return usual if doubtful else None, True
