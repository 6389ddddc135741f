"""The classes of a table: the distinct values of its target column, unless they look like measurements."""

import re
from collections.abc import Sequence
from typing import Final

import numpy as np
import numpy.typing as npt

from structlearn.hpc.data.integer_targets import MAX_UNCHECKED_CLASSES, are_mostly_distinct, look_like_quantities
from structlearn.hpc.data.tables import cells
from structlearn.hpc.data.tables.cells import TextColumn
from structlearn.hpc.data.tables.column_encoding import canonical_label, match_labels
from structlearn.hpc.data.tables.table_file import Table
from structlearn.hpc.runtime.errors import RunError

_CLASS: Final = re.compile(r"class|label|categor", re.IGNORECASE)
_QUANTITY: Final = re.compile(r"score|price|points|percent|(?<![a-z])(age|count)(?![a-z])", re.IGNORECASE)


def distinct_classes(table: Table) -> tuple[str, ...]:
    """Return the target's distinct values as sorted strings: numerically if all are numbers, else alphabetically."""
    assert isinstance(table.targets, TextColumn)
    names = sorted({canonical_label(text) for text in table.targets.uniques})
    return tuple(sorted(names, key=float) if all(map(_is_float, names)) else names)


def check_classes(table: Table, names: Sequence[str], *, sure: bool) -> None:
    """Raise RunError if there is only one class or, unless `sure` is set, if the values do not look like classes."""
    target, rows = f"{table.path}: the target {table.target_names[0]!r}", len(table.inputs)
    if len(names) < 2:
        raise RunError(f"{target} is {names[0]!r} in every row; name a column with two classes or more")
    if sure:
        return
    spellings: dict[str, str] = {}
    for name in names:
        if (other := spellings.setdefault(cells.fold_spelling(name), name)) != name:
            raise RunError(
                f"{target} has the classes {cells.quote_short(other)} and {cells.quote_short(name)}, which differ only "
                f"in spelling; spell each class one way or, if they are two, name it in data.columns.categorical"
            )
    many = f"{target} has {len(names)} distinct values in {rows} rows, such as {names[0][:40]}"
    amounts = [name for name in names if cells.is_amount(name)]
    if len(amounts) >= 0.9 * len(names) and _looks_like_measurements(table, amounts):
        raise RunError(
            f"{many}: these look like measurements, not classes; set data.task: regression, or name it in "
            f"data.columns.categorical"
        )
    if len(names) > max(MAX_UNCHECKED_CLASSES, rows / 2):
        raise RunError(
            f"{many}: too many for classes; name another column as data.target, or this one in data.columns.categorical"
        )


def spell_as_trained(names: Sequence[str], known: Sequence[str]) -> tuple[str, ...]:
    """Spell classes as the trained model does, if it knows them. Numbers match by value: 0.50 is its 0.5."""
    by_value = {float(name): name for name in known if _is_float(name)}
    numbers = {name: by_value.get(float(name), name) for name in names if _is_float(name)}
    matches = zip(names, match_labels(names, known), strict=True)
    return tuple(known[index] if index >= 0 else numbers.get(name, name) for name, index in matches)


def class_indices(table: Table, names: Sequence[str], training: Table) -> npt.NDArray[np.int64]:
    """Return the class index of each row. Raises RunError for a class that is not in `names`."""
    assert isinstance(table.targets, TextColumn)
    codes, texts = table.targets
    numbers = match_labels(texts, names)
    if -1 in numbers:
        raise RunError(
            f"{table.path}: class {texts[numbers.index(-1)]!r} does not occur in {training.path}; "
            f"remove its rows, or add some of them to the training file"
        )
    return np.array(numbers, np.int64)[codes]


def _is_float(name: str) -> bool:
    return re.fullmatch(r"[-+]?(\d+\.?\d*|\.\d+)([eE][-+]?\d+)?", name) is not None


def _looks_like_measurements(table: Table, amounts: list[str]) -> bool:
    """Return whether the distinct numbers of a target look like measurements."""
    assert isinstance(table.targets, TextColumn)
    values = cells.parse_numbers(TextColumn(np.arange(len(amounts)), amounts), table.layout.decimal or ".")
    name, rows = table.target_names[0], len(table.inputs)
    if (values != np.floor(values)).any():
        return len(values) > min(MAX_UNCHECKED_CLASSES, rows / 2)
    if len(values) >= 10 and are_mostly_distinct(len(values), rows):
        return True
    if len(values) <= MAX_UNCHECKED_CLASSES or _CLASS.search(name) or any(re.match(r"0\d", each) for each in amounts):
        return False
    return look_like_quantities(values, np.bincount(table.targets.codes)) or bool(_QUANTITY.search(name))
