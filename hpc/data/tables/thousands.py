"""Whether 1.234 and 1,234 have thousands separators, where their own column does not show it.

The other columns of the file decide. In a file for a trained model, the size of the training values does next.
"""

import math
import re
import statistics
from collections.abc import Collection, Mapping
from typing import Final, NamedTuple

from structlearn.hpc.data.tables.cells import (
    DecimalMark,
    ambiguous_number_advice,
    fold_spelling,
    infer_decimal_marks,
    is_amount,
    is_missing,
    strip_units,
)
from structlearn.hpc.data.tables.column_encoding import Column
from structlearn.hpc.data.tables.column_roles import TableSchema

AMBIGUOUS: Final = "the ambiguous"
"""The start of a note on numbers that may be misread."""


class MarkChoice(NamedTuple):
    """The decimal mark of a file's ambiguous numbers."""

    mark: DecimalMark | None
    """None: nothing shows it."""
    doubts: Mapping[str, str]
    """The columns that nothing decides, each with one of its ambiguous numbers."""


def bare_numbers(texts: Collection[str]) -> list[str] | None:
    """Return the numbers among a column's cells without their units; None if it has words."""
    present = [text for text in texts if not is_missing(text)]
    if not all(map(is_amount, present)):
        return None
    return [number for number in map(strip_units, present) if number]


def choose_decimal_mark(columns: Mapping[str, list[str]], known: TableSchema | None) -> MarkChoice:
    """Choose the decimal mark from the result of :func:`bare_numbers` for each column, and the schema in training."""
    shown, ambiguous = set[DecimalMark](), dict[str, str]()
    for name, numbers in columns.items():
        sure, doubtful = infer_decimal_marks(numbers)
        shown |= sure
        if doubtful is not None and len(sure) != 1:
            ambiguous[name] = doubtful
    if not shown:
        shown = {_other_mark(number) for name, number in ambiguous.items() if _has_grouped_integers(columns[name])}
    if len(shown) == 1:
        return MarkChoice(shown.pop(), {})
    trained = {fold_spelling(column.name): column for column in known.columns} if known else {}
    votes = {
        _mark_as_trained(columns[name], trained[fold_spelling(name)])
        for name in ambiguous
        if fold_spelling(name) in trained
    } - {None}
    return MarkChoice(votes.pop(), {}) if len(votes) == 1 else MarkChoice(None, ambiguous)


def doubt_note(name: str, number: str, mark: DecimalMark) -> str:
    """Return the note on a column whose ambiguous numbers are read with a mark that nothing confirms."""
    reading = "a fraction, not as thousands" if mark in number else "thousands"
    return f"{AMBIGUOUS} {number} in {name!r} is read as {reading}: it {ambiguous_number_advice(number)}"


def _has_grouped_integers(numbers: list[str]) -> bool:
    """Return whether a column has numbers such as 1.340 and 471.

    Fractions are written with a fixed number of digits or without trailing zeros, not both. One or two whole numbers
    may be codes such as 999.
    """
    hundreds = {number for number in numbers if re.fullmatch(r"-?[1-9]\d\d", number)}
    return len(hundreds) > 2 and any(re.search(r"[.,]\d\d0$", number) for number in numbers)


def _other_mark(number: str) -> DecimalMark:
    """Return the decimal mark that goes with the thousands separator of a number."""
    return "," if "." in number else "."


def _mark_as_trained(numbers: list[str], column: Column) -> DecimalMark | None:
    """Return the mark that gives a column the size of its training values, or else the one that these had."""
    if column.kind != "number":
        return None
    doubtful = [number for number in numbers if infer_decimal_marks([number])[1]]
    typical = abs(column.fill + column.minus)
    if typical and len({"." in number for number in doubtful}) == 1:
        written: DecimalMark = "." if "." in doubtful[0] else ","
        fraction = statistics.median(abs(float(number.replace(",", "."))) for number in doubtful)
        decades = math.log10(typical / fraction)  # near 0 for fractions, near 3 for thousands
        if abs(decades) < 1:
            return written
        # Among values with fractions it may just be a small one. The median of whole numbers may end in .5.
        if abs(decades - 3) < 1 and (2 * typical).is_integer():
            return _other_mark(doubtful[0])
    return "," if column.form == "," else None
