"""What runs had spent at each point of their curves: seconds, samples, or bytes sent to other ranks."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

import numpy as np
import pandas as pd

from structlearn.analysis.first_training import FIRST_TRAINING_COLUMNS
from structlearn.analysis.logged_values import logged_column
from structlearn.analysis.what_ran import list_names

if TYPE_CHECKING:
    from structlearn.analysis.load import Records

COST_TITLES: Final = {"seconds": "training time (s)", "samples": "training samples", "bytes_sent": "bytes sent"}
COST_NEEDS: Final = {
    "seconds": "records with the time of each score",
    "samples": "runs whose batch and ranks never changed, or a script that logs samples with its scores",
    "bytes_sent": "runs on a constant number of ranks above one, or a script that logs bytes_sent with its scores",
}


def total_bytes_sent(records: Records) -> pd.Series[float]:
    """Return what all ranks of each run have sent, by its name; NaN if its ranks changed, which loses counts."""
    runs = records.runs.set_index("run")
    totals = records.exchange.groupby("run")["bytes_sent"].sum().reindex(runs.index).astype("float64")
    totals = totals.mask(runs.index.isin(records.resized["run"]))
    logged = logged_column(runs.columns, "bytes_sent")
    for table in (records.epochs, records.steps):
        if logged in table:
            totals = table.groupby("run")[logged].max().reindex(runs.index).fillna(totals)
    return totals


def spent(records: Records, points: pd.DataFrame, cost: str) -> pd.Series[float]:
    """Return a cost up to each of some runs' rows of `Records.epochs` or `Records.steps`; NaN where it is unknown."""
    values = pd.Series(np.nan, index=points.index)
    if cost == "samples":
        runs = records.runs.set_index("run")
        changes = records.changes[records.changes["key"].isin(["data.batch_size", "accumulate"])]
        batches = (runs["samples_per_second"] * runs["seconds"] / runs["steps"]).round()
        batches = batches.mask(runs.index.isin([*records.resized["run"], *changes["run"]]))
        values = points["step"] * points["run"].map(batches).astype("float64")
    elif cost == "bytes_sent" and "parameters" in points:
        by_run = points.groupby("run")
        steps = by_run["step"].diff().fillna(points["step"])
        sizes = by_run["parameters"].shift().fillna(points["parameters"])  # an epoch's row has the size after its cut
        traffic = (steps * sizes).groupby(points["run"])
        totals = points["run"].map(total_bytes_sent(records)).astype("float64")
        values = (totals * traffic.cumsum() / traffic.transform("sum")).round()
    recorded = logged_column(points.columns, cost)
    return points[recorded].fillna(values) if recorded in points else values


def first_training_costs(records: Records) -> dict[str, list[float]]:
    """Return the `FIRST_TRAINING_COLUMNS`. A model that itself began with another one counts with both trainings."""
    costs = records.runs.set_index("run")[["seconds", "steps", "epochs"]].astype("float64")
    costs["samples"] = spent(records, records.epochs, "samples").groupby(records.epochs["run"]).max()
    costs["bytes_sent"] = total_bytes_sent(records)
    chains, columns = records.study.first_trainings(), {}
    for cost, column in FIRST_TRAINING_COLUMNS.items():
        cost_of = costs[cost].to_dict()
        columns[column] = [
            sum((cost_of.get(first, np.nan) for first in chains.get(run, ())), 0.0) for run in costs.index
        ]
    return columns


def describe_estimate(records: Records, cost: str) -> list[str]:
    """Return a sentence on how `spent` estimates a cost, if it does."""
    if cost != "bytes_sent" or not records.exchange["bytes_sent"].any():
        return []
    return [
        (
            "Bytes before a run's end are estimates: the total of its ranks is divided among the epochs by their steps "
            "and the model's size."
        )
    ]


def against_cost(
    records: Records, runs: pd.DataFrame, points: pd.DataFrame, cost: str, *, with_first_training: bool = False
) -> tuple[pd.DataFrame, list[str]]:
    """Return the points of runs from `group_runs` with a cost as their `epoch`, and sentences for the caption."""
    values = spent(records, points, cost)
    if with_first_training:
        values = values + points["run"].map(runs.set_index("run")[FIRST_TRAINING_COLUMNS[cost]]).astype("float64")
    totals = values.groupby(points["run"]).max()
    notes = describe_estimate(records, cost)
    reasons = {f"whose {cost} are unknown": totals.isna(), f"with 0 {cost}": totals == 0}
    which = " with the first training" if with_first_training else ""
    for reason, applies in reasons.items():
        groups = runs.loc[runs["run"].isin(totals.index[applies]), "group"].tolist()
        if groups:
            notes.append(f"Runs {reason.replace('_', ' ')} have no curve{which}: {len(groups)} ({list_names(groups)}).")
    return points.assign(epoch=values)[values.notna() & points["run"].isin(totals.index[totals > 0])], notes
