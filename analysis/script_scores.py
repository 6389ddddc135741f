"""The scores by which the runs of scripts are compared: those of each run's best epoch, or its last ones."""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING

import numpy as np

from structlearn.analysis.metric_columns import higher_is_better, logged_modes
from structlearn.analysis.records.record_schema import LOGGED, MONITOR, MONITOR_ANSWER, SELECTED_EPOCH
from structlearn.arguments.selected_epoch import Rule, select_rows

if TYPE_CHECKING:
    import pandas as pd

    from structlearn.analysis.load import Records


def select_best_scores(records: Records) -> Records:
    """Return the records with each script's scores from its best epoch, as the report compares them.

    This applies to runs whose `monitor_answer` is `best`, unless their last monitor is not finite. A name that was
    first logged after that epoch, such as a final test score, keeps its last value. If the monitor was logged by step,
    the best step counts.
    """
    if MONITOR_ANSWER not in records.runs:
        return records
    runs, names = records.runs.copy(), list(logged_modes(records.runs))
    chosen = runs[runs[MONITOR_ANSWER] == "best"]
    for monitor, group in chosen.groupby(MONITOR):
        column = str(monitor)
        rule = Rule("best", column, "max" if higher_is_better(group, column) else "min")
        pending = group.loc[np.isfinite(group[column]), "run"]
        for table in (records.epochs, records.steps):
            if column not in table:
                continue
            rows = _rows_until_best(table[table["run"].isin(pending)], rule)
            latest = rows.groupby("run").last()
            for name in filter(latest.columns.__contains__, names):
                runs[name] = runs["run"].map(latest[name]).astype("float64").fillna(runs[name])
            if table is records.epochs:
                epochs = runs["run"].map(latest["epoch"]).fillna(runs[SELECTED_EPOCH])
                runs[SELECTED_EPOCH] = epochs.astype("int64")
                runs["best_epoch"] = runs["best_epoch"].mask(runs["run"].isin(latest.index), epochs)
            pending = pending[~pending.isin(latest.index)]
    return replace(records, runs=runs)


def _rows_until_best(table: pd.DataFrame, rule: Rule) -> pd.DataFrame:
    """Return each run's rows up to the one that a rule selects; none if it has no finite monitor."""
    columns = {name: table[name].to_numpy() for name in (rule.monitor, "valid_loss") if name in table}
    kept: list[int] = []
    for rows in table.groupby("run").indices.values():
        (selection,) = select_rows(rule, {name: values[rows] for name, values in columns.items()})
        if selection.is_best:
            kept.extend(rows[: selection.row + 1])
    return table.iloc[kept]


def describe_compared_scores(runs: pd.DataFrame) -> str:
    """Return a sentence that says which of a run's scores is shown; nothing if all are those of a selected model."""
    is_script = runs[LOGGED] != "" if LOGGED in runs else np.zeros(len(runs), dtype=bool)
    answers = set(runs.loc[is_script, MONITOR_ANSWER]) if is_script.any() else set()
    if "config.answer" in runs:
        lacks_validation = runs["valid_loss"].isna() & runs["test_loss"].notna() & (runs["failed"] == "")
        selected = runs["config.answer"].mask(lacks_validation, "last")[~is_script]
        if (selected == "last").any():
            answers |= set(selected.dropna())
    if answers >= {"best", "last"}:
        return " Some runs are scored at their best epoch, and others at the end of training."
    if "best" in answers:
        return " Each run is scored at its best epoch."
    return " Each run is scored at the end of training." if "last" in answers else ""
