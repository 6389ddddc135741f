"""Parsing of table cells: numbers, amounts, booleans, times of day and missing values."""

import re
import unicodedata
from collections.abc import Callable, Sequence
from typing import Any, Final, NamedTuple

import numpy as np
import numpy.typing as npt
import pandas as pd

from structlearn.hpc.data.marks import Mark, in_doubt, is_number, marks

Floats = npt.NDArray[np.float64]

_MISSING: Final = frozenset(
    form(text)
    for text in ("", "NA", "N/A", "#N/A", "<NA>", "NaN", "-NaN", "null", "?", r"\N")
    for form in (str, str.lower, str.upper)
)
_NOTHING: Final = _MISSING | {
    "none", "nat", "n.a.", "-", "--", "\u2013", "\u2014", ".", "..", "#div/0!", "#value!", "#ref!", "#null!", "#num!",
    "#name?",
}  # fmt: skip
"""Cells that count as missing among numbers and dates. In a column of words, None and - are ordinary values."""
_TRUTH: Final = ({"false": 0.0, "true": 1.0}, {"no": 0.0, "yes": 1.0}, {"f": 0.0, "t": 1.0}, {"n": 0.0, "y": 1.0})
_WORDS: Final = {word: value for words in _TRUTH for word, value in words.items()}

_AMOUNT: Final = re.compile(r"([-+]?)(?:[$€£¥] ?)?([-+]?[\d.,][\d.,'’ ]{0,400}?(?:[eE][-+]?\d+)?) ?[%$€£¥]?")
_TYPED: Final = str.maketrans("\u2212\u00a0\u202f\u2009\uff0e", "-   .")
_NEGATIVE: Final = re.compile(r"\((.+)\)|(.+)-")  # as accountants write it
_BETWEEN_THOUSANDS: Final = re.compile(r"(?<=\d)['’ ](?=\d{3}(\D|$))")
_TIME: Final = re.compile(
    r"(\d{1,3})(?::|\.(?=\d\d\.\d\d$))([0-5]\d)(?:(?::|(?<=\.\d\d)\.)([0-5]\d(?:[.,]\d+)?))?(?: ?([AaPp])[Mm])?"
)


class UnclearError(Exception):
    """A cell is invalid for its column, or ambiguous."""

    def __init__(self, text: str, advice: str) -> None:
        super().__init__(text, advice)
        self.text, self.advice = text, advice


class Texts(NamedTuple):
    """A factorized column of strings, as ``pandas.factorize`` returns it."""

    places: npt.NDArray[np.intp]
    """(N,), the index of each row's string in `uniques`; -1: the cell is missing."""
    found: list[str]
    """The distinct strings, stripped of surrounding whitespace."""

    def each(self, value: Callable[[str], float]) -> Floats:
        """Map each row's string to a number; missing cells become NaN."""
        return np.array([*map(value, self.found), np.nan], np.float64)[self.places]


Contents = Floats | Texts


def missing_cells(told: Sequence[str] | None) -> frozenset[str]:
    """Return the strings that mean "missing" in any column: the defaults, or those configured in ``data.missing``."""
    return _MISSING if told is None else frozenset(["", *told])


def contents(series: "pd.Series[Any]", missing: Sequence[str] | None) -> Contents:
    """Convert a pandas column to numbers (dates as days since 1970) or to factorized strings."""
    kind = series.dtype.kind
    if kind == "M":
        return since_1970(pd.to_datetime(series, utc=True))
    if kind in "iuf":
        exact = series.dtype in (np.int64, np.float64)  # these are not copied
        values: Floats = np.asarray(series.values) if exact else series.to_numpy(np.float64, na_value=np.nan)
        codes = [float(text) for text in missing or () if re.fullmatch(r"-?\d+(\.\d+)?", text)]
        return np.where(np.isin(values, codes), np.nan, values) if codes else values
    try:
        places, found = pd.factorize(np.asarray(series.array))
    except TypeError:  # parquet has lists, too
        places, found = pd.factorize(series.map(str).to_numpy())
    empty, kept = missing_cells(missing), dict[str, int]()
    again = [-1 if (text := str(each).strip()) in empty else kept.setdefault(text, len(kept)) for each in found]
    return Texts(places if len(kept) == len(found) else np.array([*again, -1])[places], list(kept))


def since_1970(times: "pd.Series[Any]") -> Floats:
    """Convert pandas timestamps to days since 1970."""
    return np.asarray((times.to_numpy("datetime64[us]") - np.datetime64(0, "us")) / np.timedelta64(1, "D"), np.float64)


def as_texts(cells: Contents) -> Texts:
    """Return cells as factorized strings, formatting numbers if necessary."""
    if isinstance(cells, Texts):
        return cells
    places, found = pd.factorize(cells)
    return Texts(places, [repr(each).removesuffix(".0") for each in found.tolist()])


def is_missing(text: str) -> bool:
    """Return whether a string means "missing" in a column of numbers or dates."""
    return text.lower() in _NOTHING


def folded(text: str) -> str:
    """Normalize a word for comparison: ignore letter case, Unicode form and a trailing period."""
    return unicodedata.normalize("NFKC", text).strip().casefold().removesuffix(".")


def short(text: str) -> str:
    """Quote a string for a message, truncating it if it is long."""
    return repr(text if len(text) <= 40 else f"{text[:40]}...")


# --- numbers ---------------------------------------------------------------------------------------------------------


def is_truth(texts: Sequence[str]) -> bool:
    """Return whether the strings are boolean values."""
    return any({text.lower() for text in texts} <= words.keys() for words in _TRUTH)


def is_amount(text: str) -> bool:
    """Return whether a string is a time of day or a number, optionally with a currency, % or thousands separators."""
    return bool(_bare(text) or _TIME.fullmatch(text))


def no_number(text: str) -> UnclearError:
    """Return the error for a non-numeric cell in a numeric column."""
    return UnclearError(
        text,
        "where a finite number is needed; mend it, list it in data.missing if it means a missing cell, or name the "
        "column in data.columns.categorical or data.columns.ignore",
    )


def mark(texts: Sequence[str], decimal: Mark | None) -> Mark:
    """Return the decimal mark of a numeric column, falling back on `decimal`, that of its file.

    Raises:
        CellError: the mark is ambiguous.
    """
    bare = [_bare(text) for text in texts]
    sure, doubtful = marks(bare)
    if len(sure) == 1:
        return sure.pop()
    if decimal is None and doubtful is not None:
        raise UnclearError(texts[bare.index(doubtful)], in_doubt(doubtful))
    return decimal or "."


def numbers(cells: Texts, decimal: Mark) -> Floats:
    """Parse strings as numbers: booleans as 0 and 1, times of day as hours, missing cells as NaN."""
    other = "." if decimal == "," else ","

    def number(text: str) -> float:
        if is_missing(text):
            return np.nan
        if text.lower() in _WORDS:
            return _WORDS[text.lower()]
        if time := _TIME.fullmatch(text):
            hour = int(time[1]) % 12 + 12 * (time[4] in "Pp") if time[4] else int(time[1])
            return hour + int(time[2]) / 60 + float((time[3] or "0").replace(",", ".")) / 3600
        if not (bare := _bare(text)):
            raise no_number(text)
        if other in bare and marks([bare])[0] == {other}:  # such as 5.1 among 5,25 and 1.234,5
            return float(bare.replace(decimal, "").replace(other, "."))
        return float(bare.replace(other, "").replace(decimal, "."))

    return cells.each(number)


def _bare(text: str) -> str:
    """Strip the unit and whitespace from a number; return "" if the string is not a number."""
    if is_number(text):
        return text
    text = text.translate(_TYPED)
    if negative := _NEGATIVE.fullmatch(text):
        text = f"-{negative[1] or negative[2]}"
    found = _AMOUNT.fullmatch(text)
    bare = _BETWEEN_THOUSANDS.sub("", found[1] + found[2]).strip() if found else ""
    return bare if is_number(bare) else ""
