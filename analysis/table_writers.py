"""Write frames as CSV that is safe to open in a spreadsheet: text stays text, and numbers stay numbers."""

from __future__ import annotations

import re
from typing import Any, Final

import pandas as pd

_FORMULA_START: Final = re.compile(r"(?![-+](?:\d+\.?\d*|\.\d+)(?:[eE][-+]?\d+)?\Z)(?:\s*[=+\-@]|[\t\r])", re.ASCII)
"""Start of a text that is no number, and that spreadsheets take for a formula. As in `hpc/trained/prediction_files.py`."""


def csv_text(frame: pd.DataFrame, float_format: str | None = "%.10g") -> str:
    """Return a frame as CSV. Text that a spreadsheet would read as a formula gets a leading apostrophe."""
    safe = frame.rename(columns=_escape_formula)
    for index, (_, column) in enumerate(frame.items()):
        if not pd.api.types.is_numeric_dtype(column):
            safe.isetitem(index, pd.array([_escape_formula(each) for each in column.tolist()], dtype=object))
    return safe.to_csv(index=False, float_format=float_format, lineterminator="\n")


def _escape_formula(value: Any) -> Any:
    if not isinstance(value, str):
        return value
    text = value.replace("\r\n", "\n").replace("\r", "\n")  # csv may leave \r without quotes, where it begins a row
    return f"'{text}" if _FORMULA_START.match(value) else text
