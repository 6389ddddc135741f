"""Parsing of dates in table cells into days since 1970."""

import re
from collections.abc import Sequence
from typing import Final

import numpy as np
import pandas as pd

from structlearn.hpc.data.tables.cells import CellError, Floats, TextColumn, days_since_1970, is_missing

_TIME: Final = r"(?:(?:T|,? +)(?P<hour>\d{1,2})(?P<rest>:\d{2}.*?) ?(?P<half>[AP]M)?)?"
_YEAR: Final = r"(?P<year>\d{4}|\d{2})"
_NAME: Final = r"(?P<month>jan|feb|mar|apr|may|jun|jul|aug|sep|oct|nov|dec)[a-z]{0,6}\.?"
_MONTHS: Final = {name: i for i, name in enumerate(re.findall(r"(?<=[>|])[a-z]{3}", _NAME), 1)}
_FORMS: Final = tuple(
    re.compile(form + _TIME, re.IGNORECASE)
    for form in (
        r"(?P<year>[12]\d{3})([-/.])(?P<month>\d{1,2})\2(?P<day>\d{1,2})",
        rf"(?P<first>\d{{1,2}})([-/.])(?P<second>\d{{1,2}})\2{_YEAR}",
        r"(?P<year>[12]\d{3})[-/](?P<month>0[1-9]|1[0-2])",
        rf"(?:(?P<day>\d{{1,2}})\.?[- ]?)?{_NAME}[- ]?{_YEAR}",
        rf"{_NAME} (?P<day>\d{{1,2}}),? {_YEAR}",
    )
)
_ISO: Final = re.compile(r"\d{4}-\d\d-\d\d([T ]\d\d:[-+:.\dZ]+)?")


def is_date(text: str) -> bool:
    """Return whether a string looks like a date."""
    parts = _date_fields(text)
    if "first" in parts:
        low, high = sorted((int(parts["first"]), int(parts["second"])))
        return 1 <= low <= 12 and high <= 31
    return bool(parts)


def day_month_order(texts: Sequence[str], day_first: bool | None) -> str:
    """Return what comes first in dates such as 1/2/2024: "day" or "month"; "" if no date has this form.

    Raises:
        CellError: the order is ambiguous.
    """
    doubtful = None
    for text in texts:
        if text[4:5] == "-" and text[:4].isdecimal():
            continue
        if (parts := _date_fields(text)) and "first" in parts:
            first, second = int(parts["first"]), int(parts["second"])
            if max(first, second) > 12:
                return "day" if first > 12 else "month"
            doubtful = doubtful or (text if first != second else None)
    if day_first is not None:
        return "day" if day_first else "month"
    if doubtful is not None:
        raise CellError(doubtful, "may have the day first, or the month; set data.day_first: true, or false")
    return ""


def parse_dates(cells: TextColumn, first: str) -> Floats:
    """Parse dates as days since 1970, with NaN for missing cells.

    Args:
        cells: the dates.
        first: the result of :func:`day_month_order` for the training samples. Unambiguous dates override it.

    Raises:
        CellError: a cell is not a date, or is ambiguous.
    """
    first = day_month_order(cells.uniques, {"day": True, "month": False}.get(first))
    plain = pd.Series([text if _ISO.fullmatch(text) else _to_iso(text, first) for text in cells.uniques], dtype=object)
    found = days_since_1970(pd.to_datetime(plain, format="ISO8601", errors="coerce", utc=True))
    for i in np.flatnonzero(np.isnan(found)):
        if not is_missing(cells.uniques[i]):
            raise CellError(
                cells.uniques[i],
                "where a date like those of the other rows is needed; fix it, list it in data.missing if it means a "
                "missing cell, or name the column in data.columns.categorical or data.columns.ignore",
            )
    return np.asarray(np.append(found, np.nan)[cells.codes])


def _date_fields(text: str) -> dict[str, str]:
    return next((found.groupdict("") for form in _FORMS if (found := form.fullmatch(text))), {})


def _to_iso(text: str, first: str) -> str | None:
    """Convert a date to ISO 8601; None if the string is not a date."""
    if not (parts := _date_fields(text)):
        return None
    if "first" in parts:
        parts["day"], parts["month"] = (parts["first"], parts["second"])[:: 1 if first == "day" else -1]
    year, month = parts["year"], _MONTHS.get(parts["month"].lower(), parts["month"])
    century = "" if len(year) == 4 else "20" if int(year) < 69 else "19"  # as strptime has it
    hour = int(parts["hour"] or 0)
    if parts["half"]:
        hour = hour % 12 + 12 * (parts["half"].lower() == "pm")
    return f"{century}{year}-{month:0>2}-{parts.get('day') or 1:0>2} {hour:02}{parts['rest'] or ':00'}"
