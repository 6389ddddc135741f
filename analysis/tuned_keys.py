"""Find the config keys whose values a sweep's tuning has chosen. They tell no settings apart."""

from __future__ import annotations

from typing import TYPE_CHECKING

from structlearn.analysis import grouping
from structlearn.analysis.records.config_columns import column_of_key

if TYPE_CHECKING:
    from collections.abc import Sequence

    import pandas as pd

    from structlearn.analysis.records.sweep_files import TunedCell


def find_tuned_keys(runs: pd.DataFrame, cells: Sequence[TunedCell]) -> list[str]:
    """Return for each run a line for each key that was tuned in its cell, or that follows from such a key."""
    columns = grouping.differing_columns(runs)
    identities = dict(zip(runs["run"], grouping.row_identities(runs, columns), strict=False))
    keys_of_run: dict[str, str] = {}
    winners: dict[tuple[str, ...], list[str]] = {}
    for cell in cells:
        members = [run for run in (*cell.trial_runs, *cell.final) if run in identities]
        named = tuple(f"{column_of_key(runs, key)}." for key in cell.space)
        fixed = {column_of_key(runs, key) for key in cell.point}
        tuned = []
        for position, column in enumerate(columns):
            # Within a cell, nothing differs but the tuned keys and what follows from them.
            follows = len({identities[run][position] for run in members}) > 1
            if column.startswith("config.") and column not in fixed and (follows or f"{column}.".startswith(named)):
                tuned.append(column)
        keys_of_run |= dict.fromkeys(members, "\n".join(column.removeprefix("config.") for column in tuned))
        for run in filter(identities.__contains__, cell.final):
            values = zip(columns, identities[run], strict=True)
            hidden = tuple(grouping.TUNED if column in tuned else value for column, value in values)
            winners.setdefault(hidden, []).append(run)
    for alike in winners.values():
        # Two sweeps may have chosen differently for the same cell. Their runs must not enter one mean.
        if len({identities[run] for run in alike}) > 1:
            keys_of_run |= dict.fromkeys(alike, "")
    return [keys_of_run.get(run, "") for run in runs["run"]]
