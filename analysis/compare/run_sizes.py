"""The models of runs that were pruned to several sizes, one after another."""

import pandas as pd

from structlearn.analysis.load import Records
from structlearn.analysis.plots.drawing import abbreviate_number
from structlearn.analysis.records.column_table import follows_selected_epoch
from structlearn.analysis.records.stored_scores import fill_evaluated_scores


def size_scores(records: Records) -> pd.DataFrame:
    """Return one row for each run and finished size: `size`, and the row of `Records.epochs` for its selected model."""
    sizes = records.sizes.rename(columns={"answer_epoch": "epoch"}).astype({"run": object})
    rows = sizes.merge(records.epochs.astype({"run": object}), on=["run", "epoch"])
    return fill_evaluated_scores(rows, "epoch", records.evaluations)


def split_by_size(runs: pd.DataFrame, records: Records) -> pd.DataFrame:
    """Return runs from `group_runs` with a row for each of a run's sizes, which then counts as a setting."""
    scores = size_scores(records)
    scores = scores[scores["run"].isin(runs["run"])].reset_index(drop=True)
    if scores.empty:
        return runs
    rows = scores[["run"]].merge(runs.astype({"run": object}), on="run", how="left")
    for name in scores.columns.intersection(rows.columns):
        if name.endswith("_task_loss"):  # without a custom loss, `runs` has the loss there
            rows[name] = scores[name].fillna(scores[name.replace("_task", "")]).where(rows[name].notna())
        elif follows_selected_epoch(name):
            rows[name] = scores[name]
    prefix = rows["group"] + ", " if len(set(runs["group"])) > 1 else ""
    rows["group"] = prefix + scores["size"].map(lambda size: f"size {abbreviate_number(size)}")
    return pd.concat([runs[~runs["run"].isin(rows["run"])], rows], ignore_index=True)
