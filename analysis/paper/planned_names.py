"""Name tuned cells and missing runs as a paper does. Their sweep's labels list whole sections, with their paths."""

import math
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from typing import Any, Final

import pandas as pd

from structlearn.analysis import grouping
from structlearn.analysis.load import Records
from structlearn.analysis.paper.private_paths import hide_all_folders, without_folders
from structlearn.analysis.records.config_columns import column_of_key, flatten_config
from structlearn.analysis.records.record_schema import VARIANT
from structlearn.analysis.records.sweep_files import ListedRow, TunedCell
from structlearn.analysis.report_options import OptionError
from structlearn.analysis.run_selection import resolve_column
from structlearn.analysis.setting_labels import SettingLabels
from structlearn.arguments.ladder_file import LENGTH_KEYS

_DATA_COLUMN: Final = "config.data.name"


def cell_name(row: str, column: str) -> str:
    """Return the name of a cell for a caption."""
    return f"{row} with {column}" if column else row


def name_cells(loaded: Records, names: SettingLabels, given: Sequence[TunedCell] = ()) -> list[TunedCell]:
    """Label the given cells, or the study's, by their variant and the fewest values that tell it from its siblings."""
    given = given or loaded.study.cells
    points = [_point_by_column(loaded.runs, cell) for cell in given]
    siblings: dict[str, list[dict[str, Any]]] = {}
    for cell, point in zip(given, points, strict=True):
        siblings.setdefault(cell.variant, []).append(point)
    columns = {variant: _distinguishing_columns(alike) for variant, alike in siblings.items()}
    cells = []
    for cell, point in zip(given, points, strict=True):
        phrases = [_phrase(names, column, point[column]) for column in columns[cell.variant] if column in point]
        cells.append(replace(cell, label=cell_name(names.value(VARIANT, cell.variant), ", ".join(phrases))))
    return cells


def name_searches(loaded: Records, cells: Sequence[TunedCell], names: SettingLabels) -> list[TunedCell]:
    """Return one cell for all that share their trials, with their final runs, and named by the values they share.

    Cells without trials are one search if they differ only in their length.
    """
    alike: dict[str, list[TunedCell]] = {}
    for cell in cells:
        point = {key: value for key, value in flatten_config(cell.point).items() if key not in LENGTH_KEYS}
        search = [cell.prefix, cell.variant, cell.trial_runs or point, cell.inherited, cell.decided, cell.is_waiting]
        alike.setdefault(repr(search), []).append(cell)
    if len(alike) == len(cells):
        return list(cells)
    searches = []
    for same in alike.values():
        first, *others = (flatten_config(cell.point) for cell in same)
        point = {key: value for key, value in first.items() if all(other.get(key) == value for other in others)}
        sources = {run: source for cell in same for run, source in cell.sources.items()}
        searches.append(
            replace(same[0], point=point, final=[run for cell in same for run in cell.final], sources=sources)
        )
    return name_cells(loaded, names, searches)


def _point_by_column(runs: pd.DataFrame, cell: TunedCell) -> dict[str, Any]:
    point = {}
    for key, value in flatten_config(cell.point).items():
        is_section = f"config.{key}.name" in runs  # as in `data: mnist`
        point[f"config.{key}.name" if is_section else column_of_key(runs, key)] = value
    return point


def _distinguishing_columns(points: Sequence[Mapping[str, Any]]) -> list[str]:
    """Choose columns greedily: the data set, then other names, then the rest."""
    columns = list(dict.fromkeys(column for point in points for column in point))
    columns.sort(key=lambda column: (column != _DATA_COLUMN, not column.endswith(".name")))
    chosen: list[str] = []
    distinct = 1
    for column in columns:
        count = len({repr([point.get(key, math.nan) for key in (*chosen, column)]) for point in points})
        if count > distinct:
            chosen.append(column)
            distinct = count
    return chosen


def _phrase(names: SettingLabels, column: str, value: Any) -> str:
    return names.texts.get((column, grouping.value_text(value))) or names.phrase(column, without_folders(value))


def name_missing_runs(records: Records, loaded: Records, names: SettingLabels) -> Records:
    """Return arranged records in which each missing run has the name of its setting as its label."""
    missing = records.missing
    if missing.empty:
        return records
    of_cells: dict[str, list[str]] = {}
    for cell in name_cells(loaded, names):
        for run in cell.final:
            of_cells.setdefault(run, []).append(cell.label)
    runs, listed = grouping.final_runs(loaded.runs), loaded.study.missing_rows
    keys = {key for rows in listed.values() for row in rows for key in row.setting} - {"seed"}
    columns = {key: _find_column(runs, key) for key in keys}
    columns = {key: column for key, column in columns.items() if not _follows_data(runs, column)}
    labels = [
        " and ".join(of_cells.get(run) or [_name_row(row, columns, names) for row in listed.get(run, ())]) or label
        for run, label in zip(missing["run"], missing["label"], strict=True)
    ]
    return replace(records, missing=missing.assign(label=labels))


def _find_column(runs: pd.DataFrame, key: str) -> str:
    with suppress(OptionError):  # only the missing runs may have this key
        return resolve_column(runs, key, "")
    return key


def _follows_data(runs: pd.DataFrame, column: str) -> bool:
    """Return whether each data set has its own value in a column, as under `zip`."""
    if column == _DATA_COLUMN or column not in runs or _DATA_COLUMN not in runs:
        return False
    return grouping.differs(runs[column]) and not grouping.varies_within(runs, column, [_DATA_COLUMN])


def _name_row(row: ListedRow, columns: Mapping[str, str], names: SettingLabels) -> str:
    """Return a row's variant and values in words. Only the keys of `columns` stay, and of a section only its name."""
    phrases = []
    for key, value in row.setting.items():
        if key in columns:
            phrases.append(hide_all_folders(_phrase(names, columns[key], _name_sections(value))))
    return cell_name(names.value(VARIANT, row.variant), ", ".join(phrases)) if row.variant else ", ".join(phrases)


def _name_sections(value: Any) -> Any:
    """Return the name of a section, or the names in a list of them. Any other value stays."""
    if isinstance(value, list) and value and all(isinstance(entry, dict) and "name" in entry for entry in value):
        return grouping.NAME_SEPARATOR.join(str(entry["name"]) for entry in value)
    return value.get("name", value) if isinstance(value, dict) else value
