"""The schema of a table, and which of its columns are inputs and targets, by configuration or as in training."""

from collections import Counter
from collections.abc import Mapping, Sequence
from typing import Any, Final, NamedTuple

from structlearn.hpc.data.cells import folded
from structlearn.hpc.data.columns import Column
from structlearn.hpc.data.marks import Mark
from structlearn.hpc.errors import ConfigError, RunError

UNNAMED: Final = "Unnamed: "
"""The prefix that pandas gives to an index column or a column without a name, followed by its position."""


class Layout(NamedTuple):
    """The columns of the table that a model is trained on. The fields are stored in a run's metadata."""

    columns: tuple[Column, ...]
    """The columns of the inputs."""
    names: Sequence[str] = ()
    """Names of all columns, in the order of the file."""
    targets: Sequence[str] = ()
    """Names of the target columns."""
    decimal: Mark | None = None
    """The decimal mark of the file, if it is known."""
    units: bool | None = None
    """Whether the file has a row of units below the names; None: not known."""

    @classmethod
    def of(cls, about: Mapping[str, Any]) -> "Layout | None":
        """Return the schema in a dataset's metadata; None if the metadata name no columns."""
        if "encoding" in about:
            return cls(tuple(map(Column.of, about["encoding"])), **about.get("table", {}))
        if "columns" in about:
            return cls(tuple(Column(name, fill=x) for name, x in zip(about["columns"], about["mean"], strict=True)))
        return None

    def about(self) -> dict[str, Any]:
        """Return the schema as JSON-compatible entries for ``DataSet.metadata``."""
        table = {"names": list(self.names), "targets": list(self.targets), "decimal": self.decimal, "units": self.units}
        return {
            "columns": [name for column in self.columns for name in column.inputs()],
            "encoding": [column.about() for column in self.columns],
            "table": table,
        }


class Roles(NamedTuple):
    """Positions of a file's columns, by role."""

    inputs: list[int]
    targets: list[int]
    categories: set[int]


def chosen(
    path: str, names: Sequence[str], targets: Sequence[str] | None, ignore: Sequence[str], categorical: Sequence[str]
) -> Roles:
    """Assign roles to columns as configured. `path` names the table in errors.

    Raises:
        ConfigError: a configured column does not exist.
        RunError: two columns have the same name.
    """
    left = set(_meant("data.columns.ignore", path, names, ignore))
    if targets is None:
        outs = [i for i, name in enumerate(names) if i not in left and not name.startswith(UNNAMED)][-1:] or [0]
    else:
        outs = _meant("data.target", path, names, targets)
    ins = [i for i in range(len(names)) if i not in left and i not in outs]
    return Roles(ins, outs, set(_meant("data.columns.categorical", path, names, categorical)))


def matched(path: str, names: Sequence[str], targets: Sequence[str] | None, known: Layout) -> Roles:
    """Find the columns that a model was trained on: by name, or by position if either side has no names.

    Raises:
        RunError: a column is missing.
    """
    wanted = [column.name for column in known.columns]
    if _numbered(names) or _numbered(known.names or wanted) or (_numbered(wanted) and not set(wanted) <= set(names)):
        names = _by_order(path, names, known)
    if targets is None:
        targets = known.targets or names[-1:]
    outs = _places(path, names, targets)
    if None in outs:
        raise RunError(
            f"{path}: it lacks the target {targets[outs.index(None)]!r}, so that it cannot be scored; its columns are "
            f"{listed(names)}. Name the one that holds it as data.target; or give another file as data.root, and this "
            f"one to structlearn predict"
        )
    ins = [i for i in _places(path, names, wanted) if i is not None]
    if len(set(ins)) < len(wanted):
        raise _others(path, [name for i, name in enumerate(names) if i not in outs], wanted, "in any order")
    texts = {i for i, column in zip(ins, known.columns, strict=True) if column.kind == "category"}
    return Roles(ins, [i for i in outs if i is not None], texts)


def listed(names: Sequence[str]) -> str:
    """Join names for a message, truncating a long list."""
    return ", ".join(names[:50]) + (f" and {len(names) - 50} more" if len(names) > 50 else "")


def _by_order(path: str, names: Sequence[str], known: Layout) -> Sequence[str]:
    """Name columns as in training, if their number matches all columns, all but the targets, or the inputs."""
    own = [i for i, name in enumerate(names) if not name.startswith(UNNAMED)]
    inputs = [column.name for column in known.columns]
    whole = [name for name in known.names if not name.startswith(UNNAMED)] or [*inputs, "target"]
    for places in (own, range(own[0] if own else 0, len(names))):  # the last cells of a few rows may all be missing
        for theirs in (whole, [name for name in whole if name not in known.targets], inputs):
            if len(theirs) == len(places):
                renamed = dict(zip(places, theirs, strict=True))
                return names if set(theirs) <= set(names) else [renamed.get(i, name) for i, name in enumerate(names)]
    raise _others(path, names, inputs, "in the same order")


def _others(path: str, names: Sequence[str], wanted: Sequence[str], order: str) -> RunError:
    return RunError(
        f"{path}: its columns are {listed(names)}, but the network was trained on {listed(wanted)}; give it the same "
        f"columns, {order}"
    )


def _numbered(names: Sequence[str]) -> bool:
    own = [name for name in names if not name.startswith(UNNAMED)]
    return own == [str(i) for i in range(len(own))]


def _meant(key: str, path: str, names: Sequence[str], wanted: Sequence[str]) -> list[int]:
    found = _places(path, names, wanted)
    if None in found:
        hint = " (if its first row has names, set data.header: true)" if _numbered(names) else ""
        raise ConfigError(
            f"{key}: {path} has no column {wanted[found.index(None)]!r}; its columns are {listed(names)}{hint}"
        )
    return [i for i in found if i is not None]


def _places(path: str, names: Sequence[str], wanted: Sequence[str]) -> list[int | None]:
    """Return the position of each wanted column: by its exact name, or else by a unique match of normalized names."""
    place = {name: i for i, name in enumerate(names)}
    if len(place) < len(names):
        raise RunError(f"{path}: two columns are named {Counter(names).most_common(1)[0][0]!r}; rename one")
    if all(name in place for name in wanted):
        return [place[name] for name in wanted]
    keys = [folded(name.removeprefix(UNNAMED)) for name in names]
    counts = Counter(keys)
    alike = {key: i for i, key in enumerate(keys) if counts[key] == 1}
    return [place.get(name, alike.get(folded(name.lstrip("# ")))) for name in wanted]
