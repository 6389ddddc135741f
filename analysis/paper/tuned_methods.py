"""Arrange a study's tuned cells and untuned settings in the rows and columns of its table."""

import json
import math
from collections.abc import Sequence
from dataclasses import dataclass, replace
from typing import Any, Final

import pandas as pd

from structlearn.analysis import grouping
from structlearn.analysis.load import Records
from structlearn.analysis.logged_values import logged_column
from structlearn.analysis.paper.comparison import COLUMN, ROW, Comparison, assign_columns, find_row_keys, name_columns
from structlearn.analysis.paper.planned_names import name_searches
from structlearn.analysis.paper.private_paths import without_folders
from structlearn.analysis.paper.tuning_notes import select_cells
from structlearn.analysis.paper.wording import size_heading
from structlearn.analysis.records.config_columns import column_of_key
from structlearn.analysis.records.record_schema import VARIANT
from structlearn.analysis.records.stored_scores import with_recorded_scores
from structlearn.analysis.records.sweep_files import FINAL, STAGE, TunedCell
from structlearn.analysis.report_options import ReportOptions
from structlearn.analysis.run_selection import arrange_runs, label_runs, parse_labels, select_records
from structlearn.analysis.script_scores import select_best_scores
from structlearn.analysis.setting_labels import SettingLabels
from structlearn.analysis.what_ran import name_adamw

_CELL: Final = "config:cell"
"""A column with the position of the cell that a run stands for; -1 if it stands for none."""


@dataclass(frozen=True)
class Method:
    """A row in one column: a `cell`, or else an untuned setting with its mean of each objective in `scores`."""

    row: str
    column: str
    cell: TunedCell | None
    scores: dict[str, float]


@dataclass(frozen=True)
class TunedMethods:
    """The methods of a study. `runs` has `ROW` and `COLUMN`, and a run of each method that has begun.

    `column_heading` says what the methods' columns are, such as "Size".
    """

    loaded: Records
    names: SettingLabels
    runs: pd.DataFrame
    methods: list[Method]
    column_heading: str

    @property
    def cells(self) -> list[TunedCell]:
        """The cells of the methods that are tuned, or build on others."""
        return [method.cell for method in self.methods if method.cell]

    def key_label(self, key: str) -> str:
        """Return the user's label for a tuned key, or else the whole key."""
        return self.names.headings.get(column_of_key(self.loaded.runs, key)) or key

    def value_label(self, key: str, value: Any, digits: int = 6) -> str:
        """Return a tuned value as text. It may be a list or a section."""
        column = column_of_key(self.loaded.runs, key)
        if (column, grouping.value_text(value)) not in self.names.texts:
            value = without_folders(value)
        if isinstance(value, dict | list):
            value = json.dumps(value, ensure_ascii=False).replace('"', "")
        return self.names.value(column, value, digits)


def arrange_methods(loaded: Records, options: ReportOptions) -> TunedMethods | None:
    """Return the selected methods, also those without a final run; None if none is tuned. Raises OptionError."""
    cells = select_cells(loaded, options.only, parse_labels(name_adamw(loaded.runs), options.label))
    if not cells:
        return None
    selected = select_best_scores(select_records(loaded, options.only)).runs
    begun = set(selected["run"])
    # One run gives a cell its labels. Without its tuned values, a trial does that as well as a final run.
    examples = [next((run for run in (*cell.final, *cell.trial_runs) if run in begun), "") for cell in cells]
    # Cells with a proxy may share their example, so each gets its own copy.
    positions = pd.DataFrame({"run": examples, _CELL: range(len(cells))})
    runs = selected[~grouping.is_trial(selected) | selected["run"].isin(examples)].merge(positions, how="left")
    if runs.empty:
        return None
    runs[_CELL] = runs[_CELL].fillna(-1).astype(int)
    runs, names = arrange_runs(grouping.hide_tuned_values(runs).assign(**{STAGE: FINAL}), loaded.runs, options)
    runs, _ = assign_columns(runs, names)
    runs[ROW] = _label_rows(runs, names, cells)
    objectives = {cell.objective: logged_column(runs.columns, cell.objective) for cell in cells}
    recorded = with_recorded_scores(runs, loaded.epochs, loaded.evaluations)
    finished = recorded[grouping.is_averaged(runs)].groupby([ROW, COLUMN])
    means = {objective: finished[column].mean() for objective, column in objectives.items() if column in runs}
    methods = []
    for (row, column), members in runs.groupby([ROW, COLUMN], sort=False)[_CELL]:
        tuned = [Method(str(row), str(column), cells[position], {}) for position in members if position >= 0]
        scores = {objective: float(mean.get((row, column), math.nan)) for objective, mean in means.items()}
        methods += tuned or [Method(str(row), str(column), None, scores)]
    methods += [Method(cell.label, "", cell, {}) for cell, run in zip(cells, examples, strict=True) if not run]
    return TunedMethods(loaded, names, runs, methods, size_heading(names))


def arrange_searches(comparison: Comparison) -> TunedMethods | None:
    """Return the methods of a comparison. In a ladder, all sizes and lengths that share their trials are one entry."""
    study = arrange_methods(comparison.loaded, comparison.options)
    if study is None or not comparison.is_ladder:
        return study
    runs, methods = comparison.runs, []
    for search in name_searches(comparison.loaded, comparison.cells, comparison.names):
        finals = runs[runs["run"].isin(search.final)]
        methods.append(
            _place_method(comparison, finals, search, {}) if len(finals) else Method(search.label, "", search, {})
        )
    untuned = runs[~runs["run"].isin([run for cell in comparison.cells for run in cell.final])]
    untuned = with_recorded_scores(untuned, comparison.loaded.epochs, comparison.loaded.evaluations)
    objectives = {cell.objective: logged_column(runs.columns, cell.objective) for cell in comparison.cells}
    # Only without a proxy are untuned scores drawn beside the trials.
    has_only_proxies = all(cell.proxy for cell in comparison.cells if cell.space)
    for _, own in untuned.groupby([ROW] if has_only_proxies else [ROW, COLUMN], sort=False):
        finished = own[grouping.is_averaged(own)]
        scores = {
            objective: float(finished[column].mean()) for objective, column in objectives.items() if column in own
        }
        methods.append(_place_method(comparison, own, None, scores))
    positions = {row: position for position, row in enumerate(comparison.rows)}
    methods.sort(key=lambda method: positions.get(method.row, len(positions)))
    heading = _ladder_heading(comparison, methods)
    return replace(study, names=comparison.names, runs=runs, methods=methods, column_heading=heading)


def _ladder_heading(comparison: Comparison, methods: Sequence[Method]) -> str:
    """Say whether the columns of a ladder's methods are sizes, lengths or both."""
    labels = "\n".join(method.column for method in methods)
    tasks, size = comparison.tasks.values(), size_heading(comparison.names)
    if not any(task.length and task.length in labels for task in tasks):
        return size
    return f"{size} and length" if any(task.size and task.size in labels for task in tasks) else "Length"


def _place_method(
    comparison: Comparison, runs: pd.DataFrame, cell: TunedCell | None, scores: dict[str, float]
) -> Method:
    """Return the method of some runs of one row. Its column is what theirs have in common, and empty for all."""
    row = runs[ROW].iloc[0]
    of_row = comparison.runs.loc[comparison.runs[ROW] == row, COLUMN].tolist()
    return Method(row, "; ".join(name_columns(comparison, runs[COLUMN].tolist(), of_row)), cell, scores)


def _label_rows(runs: pd.DataFrame, names: SettingLabels, cells: Sequence[TunedCell]) -> "pd.Series[str]":
    """Return each run's row. A trial on a proxy lacks the values of its cell, so they cannot label it."""
    on_proxy = runs["run"].isin([run for cell in cells if cell.proxy for run in cell.trial_runs])
    labels = pd.Series("", index=runs.index, dtype=object)
    if not on_proxy.all():
        others = runs[~on_proxy]
        labels[~on_proxy] = pd.Series(label_runs(others, names, find_row_keys(others, names, ())), index=others.index)
    for index, run in runs[on_proxy].iterrows():
        cell = cells[run[_CELL]]
        alike = (runs[_CELL] >= 0) & (runs[VARIANT] == run[VARIANT]) & (runs[COLUMN] == run[COLUMN])
        labels.loc[runs.index == index] = cell.label if alike.sum() > 1 else names.value(VARIANT, cell.variant)
    return labels
