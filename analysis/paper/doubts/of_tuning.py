"""Doubts from how the rows of one column were tuned: by `tune`, or as the best of several settings under `--rows`."""

import json
from collections.abc import Collection, Mapping, Sequence
from typing import Any, Final

import pandas as pd

from structlearn.analysis import grouping
from structlearn.analysis.paper.doubts.doubt import FINAL_SCORE, PACE, Doubt, Kind, doubt_for, favor_larger
from structlearn.analysis.records.config_columns import column_of_key
from structlearn.analysis.records.record_schema import CUSTOM_METHODS
from structlearn.analysis.records.sweep_files import Study, TunedCell
from structlearn.analysis.what_ran import is_script, list_names
from structlearn.arguments.ladder_file import is_method_key

_UNEQUAL_TRIALS: Final = 3
"""From this ratio of their trials on, two tuned rows are unequal."""
_MEASURES: Final = (FINAL_SCORE, PACE)


def find_tuning_doubts(study: Study, runs: pd.DataFrame, rivals: Mapping[str, pd.DataFrame]) -> list[Doubt]:
    """Return the doubts of one column.

    Args:
        study: The tuned cells.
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
    at_edge = [row for row in cells if any(cell.value_edges for cell in cells[row])]
    in_grid = [row for row, run in run_of.items() if row in rivals and _is_at_edge(run, rivals[row])]
    at_limit = [row for row in cells if any(cell.ended_at_limit for cell in cells[row])]
    at_chance = [row for row in cells if any(cell.is_at_chance for cell in cells[row])]
    inherit = [row for row, found in cells.items() if found and found[0].inherited and not found[0].space]
    own = [row for row, found in cells.items() if found and found[0].space]
    keys = {column_of_key(runs, key) for found in cells.values() for cell in found for key in cell.space}
    keys.update(key for settings in rivals.values() for key in grouping.differing_columns(settings))
    tuned = [row for row in trials if trials[row] > 1]
    needy = dict.fromkeys(runs.loc[_needs_tuning(runs, keys), "group"] if tuned else ())
    untuned = [row for row in needy if trials[row] == 1]
    edge = "a tuned value of {others} lies at the edge of the searched range"
    findings: list[tuple[Kind, str, str, Collection[str], list[str]]] = [
        (Kind.EDGE, "", edge, cells, at_edge),
        (Kind.EDGE, "Rows whose best setting lies at the edge of its range", edge, cells, in_grid),
        (Kind.UNFINISHED_SEARCH, "", "the search for {others} ended at its limit of trials", cells, at_limit),
        (Kind.UNFINISHED_SEARCH, "", "no trial of {others} did better than chance", cells, at_chance),
        (Kind.TUNING, "Rows whose values were all tuned for another variant",
         "the hyperparameters of {others} were tuned for another method", own, inherit),
        (Kind.TUNING, "Rows that were not tuned, while others were",
         "hyperparameters were tuned for {leaders}, but not for {others}", tuned, untuned),
    ]  # fmt: skip
    doubts = []
    for kind, topic, clause, favored, rows in findings:
        doubts += doubt_for(
            kind, topic and f"{topic}: {list_names(rows, len(rows))}.", clause, favored, rows, _MEASURES
        )
    clause = "{leaders} had {factor} as many tuning trials as {others}"
    unequal = Doubt(Kind.TUNING, "Tuning is unequal; settings tried", clause, least_ratio=_UNEQUAL_TRIALS)
    return doubts + favor_larger(unequal, pd.Series({row: trials[row] for row in tuned}, dtype="float64"))


def _needs_tuning(runs: pd.DataFrame, tuned_keys: Collection[str]) -> list[bool]:
    """Return which runs have something to tune: a learning rate, or a number in a section that other rows tune.

    A script may have a rate that no key shows, so it has none only if a key such as `lr` or `optimizer` is `auto`.
    """
    sections = {f"{key.rpartition('.')[0]}." for key in tuned_keys}
    others = tuple(section for section in sections if not section.startswith(("config.optimizer.", "config.schedule.")))
    needs = []
    for run, script in zip(runs.to_dict("records"), is_script(runs), strict=True):
        values = {str(key): value for key, value in run.items() if str(key).startswith("config.")}
        if script:
            needs.append(not any(value == "auto" and is_method_key(key) for key, value in values.items()))
        else:
            numbers = [key for key, value in values.items() if grouping.is_number(value)]
            has_rate = any(key.startswith("config.optimizer.") and key.endswith(".lr") for key in numbers)
            needs.append(has_rate or _has_default_rate(run) or any(key.startswith(others) for key in numbers))
    return needs


def _has_default_rate(run: Mapping[Any, Any]) -> bool:
    """Return whether a run's optimizer takes a rate that its configuration leaves open."""
    custom = json.loads(run.get(CUSTOM_METHODS) or "{}").get("optimizer")
    return grouping.is_number(custom["options"].get("lr")) if custom else run.get("config.optimizer.lr", 0) is None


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
