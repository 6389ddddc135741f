"""Reading of delimited text files and parquet files with pandas."""

import csv
import io
import re
import warnings
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from dataclasses import replace
from itertools import islice
from pathlib import Path
from typing import IO, Any, AnyStr, NamedTuple

import numpy as np
import numpy.typing as npt
import pandas as pd

from structlearn.hpc.data.tables import csv_dialect, thousands
from structlearn.hpc.data.tables.cells import DecimalMark, as_text_column, cells_from_series, missing_cells
from structlearn.hpc.data.tables.column_roles import UNNAMED, TableSchema, format_names
from structlearn.hpc.data.tables.csv_dialect import BLANKS, COMMENT, DECIMAL_COMMAS, Dialect
from structlearn.hpc.data.tables.header_detection import SKIPPED
from structlearn.hpc.runtime.errors import RunError


class Frame(NamedTuple):
    """The rows of a file, parsed by pandas."""

    names: tuple[str, ...]
    """Names of the columns."""
    cells: pd.DataFrame
    """The columns that were read, labelled by position."""
    decimal: DecimalMark | None
    """The decimal mark of the file, if it is known."""
    locate: Callable[[int, int], tuple[str, str]]
    """Returns the location of a row, such as "line 7", and the text of its cell in a column."""
    notes: tuple[str, ...] = ()
    """What was guessed, for the user."""
    units: bool = False
    """Whether the file has a row of units below the names."""
    hint: str = ""
    """What to add to an error in these rows: the other sheets of a workbook."""

    def select_rows(self, rows: npt.NDArray[np.intp]) -> Frame:
        """Return the frame with only these rows."""
        return self._replace(
            cells=self.cells.iloc[rows], locate=lambda row, column: self.locate(int(rows[row]), column)
        )

    def empty_rows(self) -> npt.NDArray[np.intp]:
        """Return the indices of the rows without any value."""
        blank = np.flatnonzero(self.cells.iloc[:, 0].isna())
        return blank[self.cells.iloc[blank].isna().all(axis=1)] if len(blank) else blank

    def without_empty_rows(self) -> Frame:
        """Return the rows that have a value."""
        empty = self.empty_rows()
        return self.select_rows(np.delete(np.arange(len(self.cells)), empty)) if len(empty) else self


class CellSelection(NamedTuple):
    """The cells to read of a text table."""

    columns: Collection[int]
    """Positions of the columns that are needed."""
    texts: Collection[int]
    """Positions of the columns that must stay strings."""
    missing: Sequence[str] | None
    """Strings that mean "missing"; None: the defaults."""


def read_parquet(path: Path) -> Frame:
    """Read a parquet file. Raises RunError."""
    try:
        cells = pd.read_parquet(path)
    except ImportError:
        raise RunError(f"{path}: to read parquet, pyarrow is needed; pip install pyarrow") from None
    except (OSError, ValueError) as error:
        raise RunError(f"{path}: not a readable parquet file ({error}); write it again") from None
    return from_dataframe(cells)


def from_dataframe(cells: pd.DataFrame) -> Frame:
    """Wrap a pandas DataFrame as a frame."""
    index = cells.index
    if all(name is not None and name not in cells.columns for name in cells.index.names):
        cells = cells.reset_index()
    names = tuple(str(name).strip() for name in cells.columns)
    cells = cells.set_axis(range(len(names)), axis=1)

    def locate(row: int, column: int) -> tuple[str, str]:
        return f"row {row + 1} (index {index[row]})", str(cells.iloc[row, column])

    return Frame(names, cells, None, locate)


def read_text_table(path: Path, dialect: Dialect, wanted: CellSelection) -> Frame:
    """Read a text table. Raises RunError if it is damaged."""
    notes = dialect.notes
    cells = None if dialect.every_row and len(dialect.names) == 1 else _read_regular(path, dialect, wanted)
    if cells is None:
        cells = parse_rows(_cleaned_rows(path, dialect), dialect.names, dialect.decimal, wanted)
        if dialect.every_row and (lines := csv_dialect.comment_lines(path, dialect)):
            notes += (f"{SKIPPED} the comment in line {format_names([str(line) for line in lines])}",)

    def locate(row: int, column: int) -> tuple[str, str]:
        for found in islice(csv_dialect.iter_rows(path, dialect), row, None):
            return f"line {found.line}", "".join(found.cells[column : column + 1]).strip()
        return f"row {row + 1}", str(cells[column].iloc[row])

    frame = Frame(dialect.names, cells, dialect.decimal, locate, notes, dialect.units)
    if dialect.every_row:
        return frame
    if cells.shape[1] < len(dialect.names) and len(frame.empty_rows()):  # the other columns may have values
        return read_text_table(path, dialect, wanted._replace(columns=range(len(dialect.names))))
    return frame.without_empty_rows()


def revise_decimal_mark(
    path: Path, dialect: Dialect, wanted: CellSelection, frame: Frame, known: TableSchema | None
) -> Frame:
    """Return a text table that was read with a guessed decimal mark, with the mark that all of its rows show."""
    kinds: dict[Any, str] = {position: dtype.kind for position, dtype in frame.cells.dtypes.items()}
    positions = [position for position in wanted.columns if kinds[position] not in "iub"]
    texts = frame.cells
    if any(kinds[position] == "f" for position in positions):
        texts = read_text_table(path, dialect, CellSelection(positions, positions, wanted.missing)).cells
    columns = {}
    for position in positions:
        numbers = thousands.bare_numbers(as_text_column(cells_from_series(texts[position], wanted.missing)).uniques)
        if numbers and position not in wanted.texts:
            columns[dialect.names[position]] = numbers
    choice, guess = thousands.choose_decimal_mark(columns, known), dialect.decimal or "."
    if choice.mark is not None and choice.mark != guess:
        notes = [note for note in dialect.notes if note != DECIMAL_COMMAS]
        if choice.mark == ",":
            notes.append(DECIMAL_COMMAS)
        return read_text_table(path, replace(dialect, decimal=choice.mark, notes=tuple(notes)), wanted)
    # Between commas, 1.234 is usual for a fraction. But such a column has no whole numbers of three digits.
    doubts = [
        thousands.doubt_note(name, number, guess)
        for name, number in choice.doubts.items()
        if dialect.separator not in {",", BLANKS} or any(re.fullmatch(r"[1-9]\d\d", cell) for cell in columns[name])
    ]
    return frame._replace(decimal=choice.mark or frame.decimal, notes=(*frame.notes, *doubts))


def parse_rows(
    rows: Iterable[Sequence[str]], names: tuple[str, ...], decimal: DecimalMark | None, wanted: CellSelection
) -> pd.DataFrame:
    """Parse rows of strings, with one cell per name, as pandas would parse them from a csv file."""
    tidy = io.StringIO(newline="")
    csv.writer(tidy, delimiter=";").writerows(rows)
    dialect = Dialect("utf-8", ";", decimal, skipped=0, hashes=False, names=names, notes=())
    return _parse_csv(lambda: io.StringIO(tidy.getvalue(), newline=""), dialect, wanted)


def _read_regular(path: Path, dialect: Dialect, wanted: CellSelection) -> pd.DataFrame | None:
    """Parse a file directly with pandas; None if it has comments among its rows, or rows of different widths."""
    width = len(dialect.names)
    with csv_dialect.open_binary(path) as raw:  # skipping spaces slows pandas down by up to 50 %
        if dialect.skipped and not raw.readline(1 << 20).endswith(b"\n"):  # those in the names do not count
            raw.seek(0)
        skip = dialect.separator != BLANKS and any(b" " in part for part in _iter_chunks(raw))
    try:
        cells = _parse_csv(lambda: csv_dialect.open_at_first_row(path, dialect), dialect, wanted, skip=skip)
    except (pd.errors.ParserError, pd.errors.ParserWarning) as error:
        if "EOF inside string" in str(error):
            lines = [dialect.skipped, *(row.line for row in csv_dialect.iter_rows(path, dialect))]
            raise RunError(f"{path}: a quotation mark in line {lines[-2:][0] + 1} is never closed; fix it") from None
        return None
    if cells[0].dtype.kind == "O" and any(COMMENT.match(str(each)) for each in pd.unique(np.asarray(cells[0]))):
        return None
    if cells.shape[1] == width and not cells[width - 1].hasnans:
        return cells
    # pandas fills short rows up, and with a choice of columns it cuts long ones.
    with csv_dialect.open_at_first_row(path, dialect) as file:
        separators = sum(part.count(dialect.separator) for part in _iter_chunks(file))
    whole = separators == len(cells) * (width - 1)
    return cells if whole or all(len(row.cells) == width for row in csv_dialect.iter_rows(path, dialect)) else None


def _cleaned_rows(path: Path, dialect: Dialect) -> Iterator[list[str]]:
    """Yield the rows without comments and trailing separators. Raises RunError for a row of the wrong width."""
    width = len(dialect.names)
    least = next((i for i in range(width, 0, -1) if not dialect.names[i - 1].startswith(UNNAMED)), width)
    for line, cells in csv_dialect.iter_rows(path, dialect):
        if any(map(str.strip, cells if len(cells) < least else cells[width:])):
            raise RunError(f"{path}: line {line} has {len(cells)} values, but the first line has {width}; fix it")
        yield [*cells[:width], *[""] * (width - len(cells))]


def _iter_chunks[AnyStr: (bytes, str)](file: IO[AnyStr]) -> Iterator[AnyStr]:
    while part := file.read(1 << 16):
        yield part


def _parse_csv(
    opened: Callable[[], IO[str]], dialect: Dialect, wanted: CellSelection, *, skip: bool = False
) -> pd.DataFrame:
    """Parse cells with pandas, optionally `skip`ping leading spaces.

    The first column is always read, because it reveals comments.
    """
    width, used = len(dialect.names), sorted({0, *wanted.columns})
    options: dict[str, Any] = {"usecols": used} if len(used) < width else {}
    if tuple(map(int, pd.__version__.split(".")[:2])) < (3, 1):  # later ones read numbers to the last bit anyway
        options["float_precision"] = "round_trip"
    with opened() as file, warnings.catch_warnings():
        warnings.simplefilter("ignore", pd.errors.DtypeWarning)
        warnings.simplefilter("error", pd.errors.ParserWarning)
        found: pd.DataFrame = pd.read_csv(
            file, sep=dialect.separator, header=None, names=list(range(width)), index_col=False,
            dtype=dict.fromkeys(wanted.texts, object) or None, decimal=dialect.decimal or ".", keep_default_na=False,
            na_values=list(missing_cells(wanted.missing)), skipinitialspace=skip, **options,
        )  # fmt: skip
    objects = [i for i, kind in zip(used, found.dtypes, strict=True) if kind == np.object_ and i not in wanted.texts]
    if mixed := [i for i in objects if pd.api.types.infer_dtype(found[i]) not in {"string", "boolean", "empty"}]:
        del found  # pandas reads in parts, each with its own types
        return _parse_csv(opened, dialect, wanted._replace(texts=[*wanted.texts, *mixed]), skip=skip)
    return found
