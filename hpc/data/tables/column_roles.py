"""The schema of a table, and which of its columns are inputs and targets, by configuration or as in training."""

from collections import Counter
from collections.abc import Mapping, Sequence
from typing import Any, Final, NamedTuple

from structlearn.hpc.data.tables.cells import DecimalMark, fold_spelling
from structlearn.hpc.data.tables.column_encoding import Column
from structlearn.hpc.runtime.errors import ConfigError, RunError

UNNAMED: Final = "Unnamed: "
"""The prefix that pandas gives to an index column or a column without a name, followed by its position."""


class TableSchema(NamedTuple):
    """The columns of the table that a model is trained on. The fields are stored in a run's metadata."""

    columns: tuple[Column, ...]
    """The columns of the inputs."""
    names: Sequence[str] = ()
    """Names of all columns, in the order of the file."""
    targets: Sequence[str] = ()
    """Names of the target columns."""
    decimal: DecimalMark | None = None
    """The decimal mark of the file, if it is known."""
    units: bool | None = None
    """Whether the file has a row of units below the names; None: not known."""

    @classmethod
    def from_metadata(cls, metadata: Mapping[str, Any]) -> TableSchema | None:
        """Return the schema in a dataset's metadata; None if the metadata name no columns."""
        if "encoding" in metadata:
            return cls(tuple(map(Column.from_dict, metadata["encoding"])), **metadata.get("table", {}))
        if "columns" in metadata:
            return cls(
                tuple(Column(name, fill=x) for name, x in zip(metadata["columns"], metadata["mean"], strict=True))
            )
        return None

    def to_metadata(self) -> dict[str, Any]:
        """Return the schema as JSON-compatible entries for ``DataSet.metadata``."""
        table = {"names": list(self.names), "targets": list(self.targets), "decimal": self.decimal, "units": self.units}
        return {
            "columns": [name for column in self.columns for name in column.input_names()],
            "encoding": [column.to_dict() for column in self.columns],
            "table": table,
        }


class ColumnRoles(NamedTuple):
    """Positions of a file's columns, by role."""

    inputs: list[int]
    targets: list[int]
    categories: set[int]
    group: int | None = None


def roles_from_config(
    path: str, names: Sequence[str], targets: Sequence[str] | None, ignore: Sequence[str], categorical: Sequence[str]
) -> ColumnRoles:
    """Assign roles to columns as configured. `path` names the table in errors.

    Raises:
        ConfigError: a configured column does not exist.
        RunError: two columns have the same name.
    """
    left = set(_require_columns("data.columns.ignore", path, names, ignore))
    if targets is None:
        outs = [i for i, name in enumerate(names) if i not in left and not name.startswith(UNNAMED)][-1:] or [0]
    else:
        outs = _require_columns("data.target", path, names, targets)
    ins = [i for i in range(len(names)) if i not in left and i not in outs]
    return ColumnRoles(ins, outs, set(_require_columns("data.columns.categorical", path, names, categorical)))


def roles_from_schema(
    path: str, names: Sequence[str], targets: Sequence[str] | None, known: TableSchema
) -> ColumnRoles:
    """Find the columns that a model was trained on: by name, or by position if either side has no names.

    Raises:
        RunError: a column is missing.
    """
    wanted = [column.name for column in known.columns]
    if (
        _is_numbered(names)
        or _is_numbered(known.names or wanted)
        or (_is_numbered(wanted) and not set(wanted) <= set(names))
    ):
        names = _match_by_position(path, names, known)
    if targets is None:
        targets = known.targets or names[-1:]
    outs = _find_columns(path, names, targets)
    if None in outs:
        raise RunError(
            f"{path}: it lacks the target {targets[outs.index(None)]!r}, so that it cannot be scored; its columns are "
            f"{format_names(names)}. Name the one that holds it as data.target; or give another file as data.root, "
            f"and this one to structlearn predict"
        )
    ins = [i for i in _find_columns(path, names, wanted) if i is not None]
    if len(set(ins)) < len(wanted):
        raise _columns_mismatch_error(
            path, [name for i, name in enumerate(names) if i not in outs], wanted, "in any order"
        )
    texts = {i for i, column in zip(ins, known.columns, strict=True) if column.kind == "category"}
    return ColumnRoles(ins, [i for i in outs if i is not None], texts)


def find_group_column(path: str, names: Sequence[str], group: str | None) -> int | None:
    """Return the position of the column that groups the rows, if one is named. Raises ConfigError if it is missing."""
    return None if group is None else _require_columns("data.columns.group", path, names, [group])[0]


def format_names(names: Sequence[str]) -> str:
    """Join names for a message, truncating a long list."""
    return ", ".join(names[:50]) + (f" and {len(names) - 50} more" if len(names) > 50 else "")


def _match_by_position(path: str, names: Sequence[str], known: TableSchema) -> Sequence[str]:
    """Name columns as in training, if their number matches all columns, all but the targets, or the inputs."""
    named = [i for i, name in enumerate(names) if not name.startswith(UNNAMED)]
    inputs = [column.name for column in known.columns]
    whole = [name for name in known.names if not name.startswith(UNNAMED)] or [*inputs, "target"]
    for positions in (
        named,
        range(named[0] if named else 0, len(names)),
    ):  # the last cells of a few rows may all be missing
        for theirs in (whole, [name for name in whole if name not in known.targets], inputs):
            if len(theirs) == len(positions):
                renamed = dict(zip(positions, theirs, strict=True))
                return names if set(theirs) <= set(names) else [renamed.get(i, name) for i, name in enumerate(names)]
    raise _columns_mismatch_error(path, names, inputs, "in the same order")


def _columns_mismatch_error(path: str, names: Sequence[str], wanted: Sequence[str], order: str) -> RunError:
    return RunError(
        f"{path}: its columns are {format_names(names)}, but the network was trained on {format_names(wanted)}; give "
        f"it the same columns, {order}"
    )


def _is_numbered(names: Sequence[str]) -> bool:
    named = [name for name in names if not name.startswith(UNNAMED)]
    return named == [str(i) for i in range(len(named))]


def _require_columns(key: str, path: str, names: Sequence[str], wanted: Sequence[str]) -> list[int]:
    found = _find_columns(path, names, wanted)
    if None in found:
        hint = " (if its first row has names, set data.header: true)" if _is_numbered(names) else ""
        raise ConfigError(
            f"{key}: {path} has no column {wanted[found.index(None)]!r}; its columns are {format_names(names)}{hint}"
        )
    return [i for i in found if i is not None]


def _find_columns(path: str, names: Sequence[str], wanted: Sequence[str]) -> list[int | None]:
    """Return the position of each wanted column: by its exact name, or else by a unique match of normalized names."""
    position = {name: i for i, name in enumerate(names)}
    if len(position) < len(names):
        raise RunError(f"{path}: two columns are named {Counter(names).most_common(1)[0][0]!r}; rename one")
    if all(name in position for name in wanted):
        return [position[name] for name in wanted]
    keys = [fold_spelling(name.removeprefix(UNNAMED)) for name in names]
    counts = Counter(keys)
    alike = {key: i for i, key in enumerate(keys) if counts[key] == 1}
    return [position.get(name, alike.get(fold_spelling(name.lstrip("# ")))) for name in wanted]
