"""Pair the curves of one column with the baseline's, seed by seed."""

from dataclasses import dataclass, replace

import numpy as np
import pandas as pd

from structlearn.analysis import grouping
from structlearn.analysis.compare.counted_evaluations import could_be_result
from structlearn.analysis.compare.speedups import CostCurve, SeedSpeedup, compare_curves
from structlearn.analysis.first_training import FIRST_TRAINING_COLUMNS, has_first_training
from structlearn.analysis.load import Records
from structlearn.analysis.metric_columns import higher_is_better
from structlearn.analysis.paper.baseline.columns import BaselineColumn
from structlearn.analysis.paper.comparison import Comparison
from structlearn.analysis.run_costs import Table, spent


@dataclass(frozen=True)
class ColumnSpeedups:
    """The curve by which a column is compared, the speed-ups of each row's seeds, and the runs that are in them."""

    column: BaselineColumn
    score: str
    pairs: dict[str, list[SeedSpeedup]]
    counted: set[str]
    tables: dict[str, Table]
    """The table that has each run's curve."""

    @property
    def sign(self) -> int:
        """The factor between the score and its curves, on which higher is better."""
        return 1 if higher_is_better(self.column.runs, self.score) else -1


def compare_column(comparison: Comparison, column: BaselineColumn, shown: str, cost: str) -> ColumnSpeedups:
    """Compare the validation curves that belong to a shown score, or else those of the score that ranks the rows."""
    runs = column.runs[(column.runs["state"] == "done") & column.runs["seed"].notna()]
    finished = runs[grouping.is_averaged(runs)]
    baselines = finished[finished["group"] == column.baseline]
    score = f"valid_{shown.removeprefix('test_')}" if shown.startswith("test") else shown
    if not _read_curves(comparison.records, baselines, score, cost)[0]:
        score = comparison.tasks[column.label].chosen_by
    curves, tables = _read_curves(comparison.records, finished, score, cost)
    baseline_of = {seed: run for seed, run in zip(baselines["seed"], baselines["run"], strict=True) if run in curves}
    found = ColumnSpeedups(column, score, {}, set(), tables)
    for run, row, seed, has_learned in zip(
        runs["run"], runs["group"], runs["seed"], grouping.is_averaged(runs), strict=True
    ):
        if seed not in baseline_of:
            continue
        pair = None
        if row == column.baseline:
            pair = _compare_with_itself(seed, curves[run]) if run == baseline_of[seed] else None
        elif not has_learned:  # it has not arrived, whatever it touched on its way
            pair = SeedSpeedup(seed)
        elif run in curves:
            pair = compare_curves(seed, curves[run], curves[baseline_of[seed]])
        if pair:
            found.pairs.setdefault(row, []).append(pair)
            found.counted.add(run)
    return found


def _compare_with_itself(seed: int, curve: CostCurve) -> SeedSpeedup:
    pair = compare_curves(seed, curve, curve) or SeedSpeedup(seed, 1.0, arrived=True)
    return replace(pair, unresolved=False)


def _read_curves(
    records: Records, runs: pd.DataFrame, score: str, cost: str
) -> tuple[dict[str, CostCurve], dict[str, Table]]:
    """Return the curve of each run that has the score and the cost, with any first training, and its table."""
    if score not in runs:
        return {}, {}
    sign, named = 1 if higher_is_better(runs, score) else -1, runs.set_index("run")
    curves: dict[str, CostCurve] = {}
    tables: dict[str, Table] = {}
    frames: dict[Table, pd.DataFrame] = {"steps": records.steps, "epochs": records.epochs}
    for table, frame in frames.items():  # the epochs replace the steps
        if score not in frame:
            continue
        points = frame[frame["run"].isin(named.index)]
        values, costs = points[score], spent(records, table, cost)[points.index]
        if score in {"valid_task_loss", "test_task_loss"}:  # runs without a custom loss have it as their loss
            values = values.fillna(points[score.replace("task_", "")])
        values = values.where(could_be_result(records, points))
        if has_first_training(runs):
            costs = costs + points["run"].map(named[FIRST_TRAINING_COLUMNS[cost]]).astype("float64")
        xs, ys = costs.to_numpy(dtype="float64"), sign * values.to_numpy(dtype="float64")
        finals = (sign * named[score]).to_dict()
        for run, positions in grouping.positions_by_value(points["run"]).items():
            known = positions[np.isfinite(xs[positions]) & np.isfinite(ys[positions])]
            if xs[known].any():
                # A score that was computed after the training may lie beyond the curve.
                curves[run] = CostCurve(xs[known], ys[known], float(np.fmin(finals[run], ys[known].max())))
                tables[run] = table
    return curves, tables
