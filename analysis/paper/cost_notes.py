"""Say if a table or a figure compares costs that are estimated, counted unlike, or timed on different devices."""

from __future__ import annotations

from typing import TYPE_CHECKING

from structlearn.analysis.compare.training_costs import describe_estimate, describe_unequal_counts, name_cost
from structlearn.analysis.first_training import FIRST_TRAINING_COLUMNS
from structlearn.analysis.metric_columns import logged_modes
from structlearn.analysis.paper.comparison import COLUMN, group_by_cell
from structlearn.analysis.paper.device_notes import describe_devices
from structlearn.analysis.paper.notes import Note
from structlearn.analysis.paper.time_to_score import goal_cost, parse_goals, table_of_goal
from structlearn.analysis.records.column_table import COLUMNS
from structlearn.analysis.records.record_schema import MONITOR_ANSWER
from structlearn.analysis.run_costs import find_estimates

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping

    import pandas as pd

    from structlearn.analysis.paper.comparison import Comparison
    from structlearn.analysis.run_costs import Estimate, Table


def describe_totals(comparison: Comparison, scores: Iterable[str]) -> list[Note]:
    """Return the notes on the costs among the scores of a table or a figure."""
    cost_of = {column: cost for cost, column in FIRST_TRAINING_COLUMNS.items()}
    names = dict.fromkeys(cost_of.get(score, score) for score in scores)
    costs = [name for name in names if name in COLUMNS and (COLUMNS[name].axis or COLUMNS[name].is_timed)]
    runs, notes = comparison.finished, []
    for cost in costs:
        notes += describe_cost(comparison, cost, {None: runs["run"]})
        if cost in logged_modes(runs) and (runs[MONITOR_ANSWER] == "best").any():  # as for all that a script logs
            notes.append(Note.caveat("The costs that a script logs are those of its best epoch."))
    return notes


def describe_goal_costs(comparison: Comparison) -> list[Note]:
    """Return the notes on the cost of `--reach`, if that is given."""
    runs = comparison.finished
    uses: dict[Table | None, list[str]] = {}
    for column, goal in parse_goals(comparison).items():
        uses.setdefault(table_of_goal(comparison.records, goal), []).extend(runs.loc[runs[COLUMN] == column, "run"])
    return describe_cost(comparison, goal_cost(comparison), uses) if uses else []


def describe_cost(
    comparison: Comparison, cost: str, uses: Mapping[Table | None, Iterable[str]], *, with_unknown_devices: bool = False
) -> list[Note]:
    """Return the notes on one cost; none if every run has counted it alike.

    Args:
        comparison: The runs.
        cost: The name of the cost.
        uses: The runs whose cost is used along each table. The key None stands for their totals.
        with_unknown_devices: Whether to say, too, that the records name no device.
    """
    runs, notes = group_by_cell(comparison.finished), []
    for table, names in uses.items():
        estimates = find_estimates(comparison.records, runs[runs["run"].isin(set(names))], cost, table)
        notes += [note_estimate(estimate, runs) for estimate in estimates]
    unequal = describe_unequal_counts(runs, cost)
    notes += map(Note.caveat, unequal)
    if unequal and cost == "bytes_sent":
        notes.append(Note.advice("network_bytes counts all exchanges alike; give it in place of bytes_sent"))
    if COLUMNS[cost].is_timed:
        notes += describe_devices(comparison, with_unknown=with_unknown_devices)
    return notes


def note_estimate(estimate: Estimate, runs: pd.DataFrame) -> Note:
    """Return the note on an estimate among some runs with a `group`. No caption omits it."""
    name = name_cost(estimate.cost)
    subject = name.capitalize() if len(estimate.runs) == len(runs) else f"Some {name}"
    return Note.caveat(describe_estimate(estimate, runs), f"{subject} are estimates.")
