"""Tables in JSON: JSON Lines, an array of records, and the layouts that ``DataFrame.to_json`` writes."""

import json
import re
from collections.abc import Iterable, Iterator, Mapping
from pathlib import Path
from typing import Any, Final

import pandas as pd

from structlearn.hpc.data.tables import csv_dialect
from structlearn.hpc.data.tables.cell_grid import Grid
from structlearn.hpc.runtime.errors import RunError

ENDINGS: Final = (".json", ".jsonl", ".ndjson")
_START: Final = re.compile(r'\s*(?:(?:\[\s*)?\{\s*(?:"(?:[^"\\]|\\.)*"\s*:|\})|\[\s*\[)')
_BLANKS: Final = re.compile(r"\s*")


def is_json(path: Path, encoding: str | None) -> bool:
    """Return whether a file holds JSON, by its ending or by its content."""
    if Path(path.name.lower().removesuffix(".gz")).suffix in ENDINGS:
        return True
    start = csv_dialect.first_characters(path, encoding)
    if _START.match(start):
        return True
    try:
        first = json.loads(start.lstrip().partition("\n")[0])
    except ValueError, RecursionError:
        return False
    return isinstance(first, list) and len(first) > 1


def read_json(path: Path, encoding: str | None) -> Grid:
    """Read a JSON table. The keys of nested objects become columns such as ``address.city``.

    Raises:
        RunError: the file is not valid JSON, or holds no table.
    """
    lines, values = [], []
    for line, value in _iter_documents(path, encoding):
        lines.append(line)
        values.append(value)
    unit, names = "line", None
    if len(values) == 1 and (table := _whole_table(values[0])) is not None:
        names, values = table
        unit, lines = "record", list(range(1, len(values) + 1))
    if not values:
        raise RunError(f"{path}: empty; give it one JSON object a line")
    kind = list if isinstance(values[0], list) else dict
    for line, value in zip(lines, values, strict=True):
        if not isinstance(value, kind):
            raise RunError(
                f"{path}: {unit} {line} is {json.dumps(value):.40}, but every row must be a JSON object such as "
                f'{{"age": 30}}, or every row an array; fix or remove it'
            )
        if kind is list and len(value) != len(names or values[0]):
            raise RunError(f"{path}: {unit} {line} has {len(value)} values, but {len(names or values[0])} are expected")
    if kind is dict:
        records = [dict(_flatten_record(value)) for value in values]
        names = _column_order(records)
        values = [[record.get(name) for name in names] for record in records]
    return Grid(values, lines, unit, names)


def _iter_documents(path: Path, encoding: str | None) -> Iterator[tuple[int, Any]]:
    """Yield the top-level JSON values with their first lines. Unlike pandas' parser, errors name the line."""
    text, decoder = csv_dialect.whole_text(path, encoding), json.JSONDecoder()
    line, start, end = 1, 0, 0
    while (blanks := _BLANKS.match(text, end)) and blanks.end() < len(text):
        line, start = line + text.count("\n", start, blanks.end()), blanks.end()
        try:
            value, end = decoder.raw_decode(text, start)
        except json.JSONDecodeError as error:
            begun = f", in the value that starts in line {line}" if error.lineno > line > 1 else ""
            raise RunError(
                f"{path}: line {error.lineno} is not valid JSON ({error.msg} at column {error.colno}{begun}); fix it"
            ) from None
        except (RecursionError, ValueError) as error:
            raise RunError(f"{path}: the JSON in line {line} cannot be read ({error}); fix it") from None
        yield line, value


def _whole_table(value: Any) -> tuple[list[str] | None, list[Any]] | None:
    """Return the column names, if they are separate, and the rows of a table that is one value; None for one row."""
    if isinstance(value, list):
        return (None, value) if all(isinstance(row, dict | list) for row in value[:1]) else None
    return _object_table(value) if isinstance(value, dict) and value else None


def _object_table(value: dict[str, Any]) -> tuple[list[str] | None, list[Any]] | None:
    """Return the same for an object: one that wraps the rows, or has a key for each column or for each row."""
    if isinstance(value.get("columns"), list) and isinstance(value.get("data"), list):
        return [str(name) for name in value["columns"]], value["data"]
    parts = list(value.values())
    records = [part for part in parts if isinstance(part, list) and part and isinstance(part[0], dict)]
    if len(records) == 1:
        return None, records[0]
    if all(isinstance(part, list) and len(part) == len(parts[0]) for part in parts):
        return list(value), [list(row) for row in zip(*parts, strict=True)]
    if not all(isinstance(part, dict) for part in parts):
        return None
    if all(map(str.isdecimal, value)) and not all(map(str.isdecimal, parts[0])):  # the outer keys number the rows
        return None, parts
    return None, pd.DataFrame(value, dtype=object).to_dict("records")


def _flatten_record(record: Mapping[str, Any], prefix: str = "") -> Iterator[tuple[str, Any]]:
    """Yield the cells of a record in its order, which ``pandas.json_normalize`` does not keep."""
    for key, value in record.items():
        if isinstance(value, dict):
            yield from _flatten_record(value, f"{prefix}{key}.")
        else:
            yield f"{prefix}{key}", value


def _column_order(records: Iterable[Mapping[str, Any]]) -> list[str]:
    """Return all keys in the records' order, so that a key which some records omit does not become the last column."""
    order: list[str] = []
    for keys in sorted(dict.fromkeys(map(tuple, records)), key=len, reverse=True):
        seen = set(order)
        position = max(0, len(order) - 1)
        for key in reversed(keys) if not seen.issuperset(keys) else ():
            if key in seen:
                position = order.index(key)
            else:
                order.insert(position, key)
    return order
