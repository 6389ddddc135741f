"""Doubts on one score or cost: it is estimated, or was not measured alike for all runs. They may favor any row."""

from collections.abc import Mapping, Sequence
from dataclasses import replace

import pandas as pd

from structlearn.analysis.compare.device_kinds import UNKNOWN_DEVICE, device_kinds
from structlearn.analysis.compare.training_costs import describe_estimate, describe_unequal_counts, name_cost
from structlearn.analysis.compare.unlike_scores import describe_unlike_scores
from structlearn.analysis.evaluated_scores import find_evaluation_doubts
from structlearn.analysis.load import Records
from structlearn.analysis.metric_columns import logged_modes
from structlearn.analysis.paper.doubts.doubt import Doubt, Kind
from structlearn.analysis.records.record_schema import MONITOR_ANSWER
from structlearn.analysis.run_costs import Estimate, Table, find_estimates
from structlearn.analysis.what_ran import list_names


def find_score_doubts(records: Records, column: str, runs: pd.DataFrame, score: str) -> list[Doubt]:
    """Return the doubts on a score of the finished runs of one column, which sentences name by their `group`."""
    evaluated = replace(records, evaluations=records.evaluations[records.evaluations["score"] == score])
    found = describe_unlike_scores(records, runs, score) + find_evaluation_doubts(evaluated, runs[runs[score].notna()])
    return [Doubt(Kind.SCORES, text, clause, column) for text, clause in found]


def find_cost_doubts(
    records: Records, runs: pd.DataFrame, cost: str, tables: Mapping[str, Table | None]
) -> list[Doubt]:
    """Return the doubts on a cost; none if every run has counted it alike.

    Args:
        records: Records that have the runs.
        runs: Runs with a `group`.
        cost: The name of the cost.
        tables: The table along which the cost of a run is used, or None for its total. Other runs' costs are not used.
    """
    doubts = []
    for table in dict.fromkeys(tables.values()):
        used = runs[runs["run"].isin([run for run in tables if tables[run] == table])]
        doubts += [doubt_estimate(estimate, runs) for estimate in find_estimates(records, used, cost, table)]
    doubts += [Doubt(Kind.COUNTING, *found) for found in describe_unequal_counts(runs, cost)]
    if None in tables.values() and cost in logged_modes(runs) and (runs[MONITOR_ANSWER] == "best").any():
        text = "The costs that a script logs are those of its best epoch."
        doubts.append(Doubt(Kind.COUNTING, text, "costs are counted until each run's best epoch"))
    return doubts


def doubt_estimate(estimate: Estimate, runs: pd.DataFrame) -> Doubt:
    """Return the doubt on an estimate among some runs with a `group`."""
    if estimate.cost == "compute":
        clause = "training FLOPs are estimated as three times those of the forward pass, without the optimizer"
        return Doubt(Kind.COMPUTE, describe_estimate(estimate, runs), clause, is_expected=True)
    subject = f"{'the' if len(estimate.runs) == len(runs) else 'some'} {name_cost(estimate.cost)}"
    return Doubt(Kind.ESTIMATE, describe_estimate(estimate, runs), f"{subject} are estimates")


def find_device_doubts(records: Records, columns: Sequence[pd.DataFrame], *, with_unknown: bool) -> list[Doubt]:
    """Return a doubt if devices differ within the runs of a column; `with_unknown`, also if the records cannot tell."""
    found = [device_kinds(records, runs) for runs in columns]
    mixed = [kind for kinds in found if len(kinds) > 1 for kind in kinds]
    if mixed:
        text = f"Seconds are from different devices ({list_names(mixed)})."
        return [Doubt(Kind.DEVICES, text, "times were measured on different devices")]
    if with_unknown and [UNKNOWN_DEVICE] in found:
        return [
            Doubt(
                Kind.DEVICES,
                "The devices were not recorded, and may differ.",
                "the runs may have used different devices",
            )
        ]
    return []
