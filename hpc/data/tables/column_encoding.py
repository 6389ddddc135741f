"""Type inference for table columns, and their encoding as model inputs.

Numbers are used as they are, dates become days, and strings with few distinct values are one-hot encoded. A missing
cell is filled with the median of the training samples, and an extra input indicates that it was missing.
"""

import re
from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any, Final, Literal

import numpy as np
import numpy.typing as npt

from structlearn.hpc.data.tables import cells, dates
from structlearn.hpc.data.tables.cells import ColumnCells, DecimalMark, Floats, TextColumn

Rows = npt.NDArray[np.float32]
MAX_CATEGORIES: Final = 100
"""Maximum number of distinct strings in a column that is inferred to be categorical."""
MAX_CATEGORY_LENGTH: Final = 200
"""A string with more characters than this is not a category."""
SAMPLED_ROWS: Final = 1000
"""Evenly spaced rows that are used to infer a column's type, and for its median if it has no missing cells."""
_BLOCK: Final = 6000  # rows that are encoded at once, in a CPU's cache


@dataclass(frozen=True)
class Column:
    """A table column and its encoding. The fields are stored in a run's metadata.

    Attributes:
        name: the column's name.
        kind: its type; booleans count as numbers.
        form: for numbers stored as strings, the decimal mark; for dates, whether "day" or "month" comes first.
        values: the categories.
        minus: an offset subtracted from each number, so that float32 keeps the digits that vary.
        fill: the value for missing cells.
        flag: whether an extra input indicates missing cells.
    """

    name: str
    kind: Literal["number", "date", "category"] = "number"
    form: str = ""
    values: tuple[str, ...] = ()
    minus: float = 0.0
    fill: float = 0.0
    flag: bool = False

    @classmethod
    def from_dict(cls, stored: Mapping[str, Any]) -> Column:
        """Rebuild a column from the result of :meth:`to_dict`."""
        return cls(**{**stored, "values": tuple(stored.get("values", ()))})

    def to_dict(self) -> dict[str, Any]:
        """Return the fields that differ from their defaults, as JSON-compatible values."""
        found = {key: value for key, value in vars(self).items() if value != getattr(Column, key, ...)}
        return found | ({"values": list(self.values)} if self.values else {})

    def input_names(self) -> list[str]:
        """Return the names of the model inputs that this column becomes."""
        names = [f"{self.name}={value}" for value in self.values] if self.kind == "category" else [self.name]
        return [*names, f"{self.name} is missing"] if self.flag else names

    def with_offset(self, values: Floats) -> Column:
        """Return the column with the offset (`minus`) that suits these values."""
        minus = float(np.nanmin(values)) if self.kind == "date" else _float32_offset(values)
        return replace(self, minus=minus) if minus else self


def infer_column(name: str, found: ColumnCells, decimal: DecimalMark | None, day_first: bool | None) -> Column | str:
    """Infer the type of a column. Return the column, or the reason why it is skipped.

    Args:
        name: the column's name.
        found: its cells.
        decimal: the decimal mark of the file, if known.
        day_first: whether 1/2/2024 is in February, if known.

    Raises:
        CellError: a cell is ambiguous, or is not a number although almost all others are.
    """
    if not isinstance(found, TextColumn):
        return "empty" if np.isnan(found[0]) and np.isnan(found).all() else Column(name)
    texts = [text for text in found.uniques if not cells.is_missing(text)]
    if not texts:
        return "empty"
    some, rows = texts[:: 1 + len(texts) // SAMPLED_ROWS], int((found.codes >= 0).sum())
    if len(texts) < 10 and cells.is_boolean(texts):
        return Column(name)
    if sum(map(dates.is_date, some)) >= 0.9 * len(some):
        return Column(name, "date", dates.day_month_order(texts, day_first))
    if 2 * sum(map(cells.is_amount, some)) >= len(some):
        odd = [text for text in texts if not cells.is_amount(text)]
        if not odd:
            return Column(name, form=cells.column_decimal_mark(texts, decimal))
        codes = len(odd) >= 10 and all(re.fullmatch(r"[A-Z]+\d[A-Z\d]*", text) for text in odd)  # such as postcodes
        if not codes and len(odd) <= max(1, len(texts) // 10) and len(texts) > min(20, rows // 2):
            raise cells.not_a_number_error(odd[0])
    return _infer_text_column(name, found.uniques, rows)


def _infer_text_column(name: str, texts: Sequence[str], rows: int) -> Column | str:
    """Return a categorical column, or the reason why these strings are skipped."""
    if max(map(len, texts)) > MAX_CATEGORY_LENGTH:
        return "long texts"
    if len(texts) > max(10, min(MAX_CATEGORIES, rows // 4)):
        return "too many different texts"
    return categorical_column(name, texts)


def categorical_column(name: str, texts: Sequence[str]) -> Column:
    """Return a categorical column with these values."""
    return Column(name, "category", values=tuple(sorted({canonical_label(text) for text in texts})))


def canonical_label(text: str) -> str:
    """Return the canonical name of a category or class. Integers get their shortest form, so 1 and 1.0 are equal."""
    if whole := re.fullmatch(r"([-+]?(?:0|[1-9]\d{0,30}))(\.0*|,00?)?", text):
        return str(int(whole[1]))
    if re.fullmatch(r"-?\d\.\d+[eE][-+]\d\d", text):  # as numpy writes all numbers
        return repr(float(text) + 0.0).removesuffix(".0")
    return text


def match_labels(texts: Sequence[str], values: Sequence[str]) -> list[int]:
    """Return the index of each string in `values`, or of the only value that is spelled similarly; otherwise -1."""
    position = {value: i for i, value in enumerate(values)}
    alike = {key: position[group[0]] for key, group in group_spellings(values).items() if len(group) == 1}
    return [position.get(canonical_label(text), alike.get(cells.fold_spelling(text), -1)) for text in texts]


def group_spellings(values: Sequence[str]) -> dict[str, list[str]]:
    """Group the words among categories or classes by their normalized spelling."""
    found: dict[str, list[str]] = {}
    for value in values:
        if len(value) > 2:  # a and A are two letters, Aa and AA two genotypes
            found.setdefault(cells.fold_spelling(value), []).append(value)
    return found


def column_values(column: Column, found: ColumnCells, decimal: DecimalMark | None) -> Floats:
    """Convert a column's cells to numbers, with NaN for missing cells.

    Categories become indices into ``column.values``; an unknown category becomes -1.

    Raises:
        CellError: a cell does not have the column's type.
    """
    if column.kind == "category":
        texts = cells.as_text_column(found)
        indices = match_labels(texts.uniques, column.values)
        if -1 in indices and not isinstance(found, TextColumn):
            indices = _match_by_value(texts.uniques, indices, column.values)
        return np.array([*indices, np.nan])[texts.codes]
    if not isinstance(found, TextColumn):
        return found
    if column.kind == "date":
        return dates.parse_dates(found, column.form)
    return cells.parse_numbers(
        found, cells.column_decimal_mark(found.uniques, decimal or ("," if column.form == "," else "."))
    )


def _match_by_value(numbers: Sequence[str], indices: Sequence[int], values: Sequence[str]) -> list[int]:
    """Replace each index of -1 by that of the only category with the same numeric value, such as 1.50 for 1.5."""
    equal: dict[float, list[int]] = {}
    for i, value in enumerate(values):
        if re.fullmatch(r"[-+]?\d{1,30}([.,]\d+)?", value):
            exact = float(value.replace(",", "."))
            for number in {exact, exact if exact.is_integer() else float(np.float32(exact))}:
                equal.setdefault(number, []).append(i)
    found = [equal.get(float(number), []) for number in numbers]
    return [
        each[0] if position < 0 and len(each) == 1 else position for position, each in zip(indices, found, strict=True)
    ]


def _float32_offset(values: Floats) -> float:
    """Return the offset to subtract before converting to float32; 0 if the conversion keeps all relevant digits."""
    first = values[:8].tolist()
    if max(first) - min(first) > 2e-4 * len(values) ** 0.5 * abs(first[0]):  # they alone make the deviation large
        return 0.0
    least, most = float(np.fmin.reduce(values)), float(np.fmax.reduce(values))
    if not least < most or least <= 0 <= most:
        return 0.0
    with np.errstate(over="ignore", invalid="ignore"):
        worst = np.nanmax(np.abs(values - values.astype(np.float32)))
        return least if worst and np.isfinite(worst) and worst > 1e-3 * np.nanstd(values) else 0.0


def fit_columns(columns: Sequence[Column], rows: Rows) -> tuple[Column, ...]:
    """Fit columns to the training samples: the categories that occur, the medians, and the missing-value flags.

    Args:
        columns: the inferred columns.
        rows: (N, C), the training samples as :func:`column_values` returns them.
    """
    some = rows[:: -(-len(rows) // SAMPLED_ROWS)].T.copy()
    some.sort()
    middle = some[:, [(some.shape[1] - 1) // 2, some.shape[1] // 2]].mean(1, dtype=np.float64).tolist()
    found = []
    for column, each, flag, median in zip(columns, rows.T, _has_missing(rows), middle, strict=True):
        present = (whole := each.copy())[~np.isnan(whole)] if flag else each
        if column.kind == "category":
            seen = np.flatnonzero(np.bincount(present.astype(np.intp)))
            found.append(replace(column, values=tuple(column.values[i] for i in seen), flag=flag))
        elif flag:
            found.append(replace(column, fill=float(np.median(present)) if len(present) else 0.0, flag=True))
        else:
            found.append(replace(column, fill=median))
    return tuple(found)


def encode_rows(rows: Rows, columns: Sequence[Column], fitted: Sequence[Column]) -> tuple[Rows, dict[str, int]]:
    """Encode rows as model inputs. Also return, for each column, the number of rows with an unknown category.

    Args:
        rows: (N, C), the cells as :func:`column_values` returns them.
        columns: the columns that were passed to it.
        fitted: the same columns after :func:`fit_columns`.
    """
    gaps = _has_missing(rows)
    if not any(gaps) and not any(column.flag or column.kind == "category" for column in fitted):
        return rows, {}
    widths = [len(column.input_names()) for column in fitted]
    found = np.empty((len(rows), sum(widths)), np.float32)
    codes = {}
    for before, column in zip(columns, fitted, strict=True):
        position = {value: i for i, value in enumerate(before.values)}
        codes[column.name] = np.array([position[value] for value in column.values], np.float32)[:, None]
    unknown = Counter[str]()
    for top in range(0, len(rows), _BLOCK):
        pieces = []
        for column, each, gap in zip(fitted, rows[top : top + _BLOCK].T, gaps, strict=True):
            if column.kind == "category":
                pieces.append(each == codes[column.name])
                unknown[column.name] += int(np.count_nonzero(~np.isnan(each)) - np.count_nonzero(pieces[-1]))
            else:
                pieces.append(np.where(np.isnan(each), np.float32(column.fill), each) if gap else each)
            if column.flag:
                pieces.append(np.isnan(each))
        found[top : top + _BLOCK] = np.vstack(pieces).T
    return found, dict(+unknown)


def _has_missing(rows: Rows) -> list[bool]:
    """Return for each column whether a cell is missing."""
    if not np.isnan(rows.max(initial=0.0)):  # far quicker than by columns
        return [False] * rows.shape[1]
    return list(map(bool, np.isnan(rows).max(axis=0)))
