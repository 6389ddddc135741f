"""Parsing of table cells: numbers, amounts, booleans, times of day and missing values."""

import re
import unicodedata
from collections.abc import Callable, Iterable, Sequence
from typing import Any, Final, Literal, NamedTuple

import numpy as np
import numpy.typing as npt
import pandas as pd

Floats = npt.NDArray[np.float64]

_MISSING: Final = frozenset(
    form(text)
    for text in ("", "NA", "N/A", "#N/A", "<NA>", "NaN", "-NaN", "null", "?", r"\N")
    for form in (str, str.lower, str.upper)
)
_MISSING_AMONG_NUMBERS: Final = _MISSING | {
    "none", "nat", "n.a.", "-", "--", "\u2013", "\u2014", ".", "..", "#div/0!", "#value!", "#ref!", "#null!", "#num!",
    "#name?",
}  # fmt: skip
"""Cells that count as missing among numbers and dates. In a column of words, None and - are ordinary values."""
_BOOLEAN_PAIRS: Final = (
    {"false": 0.0, "true": 1.0},
    {"no": 0.0, "yes": 1.0},
    {"f": 0.0, "t": 1.0},
    {"n": 0.0, "y": 1.0},
)
_BOOLEAN_VALUES: Final = {word: value for words in _BOOLEAN_PAIRS for word, value in words.items()}

_AMOUNT: Final = re.compile(r"([-+]?)(?:[$€£¥] ?)?([-+]?[\d.,][\d.,'’ ]{0,400}?(?:[eE][-+]?\d+)?) ?[%$€£¥]?")
_TYPOGRAPHIC_TO_ASCII: Final = str.maketrans("\u2212\u00a0\u202f\u2009\uff0e\uff0d", "-   .-")
_NEGATIVE: Final = re.compile(r"\((.+)\)|(.+)-")  # as accountants write it
_BETWEEN_THOUSANDS: Final = re.compile(r"(?<=\d)['’ ](?=\d{3}(\D|$))")
_TIME: Final = re.compile(
    r"(\d{1,3})(?::|\.(?=\d\d\.\d\d$))([0-5]\d)(?:(?::|(?<=\.\d\d)\.)([0-5]\d(?:[.,]\d+)?))?(?: ?([AaPp])[Mm])?"
)
DecimalMark = Literal[".", ","]
_NUMBER: Final = re.compile(
    r"[-+]?(\d+(\.\d*|,\d+)?|[.,]\d+|[1-9]\d{0,2}((,\d{3})+(\.\d*)?|(\.\d{3})+(,\d*)?))([eE][-+]?\d+)?"
)
_MARK: Final = re.compile(r"[.,]")
_GROUPED: Final = re.compile(r"[-+]?[1-9]\d{0,2}([.,]\d{3})+")


class CellError(Exception):
    """A cell is invalid for its column, or ambiguous."""

    def __init__(self, text: str, advice: str) -> None:
        super().__init__(text, advice)
        self.text, self.advice = text, advice


class TextColumn(NamedTuple):
    """A factorized column of strings, as ``pandas.factorize`` returns it."""

    codes: npt.NDArray[np.intp]
    """(N,), the index of each row's string in `uniques`; -1: the cell is missing."""
    uniques: list[str]
    """The distinct strings, stripped of surrounding whitespace."""

    def map_to_floats(self, value: Callable[[str], float]) -> Floats:
        """Map each row's string to a number; missing cells become NaN."""
        return np.array([*map(value, self.uniques), np.nan], np.float64)[self.codes]


ColumnCells = Floats | TextColumn


def missing_cells(configured: Sequence[str] | None) -> frozenset[str]:
    """Return the strings that mean "missing" in any column: the defaults, or those configured in ``data.missing``."""
    return _MISSING if configured is None else frozenset(["", *configured])


def cells_from_series(series: "pd.Series[Any]", missing: Sequence[str] | None) -> ColumnCells:
    """Convert a pandas column to numbers (dates as days since 1970) or to factorized strings."""
    kind = series.dtype.kind
    if kind == "M":
        return days_since_1970(pd.to_datetime(series, utc=True))
    if kind in "iuf":
        exact = series.dtype in (np.int64, np.float64)  # these are not copied
        values: Floats = np.asarray(series.values) if exact else series.to_numpy(np.float64, na_value=np.nan)
        missing_numbers = [float(text) for text in missing or () if re.fullmatch(r"-?\d+(\.\d+)?", text)]
        return np.where(np.isin(values, missing_numbers), np.nan, values) if missing_numbers else values
    try:
        codes, found = pd.factorize(np.asarray(series.array))
    except TypeError:  # parquet has lists, too
        codes, found = pd.factorize(series.map(str).to_numpy())
    empty, kept = missing_cells(missing), dict[str, int]()
    again = [-1 if (text := str(each).strip()) in empty else kept.setdefault(text, len(kept)) for each in found]
    return TextColumn(codes if len(kept) == len(found) else np.array([*again, -1])[codes], list(kept))


def days_since_1970(times: "pd.Series[Any]") -> Floats:
    """Convert pandas timestamps to days since 1970."""
    return np.asarray((times.to_numpy("datetime64[us]") - np.datetime64(0, "us")) / np.timedelta64(1, "D"), np.float64)


def as_text_column(cells: ColumnCells) -> TextColumn:
    """Return cells as factorized strings, formatting numbers if necessary."""
    if isinstance(cells, TextColumn):
        return cells
    codes, found = pd.factorize(cells)
    return TextColumn(codes, [repr(each).removesuffix(".0") for each in found.tolist()])


def is_missing(text: str) -> bool:
    """Return whether a string means "missing" in a column of numbers or dates."""
    return text.lower() in _MISSING_AMONG_NUMBERS


def fold_spelling(text: str) -> str:
    """Normalize a word for comparison: ignore letter case, Unicode form and a trailing period."""
    return unicodedata.normalize("NFKC", text).strip().casefold().removesuffix(".")


def quote_short(text: str) -> str:
    """Quote a string for a message, truncating it if it is long."""
    return repr(text if len(text) <= 40 else f"{text[:40]}...")


# --- numbers ---------------------------------------------------------------------------------------------------------


def is_boolean(texts: Sequence[str]) -> bool:
    """Return whether the strings are boolean values."""
    return any({text.lower() for text in texts} <= words.keys() for words in _BOOLEAN_PAIRS)


def is_amount(text: str) -> bool:
    """Return whether a string is a time of day or a number, optionally with a currency, % or thousands separators."""
    return bool(strip_units(text) or _TIME.fullmatch(text))


def not_a_number_error(text: str) -> CellError:
    """Return the error for a non-numeric cell in a numeric column."""
    return CellError(
        text,
        "where a finite number is needed; fix it, list it in data.missing if it means a missing cell, or name the "
        "column in data.columns.categorical or data.columns.ignore",
    )


def column_decimal_mark(texts: Sequence[str], decimal: DecimalMark | None) -> DecimalMark:
    """Return the decimal mark of a numeric column, falling back on `decimal`, that of its file.

    Raises:
        CellError: the mark is ambiguous.
    """
    bare = [strip_units(text) for text in texts]
    sure, doubtful = infer_decimal_marks(bare)
    if len(sure) == 1:
        return sure.pop()
    if decimal is None and doubtful is not None:
        raise CellError(texts[bare.index(doubtful)], ambiguous_number_advice(doubtful))
    return decimal or "."


def parse_numbers(cells: TextColumn, decimal: DecimalMark) -> Floats:
    """Parse strings as numbers: booleans as 0 and 1, times of day as hours, missing cells as NaN."""
    return cells.map_to_floats(lambda text: parse_number(text, decimal))


def parse_number(text: str, decimal: DecimalMark) -> float:
    """Parse one cell as :func:`parse_numbers` does. Raises CellError if it is no number."""
    other = "." if decimal == "," else ","
    if is_missing(text):
        return np.nan
    if text.lower() in _BOOLEAN_VALUES:
        return _BOOLEAN_VALUES[text.lower()]
    if time := _TIME.fullmatch(text):
        hour = int(time[1]) % 12 + 12 * (time[4] in "Pp") if time[4] else int(time[1])
        return hour + int(time[2]) / 60 + float((time[3] or "0").replace(",", ".")) / 3600
    if not (bare := strip_units(text)):
        raise not_a_number_error(text)
    if other in bare and infer_decimal_marks([bare])[0] == {other}:  # such as 5.1 among 5,25 and 1.234,5
        return float(bare.replace(decimal, "").replace(other, "."))
    return float(bare.replace(other, "").replace(decimal, "."))


def strip_units(text: str) -> str:
    """Strip the unit and whitespace from a number; return "" if the string is not a number."""
    if is_number(text):
        return text
    text = text.translate(_TYPOGRAPHIC_TO_ASCII)
    if negative := _NEGATIVE.fullmatch(text):
        text = f"-{negative[1] or negative[2]}"
    found = _AMOUNT.fullmatch(text)
    bare = _BETWEEN_THOUSANDS.sub("", found[1] + found[2]).strip() if found else ""
    return bare if is_number(bare) else ""


# --- the decimal mark (point or comma), including the ambiguous cases -------------------------------------------------


def is_number(text: str) -> bool:
    """Return whether a string is a number with either decimal mark, optionally with thousands separators."""
    return _NUMBER.fullmatch(text) is not None


def infer_decimal_marks(numbers: Iterable[str]) -> tuple[set[DecimalMark], str | None]:
    """Return the decimal marks that the numbers show unambiguously, and one ambiguous number, such as 1.234."""
    sure: set[DecimalMark] = set()
    doubtful = None
    for number in numbers:
        found = _MARK.findall(number)
        if not found:
            continue
        last: DecimalMark = "," if found[-1] == "," else "."
        other: DecimalMark = "." if last == "," else ","
        if len(set(found)) > 1 or not _GROUPED.fullmatch(number):
            sure.add(last)
        elif len(found) > 1:
            sure.add(other)
        else:
            doubtful = doubtful or number
    return sure, doubtful


def ambiguous_number_advice(number: str) -> str:
    """Return the advice for a number that can be read in two ways."""
    whole, broken = re.sub(r"[.,]", "", number), number.replace(",", ".")
    first, second = (",", ".") if "." in number else (".", ",")
    return f"may be {whole} or {broken}; set data.decimal: {first!r} for {whole}, {second!r} for {broken}"
