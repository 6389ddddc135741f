"""Arrange a study's tuned cells and untuned settings in the rows and columns of its table."""

from __future__ import annotations

import json
import math
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

from structlearn.analysis import grouping
from structlearn.analysis.html_report.run_selection import arrange_runs, label_runs, select_records
from structlearn.analysis.logged_values import logged_column
from structlearn.analysis.paper.comparison import COLUMN, ROW, assign_columns, find_row_keys
from structlearn.analysis.paper.tuning_notes import select_cells
from structlearn.analysis.records.config_columns import column_of_key
from structlearn.analysis.records.sweep_files import FINAL, STAGE
from structlearn.analysis.script_scores import select_best_scores

if TYPE_CHECKING:
    import pandas as pd

    from structlearn.analysis.html_report.report_options import ReportOptions
    from structlearn.analysis.load import Records
    from structlearn.analysis.records.sweep_files import TunedCell
    from structlearn.analysis.setting_labels import SettingLabels


@dataclass(frozen=True)
class Method:
    """A row in one column: a tuned `cell`, or else an untuned setting with its mean of each objective in `scores`."""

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
        """The cells of the tuned methods."""
        return [method.cell for method in self.methods if method.cell]

    def key_label(self, key: str) -> str:
        """Return the user's label for a tuned key, or else the whole key."""
        return self.names.headings.get(column_of_key(self.loaded.runs, key)) or key

    def value_label(self, key: str, value: Any, digits: int = 6) -> str:
        """Return a tuned value as text. It may be a list or a section."""
        if isinstance(value, dict | list):
            value = json.dumps(value, ensure_ascii=False).replace('"', "")
        return self.names.value(column_of_key(self.loaded.runs, key), value, digits)


def arrange_methods(loaded: Records, options: ReportOptions, columns: str = "") -> TunedMethods | None:
    """Return the selected methods, also those without a final run; None if none is tuned. Raises OptionError."""
    cells = select_cells(loaded, options.only)
    if not cells:
        return None
    selected = select_best_scores(select_records(loaded, options.only)).runs
    begun = set(selected["run"])
    # One run gives a cell its labels. Without its tuned values, a trial does that as well as a final run.
    examples = [next((run for run in (*cell.final, *cell.trial_runs) if run in begun), "") for cell in cells]
    runs = selected[~grouping.is_trial(selected) | selected["run"].isin(examples)]
    if runs.empty:
        return None
    runs, names = arrange_runs(grouping.hide_tuned_values(runs).assign(**{STAGE: FINAL}), loaded.runs, options)
    runs, _ = assign_columns(runs, names, columns, loaded.runs)
    runs[ROW] = label_runs(runs, names, find_row_keys(runs, names, ()))
    cell_of = dict(zip(examples, cells, strict=True))
    objectives = {cell.objective: logged_column(runs.columns, cell.objective) for cell in cells}
    finished = runs[grouping.is_averaged(runs)].groupby([ROW, COLUMN])
    means = {objective: finished[column].mean() for objective, column in objectives.items() if column in runs}
    methods = []
    for (row, column), members in runs.groupby([ROW, COLUMN], sort=False)["run"]:
        tuned = [Method(str(row), str(column), cell_of[run], {}) for run in members if run in cell_of]
        scores = {objective: float(mean.get((row, column), math.nan)) for objective, mean in means.items()}
        methods += tuned or [Method(str(row), str(column), None, scores)]
    methods += [Method(cell.label, "", cell, {}) for cell, run in zip(cells, examples, strict=True) if not run]
    return TunedMethods(loaded, names, runs, methods)
