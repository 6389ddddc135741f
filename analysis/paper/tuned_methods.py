"""Arrange a study's tuned cells and untuned settings in the rows and columns of its table."""

from __future__ import annotations

import json
import math
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, Any, Final

import pandas as pd

from structlearn.analysis import grouping
from structlearn.analysis.logged_values import logged_column
from structlearn.analysis.paper.comparison import COLUMN, ROW, assign_columns, find_row_keys
from structlearn.analysis.paper.private_paths import without_folders
from structlearn.analysis.paper.tuning_notes import select_cells
from structlearn.analysis.records.config_columns import column_of_key
from structlearn.analysis.records.record_schema import VARIANT
from structlearn.analysis.records.sweep_files import FINAL, STAGE
from structlearn.analysis.run_selection import arrange_runs, label_runs, parse_labels, select_records
from structlearn.analysis.script_scores import select_best_scores
from structlearn.analysis.what_ran import name_adamw

if TYPE_CHECKING:
    from collections.abc import Sequence

    from structlearn.analysis.load import Records
    from structlearn.analysis.paper.comparison import Comparison
    from structlearn.analysis.records.sweep_files import TunedCell
    from structlearn.analysis.report_options import ReportOptions
    from structlearn.analysis.setting_labels import SettingLabels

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
    """The methods of a study. `runs` has `ROW` and `COLUMN`, and a run of each method that has begun."""

    loaded: Records
    names: SettingLabels
    runs: pd.DataFrame
    methods: list[Method]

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


def arrange_methods(loaded: Records, options: ReportOptions, columns: str = "") -> TunedMethods | None:
    """Return the selected methods, also those without a final run; None if none is tuned. Raises OptionError."""
    options = replace(options, columns=columns or options.columns)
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
    finished = runs[grouping.is_averaged(runs)].groupby([ROW, COLUMN])
    means = {objective: finished[column].mean() for objective, column in objectives.items() if column in runs}
    methods = []
    for (row, column), members in runs.groupby([ROW, COLUMN], sort=False)[_CELL]:
        tuned = [Method(str(row), str(column), cells[position], {}) for position in members if position >= 0]
        scores = {objective: float(mean.get((row, column), math.nan)) for objective, mean in means.items()}
        methods += tuned or [Method(str(row), str(column), None, scores)]
    methods += [Method(cell.label, "", cell, {}) for cell, run in zip(cells, examples, strict=True) if not run]
    return TunedMethods(loaded, names, runs, methods)


def merge_shared_searches(study: TunedMethods, comparison: Comparison) -> TunedMethods:
    """Return the methods in the rows of a ladder, with one entry for all sizes and lengths that share their trials.

    Any other study stays as it is, and so does a ladder until each of its methods has a run in the table.
    """
    runs = comparison.runs
    place_of = dict(zip(runs["run"], zip(runs[ROW], runs[COLUMN], strict=True), strict=True))
    path_of = dict(zip(study.loaded.runs["run"], study.loaded.runs["path"], strict=True))
    has_only_proxies = all(cell.proxy for cell in study.cells if cell.space)
    alike: dict[tuple[str, str], list[Method]] = {}
    for method in study.methods:
        cell, own = method.cell, (study.runs[ROW] == method.row) & (study.runs[COLUMN] == method.column)
        places = [place_of[run] for run in (cell.final if cell else study.runs.loc[own, "run"]) if run in place_of]
        if not comparison.is_ladder or not places:
            return study
        row, column = places[0]
        search = "" if has_only_proxies else column  # only without a proxy are untuned scores drawn beside trials
        if cell:
            search = repr([[path_of.get(run, run) for run in cell.trial_runs], cell.inherited, cell.sources])
        alike.setdefault((row, search), []).append(replace(method, row=row, column=column))
    methods = [replace(same[0], column=_name_columns(comparison, same)) for same in alike.values()]
    return replace(study, runs=runs, methods=methods)


def _name_columns(comparison: Comparison, methods: Sequence[Method]) -> str:
    """Return what the columns of some methods of one row have in common; nothing if the row has no others."""
    columns = list(dict.fromkeys(method.column for method in methods))
    tasks = [comparison.tasks[column] for column in comparison.runs.loc[comparison.runs[ROW] == methods[0].row, COLUMN]]
    first = comparison.tasks[columns[0]]
    candidates = {
        first.label: [first],
        first.length: [task for task in tasks if task.length == first.length],
        first.size: [task for task in tasks if task.size == first.size],
        "": tasks,
    }
    fitting = (name for name, named in candidates.items() if {task.label for task in named} == set(columns))
    return next(fitting, "; ".join(columns))


def _label_rows(runs: pd.DataFrame, names: SettingLabels, cells: Sequence[TunedCell]) -> pd.Series[str]:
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
