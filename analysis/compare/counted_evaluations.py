"""The evaluations that count for the cost of a score: those of a model that could be its run's result."""

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    import pandas as pd

    from structlearn.analysis.load import Records


def could_be_result(records: "Records", points: "pd.DataFrame") -> "pd.Series[bool]":
    """Return a mask of some rows of `Records.epochs` or `Records.steps`, without those that the marks rule out.

    A result comes from the last tier of the last level. If that is tier 0, it is the last epoch.
    """
    marks = records.marks
    last = marks.groupby("run").transform("last")
    has_last_tier = (marks["level"] == last["level"]) & (marks["tier"] == last["tier"]) & (marks["tier"] > 0)
    starts = marks[has_last_tier | (marks["epoch"] == last["epoch"])].drop_duplicates("run")
    first_steps = starts[starts["epoch"] > 1].merge(records.epochs[["run", "epoch", "step"]]).set_index("run")["step"]
    return ~(points["step"] < points["run"].map(first_steps).astype("float64"))
