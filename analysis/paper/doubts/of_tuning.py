"""Doubts from how the rows of one column were tuned: by `tune`, or as the best of several settings under `--rows`."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

import pandas as pd

from structlearn.analysis import grouping
from structlearn.analysis.paper.doubts.doubt import Doubt, Kind, in_column, list_amounts
from structlearn.analysis.paper.planned_names import cell_name

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from structlearn.analysis.records.sweep_files import Study, TunedCell

_UNEQUAL_TRIALS: Final = 3
"""From this ratio of their trials on, two tuned rows are unequal. A tuned and an untuned one always are."""


def find_tuning_doubts(
    study: Study, column: str, runs: pd.DataFrame, rivals: Mapping[str, pd.DataFrame]
) -> list[Doubt]:
    """Return the doubts of one column.

    Args:
        study: The tuned cells.
        column: The column's label.
        runs: Its finished runs, whose `group` is their row.
        rivals: For each row that shows the best of several settings, their runs, whose `group` is the setting.
    """
    searches = {run: [cell, *_find_origins(study, cell)] for cell in study.cells for run in cell.final}
    run_of = dict(zip(runs["group"], runs["run"], strict=True))
    cells = {row: searches.get(run, []) for row, run in run_of.items()}
    trials = {}
    for row, run in run_of.items():
        settings = _ended_settings(rivals[row])["run"].tolist() if row in rivals else [run]
        trials[row] = _count_trials([searches.get(setting, []) for setting in settings])
    at_edge = [
        row
        for row, run in run_of.items()
        if any(cell.value_edges for cell in cells[row]) or (row in rivals and _is_at_edge(run, rivals[row]))
    ]
    at_limit = [row for row in cells if any(cell.ended_at_limit for cell in cells[row])]
    at_chance = [row for row in cells if any(cell.is_at_chance for cell in cells[row])]
    inherit = [row for row, found in cells.items() if found and found[0].inherited and not found[0].space]
    tuned = [row for row, found in cells.items() if found and found[0].space]
    findings = [
        (Kind.EDGE, "Winners at the edge of their range", "Winner at an edge", at_edge, cells),
        (
            Kind.UNFINISHED_SEARCH,
            "Searches that ended at their limit of trials",
            "Search at its limit",
            at_limit,
            cells,
        ),
        (Kind.UNFINISHED_SEARCH, "Searches in which no trial beat chance", "Search at chance", at_chance, cells),
        (Kind.TUNING, "Rows whose values were all tuned for another variant", "Not tuned again", inherit, tuned),
    ]
    doubts = []
    for kind, topic, brief, rows, favored in findings:
        if rows and favored:
            text = f"{topic}: {'; '.join(cell_name(row, column) for row in rows)}."
            doubts.append(Doubt(kind, text, brief, column, rows, frozenset(favored), frozenset(rows)))
    return [*doubts, *_compare_trials(column, pd.Series(trials))]


def _find_origins(study: Study, cell: TunedCell) -> list[TunedCell]:
    """Return the cells whose winners have passed values on to a cell."""
    return [
        origin
        for origin in study.extended_cells(cell)
        if all(cell.point.get(key, value) == value for key, value in origin.point.items())
    ]


def _ended_settings(runs: pd.DataFrame) -> pd.DataFrame:
    """Return a run of each setting that was tried. One that has diverged, or that halving has paused, counts."""
    return runs[(runs["state"] == "done") | grouping.is_paused_at_rung(runs)].drop_duplicates("group")


def _count_trials(settings: Sequence[Sequence[TunedCell]]) -> int:
    """Count what was tried for a row, given the cells behind each of its settings. Shared cells count once."""
    cells = {id(cell): cell for behind in settings for cell in behind}
    return max(len(settings), sum(len(cell.ended_trials) for cell in cells.values()))


def _is_at_edge(winner: str, rivals: pd.DataFrame) -> bool:
    """Return whether the best of some settings has the least or the most of a number. Nothing lies below a 0."""
    settings = _ended_settings(rivals)
    for key in grouping.differing_columns(settings):
        value = rivals.loc[rivals["run"] == winner, key].tolist()[0]
        tried = set(filter(grouping.is_number, settings[key].tolist()))
        if len(tried) > 1 and value != 0 and value in {min(tried), max(tried)}:
            return True
    return False


def _compare_trials(column: str, trials: pd.Series[int]) -> list[Doubt]:
    least, most = trials.min(), trials.max()
    favored = trials.index[(trials > least) & ((trials >= _UNEQUAL_TRIALS * least) | (least == 1))]
    harmed = trials.index[(trials < most) & ((_UNEQUAL_TRIALS * trials <= most) | (trials == 1))]
    if favored.empty:
        return []
    text = f"Tuning is unequal{in_column(column)}; settings tried: {list_amounts(trials.astype(float))}."
    return [Doubt(Kind.TUNING, text, "Tuned less", column, list(harmed), frozenset(favored), frozenset(harmed))]
