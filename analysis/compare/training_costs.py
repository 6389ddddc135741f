"""Put the points of curves against a cost, and say where the costs of some runs are estimated or counted unlike."""

import pandas as pd

from structlearn.analysis.first_training import FIRST_TRAINING_COLUMNS
from structlearn.analysis.records.record_schema import SERIES_COLUMN
from structlearn.analysis.run_costs import Estimate
from structlearn.analysis.what_ran import count_with_names, list_names


def describe_estimate(estimate: Estimate, runs: pd.DataFrame) -> str:
    """Return a sentence on an estimate. It names the `group` of its runs, unless it applies to all of these."""
    groups = runs.loc[runs["run"].isin(estimate.runs), "group"].tolist()
    whose = "" if len(groups) == len(runs) else f" in {len(groups)} of {len(runs)} runs ({list_names(groups)})"
    name = name_cost(estimate.cost)
    return f"{name[0].upper()}{name[1:]} are estimates{whose}: {estimate.method}."


def name_cost(cost: str) -> str:
    """Return a cost as the plural noun of a sentence."""
    return "training FLOPs" if cost == "compute" else cost.replace("_", " ")


def describe_unequal_counts(runs: pd.DataFrame, cost: str) -> list[tuple[str, str]]:
    """Return a sentence and a caption's clause if a cost does not mean the same for all of some runs with a `group`."""
    if cost == "bytes_sent" and _mixes_all_reduces_and_messages(runs):
        text = "An all-reduce sends up to twice its counted bytes; other messages count in full."
        return [(text, "an all-reduce sends up to twice the bytes that are counted for it")]
    series = zip(runs["group"], runs.get(SERIES_COLUMN, ()), strict=False)
    groups = [group for group, names in series if cost in names.splitlines()]
    if groups:
        text = f"Runs whose {name_cost(cost)} are a custom method's own series: {count_with_names(groups)}."
        return [(text, f"some methods count their {name_cost(cost)} in their own way")]
    return []


def _mixes_all_reduces_and_messages(runs: pd.DataFrame) -> bool:
    exchanges = runs[runs["world_size"] > 1].reindex(columns=["config.exchange.name", "config.exchange.mode"])
    names, modes = exchanges["config.exchange.name"], exchanges["config.exchange.mode"]
    averages = names.isin(["sync", "persyn"]) | (names.isin(["easgd"]) & modes.isin(["sync"]))
    sends = names.notna() & ~names.isin(["none"])
    # A record does not say which calls a custom exchange has made, so each is a kind of its own. So is `auto`.
    is_unknown = names.isin(["auto"]) | names.astype(str).str.contains(":")
    return len({*averages[sends & ~is_unknown], *names[is_unknown]}) > 1


def against_cost(
    runs: pd.DataFrame, points: pd.DataFrame, costs: "pd.Series[float]", cost: str, *, with_first_training: bool = False
) -> tuple[pd.DataFrame, list[str]]:
    """Return some points with a cost as their `epoch`, and sentences on the runs that have none.

    Args:
        runs: Runs from `group_runs`.
        points: Their rows of `Records.epochs` or `Records.steps`.
        costs: What `spent` returns for that table.
        cost: The name of the cost.
        with_first_training: Whether to add the cost of each run's first training.
    """
    values = costs[points.index]
    if with_first_training:
        values = values + points["run"].map(runs.set_index("run")[FIRST_TRAINING_COLUMNS[cost]]).astype("float64")
    totals, notes = values.groupby(points["run"]).max(), []
    reasons = {f"whose {name_cost(cost)} are unknown": totals.isna(), f"with 0 {name_cost(cost)}": totals == 0}
    which = " with the first training" if with_first_training else ""
    for reason, applies in reasons.items():
        groups = runs.loc[runs["run"].isin(totals.index[applies]), "group"].tolist()
        if groups:
            notes.append(f"Runs {reason} have no curve{which}: {count_with_names(groups)}.")
    return points.assign(epoch=values)[values.notna() & points["run"].isin(totals.index[totals > 0])], notes
