"""Detection of the decimal mark (point or comma) in numbers, including the ambiguous cases."""

import re
from collections.abc import Iterable
from typing import Final, Literal

DecimalMark = Literal[".", ","]
_NUMBER: Final = re.compile(
    r"[-+]?(\d+(\.\d*|,\d+)?|[.,]\d+|[1-9]\d{0,2}((,\d{3})+(\.\d*)?|(\.\d{3})+(,\d*)?))([eE][-+]?\d+)?"
)
_MARK: Final = re.compile(r"[.,]")
_GROUPED: Final = re.compile(r"[-+]?[1-9]\d{0,2}([.,]\d{3})+")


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
