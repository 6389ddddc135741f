"""Find the config keys whose values a sweep's tuning has chosen. They tell no settings apart."""

from collections.abc import Iterable, Mapping, Sequence

import pandas as pd

from structlearn.analysis import grouping
from structlearn.analysis.records.config_columns import column_of_key
from structlearn.analysis.records.sweep_files import Study, TunedCell


def find_tuned_keys(runs: pd.DataFrame, study: Study) -> list[str]:
    """Return for each run a line for each key that its cell has tuned or taken over, or that follows from such."""
    columns = grouping.differing_columns(runs)
    identities = dict(zip(runs["run"], grouping.row_identities(runs, columns), strict=False))
    followers = {id(cell): _find_followers(runs, cell, columns, identities) for cell in study.cells}
    keys_of_run: dict[str, str] = {}
    winners: dict[tuple[str, ...], dict[str, tuple[str, ...]]] = {}
    for cell in study.cells:
        chosen = _columns_of_keys(runs, [*cell.space, *cell.inherited], columns) | followers[id(cell)]
        for extended in study.extended_cells(cell):
            chosen |= followers[id(extended)]
        if cell.starts_from:
            chosen.add(grouping.WEIGHTS_COLUMN)
        chosen -= {column_of_key(runs, key) for key in cell.point}
        tuned = [column for column in columns if column in chosen and column.startswith("config.")]
        lines = "\n".join(column.removeprefix("config.") for column in tuned)
        keys_of_run |= dict.fromkeys([*cell.trial_runs, *cell.final], lines)
        finals = [run for run in cell.final if run in identities]
        for run in finals:
            values = zip(columns, identities[run], strict=True)
            hidden = tuple(grouping.TUNED if column in tuned else value for column, value in values)
            # The models of a cell's seeds are one choice, also if their names differ with the version of the code.
            winners.setdefault(hidden, {})[run] = identities[finals[0] if cell.starts_from else run]
    for alike in winners.values():
        # Two sweeps may have chosen differently for the same cell. Their runs must not enter one mean.
        if len(set(alike.values())) > 1:
            keys_of_run |= dict.fromkeys(alike, "")
    return [keys_of_run.get(run, "") for run in runs["run"]]


def _columns_of_keys(runs: pd.DataFrame, keys: Iterable[str], columns: Sequence[str]) -> set[str]:
    """Return those columns that are one of the keys, or lie inside one."""
    named = tuple(f"{column_of_key(runs, key)}." for key in keys)
    return {column for column in columns if f"{column}.".startswith(named)}


def _find_followers(
    runs: pd.DataFrame, cell: TunedCell, columns: Sequence[str], identities: Mapping[str, tuple[str, ...]]
) -> set[str]:
    """Return the columns whose values follow from a cell's tuned keys: nothing else differs within a cell."""
    if not cell.space:
        return set()
    # Final runs also differ from the trials in the proxy, which nobody has tuned.
    members = cell.trial_runs if cell.proxy else [*cell.trial_runs, *cell.final]
    rows = [identities[run] for run in members if run in identities]
    differing = {column for position, column in enumerate(columns) if len({row[position] for row in rows}) > 1}
    return differing - _columns_of_keys(runs, cell.space, columns)
