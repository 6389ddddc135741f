"""What runs had spent at each point of their curves: steps, seconds, samples, or bytes sent to other ranks."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from structlearn.analysis.first_training import FIRST_TRAINING_COLUMNS
from structlearn.analysis.run_costs import spent
from structlearn.analysis.what_ran import list_names

if TYPE_CHECKING:
    import pandas as pd

    from structlearn.analysis.load import Records

COST_TITLES: Final = {
    "seconds": "training time (s)",
    "samples": "training samples",
    "bytes_sent": "bytes sent",
    "steps": "training steps",
}
COST_NEEDS: Final = {
    "seconds": "records with the time of each score",
    "samples": "runs whose batch and ranks never changed, or a script that logs samples with its scores",
    "bytes_sent": "runs on a constant number of ranks above one, or a script that logs bytes_sent with its scores",
    "steps": "runs of structlearn train, or a script that logs its scores with a step",
}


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


def describe_unequal_counts(runs: pd.DataFrame, cost: str) -> list[str]:
    """Return a sentence if some runs may count an all-reduce's values, and others whole messages."""
    if cost != "bytes_sent":
        return []
    exchanges = runs[runs["world_size"] > 1].reindex(columns=["config.exchange.name", "config.exchange.mode"])
    names, modes = exchanges["config.exchange.name"], exchanges["config.exchange.mode"]
    averages = names.isin(["sync", "persyn"]) | (names.isin(["easgd"]) & modes.isin(["sync"]))
    sends = names.notna() & ~names.isin(["none"])
    # A record does not say which calls a custom exchange has made, so each is a kind of its own. So is `auto`.
    is_unknown = names.isin(["auto"]) | names.astype(str).str.contains(":")
    kinds = {*averages[sends & ~is_unknown], *names[is_unknown]}
    if len(kinds) < 2:
        return []
    return ["An all-reduce sends up to twice its counted bytes; other messages count in full."]


def against_cost(
    records: Records, runs: pd.DataFrame, points: pd.DataFrame, cost: str, *, with_first_training: bool = False
) -> tuple[pd.DataFrame, list[str]]:
    """Return the points of runs from `group_runs` with a cost as their `epoch`, and sentences for the caption."""
    values = spent(records, points, cost)
    if with_first_training:
        values = values + points["run"].map(runs.set_index("run")[FIRST_TRAINING_COLUMNS[cost]]).astype("float64")
    totals = values.groupby(points["run"]).max()
    notes = describe_estimate(records, cost) + describe_unequal_counts(runs, cost)
    reasons = {f"whose {cost} are unknown": totals.isna(), f"with 0 {cost}": totals == 0}
    which = " with the first training" if with_first_training else ""
    for reason, applies in reasons.items():
        groups = runs.loc[runs["run"].isin(totals.index[applies]), "group"].tolist()
        if groups:
            notes.append(f"Runs {reason.replace('_', ' ')} have no curve{which}: {len(groups)} ({list_names(groups)}).")
    return points.assign(epoch=values)[values.notna() & points["run"].isin(totals.index[totals > 0])], notes
