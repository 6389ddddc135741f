"""Read what runs have spent, which of that is estimated, and what the models from which they start have cost."""

from typing import Any, Final, Literal, NamedTuple, Protocol

import numpy as np
import pandas as pd

from structlearn.analysis.first_training import FIRST_TRAINING_COLUMNS, FIRST_TRAINING_ESTIMATES
from structlearn.analysis.logged_values import logged_column
from structlearn.analysis.records.cost_estimates import METHODS
from structlearn.analysis.records.sweep_files import Study

Table = Literal["epochs", "steps", "consensus"]
"""The frame of `Records` whose rows are the points of a curve."""
_INTERPOLATED: Final = "within an epoch, they are interpolated by step"


class CostRecords(Protocol):
    """The parts of `Records` that tell the costs. `load` imports this module, which therefore cannot name them."""

    @property
    def runs(self) -> pd.DataFrame: ...  # noqa: D102

    @property
    def epochs(self) -> pd.DataFrame: ...  # noqa: D102

    @property
    def steps(self) -> pd.DataFrame: ...  # noqa: D102

    @property
    def consensus(self) -> pd.DataFrame: ...  # noqa: D102

    @property
    def estimates(self) -> pd.DataFrame: ...  # noqa: D102

    @property
    def exchange(self) -> pd.DataFrame: ...  # noqa: D102

    @property
    def resized(self) -> pd.DataFrame: ...  # noqa: D102

    @property
    def study(self) -> Study: ...  # noqa: D102


class Estimate(NamedTuple):
    """A cost that a table or a figure uses, and that the records of some of its runs have not counted.

    Attributes:
        cost: The name of the cost.
        method: How it was estimated, in words.
        runs: The names of these runs.
    """

    cost: str
    method: str
    runs: list[str]


def total_spent(records: CostRecords, cost: str) -> "pd.Series[float]":
    """Return a cost of each whole run, by its name: as it was counted or logged, or else estimated, or else NaN."""
    runs = records.runs.set_index("run")
    totals = _bytes_of_ranks(records) if cost == "bytes_sent" else runs.reindex(columns=[cost])[cost].astype("float64")
    logged = logged_column(runs.columns, cost)
    if logged != cost:
        for table in (records.epochs, records.steps):
            if logged in table:
                totals = table.groupby("run")[logged].max().reindex(runs.index).fillna(totals)
    if cost in records.estimates:
        last = records.estimates.drop_duplicates("run", keep="last")  # an earlier row is no total
        totals = totals.fillna(last.set_index("run")[cost])
    return totals


def _bytes_of_ranks(records: CostRecords) -> "pd.Series[float]":
    """Return what all ranks of each run have sent; NaN if its ranks changed, which loses counts."""
    names = pd.Index(records.runs["run"])
    totals = records.exchange.groupby("run")["bytes_sent"].sum().reindex(names).astype("float64")
    return totals.mask(names.isin(records.resized["run"]))


def samples_per_step(runs: pd.DataFrame) -> "pd.Series[float]":
    """Return the mean number of samples in a step of each run, on all of its ranks; NaN if it is unknown."""
    return (runs["samples_per_second"] * runs["seconds"] / runs["steps"]).round()


def spent(records: CostRecords, table: Table, cost: str) -> "pd.Series[float]":
    """Return a cost up to each row of a table: as it was counted or logged, or else estimated, or else NaN."""
    points: pd.DataFrame = getattr(records, table)
    if cost == "steps":  # a script that logs only epochs has no step above 0
        return points["step"].astype("float64").where(points.groupby("run")["step"].transform("max") > 0)
    recorded = _recorded(points, cost)
    if table != "epochs":
        return recorded.fillna(_interpolate_by_step(records, table, cost))
    if cost not in records.estimates:
        return recorded
    estimates = records.estimates.set_index(["run", "epoch"])[cost]
    estimated = estimates.reindex(pd.MultiIndex.from_frame(points[["run", "epoch"]]))
    return recorded.fillna(estimated.set_axis(points.index))


def _recorded(points: pd.DataFrame, cost: str) -> "pd.Series[float]":
    """Return the values that records have. In a study of runs and scripts, those of the scripts may be renamed."""
    values = pd.Series(np.nan, index=points.index)
    for name in (logged_column(points.columns, cost), cost):
        if name in points:
            values = values.fillna(points[name])
    return values


def _interpolate_by_step(records: CostRecords, table: Table, cost: str) -> "pd.Series[float]":
    """Return a cost for the rows of a table by step, for each run that has it only at the ends of its epochs."""
    steps: pd.DataFrame = getattr(records, table)
    values = np.full(len(steps), np.nan)
    # A change of the ranks renumbers the steps.
    skipped = {*steps.loc[_recorded(steps, cost).notna(), "run"].unique(), *records.resized["run"]}
    ends = records.epochs[["run", "step"]].assign(cost=spent(records, "epochs", cost)).dropna()
    rows_of = steps.groupby("run").indices
    for run, known in ends[ends["run"].isin(rows_of.keys() - skipped)].groupby("run"):
        positions = np.array([0, *known["step"]])
        if (np.diff(positions) > 0).all():  # a script need not number the steps of its epochs
            rows = rows_of[run]
            values[rows] = np.interp(steps["step"].iloc[rows], positions, [0, *known["cost"]], right=np.nan)
    return pd.Series(values, index=steps.index)


def find_estimates(records: CostRecords, runs: pd.DataFrame, cost: str, table: Table | None = None) -> list[Estimate]:
    """Return the estimates in a cost of some runs, and in that of their first trainings.

    Args:
        records: Records that have these runs.
        runs: Some rows of `Records.runs`.
        cost: A cost, or `samples_per_second`.
        table: The table along which the cost is used, as by `spent`. Without one, only the runs' totals are.
    """
    if cost == "samples_per_second":
        uncounted = records.runs.loc[records.runs["samples"].isna() & records.runs[cost].notna(), "run"]
        cost, is_estimated = "samples", runs["run"].isin(uncounted)
    else:
        is_estimated = runs["run"].isin(_estimated_runs(records, cost, table))
        if FIRST_TRAINING_ESTIMATES in runs:
            is_estimated |= np.array([cost in text.splitlines() for text in runs[FIRST_TRAINING_ESTIMATES]], bool)
    masks = {METHODS.get(cost, ""): is_estimated}
    if table is not None and table != "epochs" and cost != "steps":
        interpolated = getattr(records, table).loc[_interpolate_by_step(records, table, cost) > 0, "run"]
        masks[_INTERPOLATED] = runs["run"].isin(interpolated.unique())
    found = [Estimate(cost, method, runs.loc[mask, "run"].tolist()) for method, mask in masks.items() if mask.any()]
    if cost == "compute":
        found += find_estimates(records, runs[is_estimated], "samples")
    return found


def _estimated_runs(records: CostRecords, cost: str, table: Table | None) -> set[str]:
    """Return the runs that have an estimate of a cost. That a run has sent nothing is certain, as is its total."""
    if cost not in records.estimates or (cost == "bytes_sent" and table is None):
        return set()
    return set(records.estimates.loc[records.estimates[cost] > 0, "run"])


def first_training_costs(records: CostRecords) -> dict[str, list[Any]]:
    """Return the `FIRST_TRAINING_COLUMNS` and `FIRST_TRAINING_ESTIMATES`.

    A model that itself began with another one counts with both trainings.
    """
    first_trainings = records.study.first_trainings()
    chains = [first_trainings.get(run, ()) for run in records.runs["run"]]
    columns: dict[str, list[Any]] = {}
    for cost, column in FIRST_TRAINING_COLUMNS.items():
        cost_of = total_spent(records, cost).to_dict()
        columns[column] = [sum((cost_of.get(first, np.nan) for first in chain), 0.0) for chain in chains]
    estimated = {cost: _estimated_runs(records, cost, None) for cost in FIRST_TRAINING_COLUMNS}
    columns[FIRST_TRAINING_ESTIMATES] = [
        "\n".join(cost for cost, runs in estimated.items() if not runs.isdisjoint(chain)) for chain in chains
    ]
    return columns
