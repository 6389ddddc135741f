"""Compare runs that successive halving has paused with the others, after the same number of epochs."""

from typing import TYPE_CHECKING

import numpy as np
import pandas as pd

from structlearn.analysis.formatting import format_frame
from structlearn.analysis.grouping import has_diverged, rung_epochs
from structlearn.analysis.seed_statistics import summarize_by_setting
from structlearn.analysis.setting_labels import SettingLabels

if TYPE_CHECKING:
    from structlearn.analysis.compare.comparable_runs import ComparableRuns


def scores_at_epoch(runs: pd.DataFrame, epochs: pd.DataFrame, measure: str, epoch: int) -> "pd.Series[float]":
    """Return each run's score at an epoch; NaN if the run has not reached it, or has diverged by then.

    As in halving itself, a run that finished earlier counts with its final score.
    """
    if measure in {"valid_task_loss", "test_task_loss"}:  # runs without a custom loss have it as their loss
        epochs = epochs.assign(**{measure: epochs[measure].fillna(epochs[measure.replace("task_", "")])})
    reached = epochs[epochs["epoch"] <= epoch].reindex(columns=["run", measure])  # a script may log it only by step
    last = reached.groupby("run")[measure].last()
    scores = runs["run"].map(last).astype("float64")
    scores = scores.where(runs["epochs"] >= epoch, runs[measure].where(runs["state"] == "done"))
    return scores.mask((has_diverged(runs) | runs[measure].isna()) & (runs["epochs"] <= epoch))


def rung_table(task: "ComparableRuns", epochs: pd.DataFrame) -> pd.DataFrame:
    """Return one row per setting and rung that it has reached, and for the last epoch of the longest run.

    A row has the mean and standard deviation of the score over the runs that got that far. Rows are sorted by epoch,
    descending, and then from best to worst.
    """
    runs, measure = task.runs, task.chosen_by
    parts = []
    for epoch in sorted({*rung_epochs(runs), int(runs["epochs"].max())}, reverse=True):
        scores = scores_at_epoch(runs, epochs, measure, epoch)
        reached = np.isfinite(scores)
        part = summarize_by_setting(scores[reached], runs["group"][reached])
        parts.append(part.sort_values("mean", ascending=not task.high, kind="stable").assign(epoch=epoch))
    table = pd.concat(parts).reset_index()[["group", "epoch", "count", "mean", "std"]]
    return table.set_axis(["group", "epoch", "runs", measure, f"{measure}_std"], axis=1)


def format_rung_table(table: pd.DataFrame, measure: str) -> pd.DataFrame:
    """Format a `rung_table` for display, with one column per epoch."""
    texts = format_frame(table[[measure, f"{measure}_std"]], SettingLabels()).iloc[:, 0]
    if len(set(table["runs"])) > 1:
        texts += " (n = " + table["runs"].astype(str) + ")"
    wide = pd.DataFrame({"group": table["group"].unique()})
    for epoch, part in table.assign(text=texts).groupby("epoch"):
        wide[f"epoch {epoch}"] = wide["group"].map(part.set_index("group")["text"]).fillna("")
    return wide
