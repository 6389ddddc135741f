"""The columns of the metrics that runs have recorded, their directions, and the score that ranks the runs."""

import json
from collections.abc import Sequence
from typing import TYPE_CHECKING, Final, NamedTuple

from structlearn.analysis.records.column_table import COLUMNS, Column, Role, yields_name
from structlearn.analysis.records.record_schema import LOGGED, METRICS, MONITOR, SERIES_COLUMN

if TYPE_CHECKING:
    import pandas as pd

ACCURACIES: Final = ("test_accuracy", "valid_accuracy")
"""The scores that are shown in percent."""
_LOGGED_SAMPLES: Final = Column("samples", Role.MODEL, "amount")
"""The samples that a script logs are scaled like ours. Only the script can give them a direction."""


class Ranking(NamedTuple):
    """The column by which runs are ranked, and whether higher values are better."""

    column: str
    high: bool


def metric_modes(runs: "pd.DataFrame") -> dict[str, str]:
    """Return the direction of each metric of some runs, by its name: min, max, or empty if it is unknown."""
    return _merge_modes(runs, METRICS)


def logged_modes(runs: "pd.DataFrame") -> dict[str, str]:
    """Return the direction of each value that scripts have logged, by its column; scores come first."""
    return _merge_modes(runs, LOGGED)


def series_columns(runs: "pd.DataFrame") -> list[str]:
    """Return the columns of `Records.epochs` that the methods of some runs have added."""
    texts = [text for text in runs.get(SERIES_COLUMN, ()) if isinstance(text, str)]
    return list(dict.fromkeys(name for text in texts for name in text.splitlines()))


def find_column(runs: "pd.DataFrame", name: str) -> Column | None:
    """Return the entry of `COLUMNS` that describes a column of some runs; None for a metric or a user's own value."""
    if yields_name(name) and name in (*logged_modes(runs), *series_columns(runs)):
        return _LOGGED_SAMPLES if name == "samples" else None
    return COLUMNS.get(name)


def _merge_modes(runs: "pd.DataFrame", column: str) -> dict[str, str]:
    modes: dict[str, str] = {}
    for text in dict.fromkeys(runs.get(column, ())):
        for name, mode in json.loads(text or "{}").items():
            modes[name] = modes.get(name) or mode
    return modes


def metric_columns(runs: "pd.DataFrame") -> list[str]:
    """Return the test and validation columns of metrics, and logged ones, that have values; the monitor first."""
    modes, ranking = metric_modes(runs), monitored(runs)
    # In a table of means, `NAME_std` is the deviation of NAME over the seeds.
    names = [name for name in modes if not (name.endswith("_std") and f"valid_{name[:-4]}" in runs)]
    names.sort(key=lambda name: ranking is None or ranking.column != f"valid_{name}")
    columns = [f"{part}_{name}" for name in names for part in ("test", "valid")]
    columns += sorted(logged_modes(runs), key=lambda name: ranking is None or ranking.column != name)
    return [name for name in dict.fromkeys(columns) if name in runs and runs[name].notna().any()]


def results_on_test_sets(runs: "pd.DataFrame", preferred: Sequence[str]) -> list[str]:
    """Return a column for each named test set: those of the first `preferred` test score that the sets have.

    Runs with a test split have none, as the score on that is their result.
    """
    if "test_loss" in runs and runs["test_loss"].notna().any():
        return []
    columns = metric_columns(runs)
    for score in (*preferred, "test_loss"):
        if found := [name for name in columns if name.startswith(f"{score}_on_")]:
            return [name for name in found if name.rpartition("_on_")[0] not in found]  # nor the sets of other data
    return []


def higher_is_better(runs: "pd.DataFrame", column: str) -> bool:
    """Return whether higher values of a score are better."""
    if mode := logged_modes(runs).get(column):
        return mode == "max"
    known = find_column(runs, column)
    if known and known.is_score:
        return known.direction == "max"
    return metric_modes(runs).get(column.partition("_")[2]) == "max"


def monitored(runs: "pd.DataFrame") -> Ranking | None:
    """Return the monitor of some runs; None if they have none or several, or if one with scores lacks it.

    Runs that follow `valid_loss` have several monitors if their losses differ.
    """
    names = set(runs.get(MONITOR, ())) - {""}
    if len(names) != 1 or (column := names.pop()) not in runs:
        return None
    loss_keys = runs.filter(regex=r"^config\.loss(\.|$)")
    if column == "valid_loss" and len(set(map(str, loss_keys.to_numpy().tolist()))) > 1:
        return None
    lacking = (runs[MONITOR] == "") & runs["valid_loss"].notna() & runs[column].isna()
    return None if lacking.any() else Ranking(column, higher_is_better(runs, column))


def counterpart_on_test(column: str) -> str:
    """Return the test column of a validation score; any other column itself."""
    part, _, name = column.partition("_")
    return f"test_{name}" if part in {"valid", "val", "eval"} else column
