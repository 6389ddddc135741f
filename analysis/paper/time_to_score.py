"""What runs had spent when they first reached a score: the option `--reach`."""

import math
from collections.abc import Sequence
from dataclasses import dataclass

import pandas as pd

from structlearn.analysis.compare.counted_evaluations import could_be_result
from structlearn.analysis.load import Records
from structlearn.analysis.metric_columns import ACCURACIES
from structlearn.analysis.paper.claims import Claim, Lead
from structlearn.analysis.paper.comparison import COLUMN, Comparison
from structlearn.analysis.plots.drawing import metric_name
from structlearn.analysis.plots.learning_curves import measured
from structlearn.analysis.records.column_table import COLUMNS
from structlearn.analysis.report_options import OptionError, split_words, unknown_value_error
from structlearn.analysis.run_costs import Table, spent


@dataclass(frozen=True)
class Goal:
    """A value that a curve is to reach."""

    score: str
    value: float

    @property
    def text(self) -> str:
        """The value as a table shows it."""
        return f"{100 * self.value:g} %" if self.score in ACCURACIES else f"{self.value:g}"

    def __str__(self) -> str:
        return f"a {metric_name(self.score)} of {self.text}"


def parse_goals(comparison: Comparison) -> dict[str, Goal]:
    """Return the goal of each column; none without `--reach`. Raises OptionError."""
    words, tasks = split_words(comparison.options.reach, distinct=False), comparison.tasks
    if len(words) == 1:
        words *= len(tasks)
    if words and len(words) != len(tasks):
        several = f", or one for each of {'; '.join(tasks)}" if len(tasks) > 1 else ""
        raise OptionError(f"--reach: got {len(words)} values; give one{several}")
    goals = {}
    for word, (column, task) in zip(words, tasks.items(), strict=False):
        name, _, text = word.rpartition("=")
        score = name.strip() or task.chosen_by
        try:
            value = float(text.removesuffix("%"))
        except ValueError:
            value = math.nan
        if text.endswith("%") and not score.endswith("(%)"):
            value /= 100
        if not math.isfinite(value):
            raise OptionError(f"--reach: got {word!r}; give a value or NAME=VALUE, such as 0.95 or train_loss=0.1")
        if score in ACCURACIES and not 0 <= value <= 1:
            raise OptionError(f"--reach: got {word!r}; an accuracy lies between 0 and 1, so write 0.95 or 95%")
        goals[column] = Goal(score, value)
    return goals


def goal_cost(comparison: Comparison) -> str:
    """Return the cost that `--reach` counts."""
    return comparison.options.x or "seconds"


def claim_goal(comparison: Comparison, column: str, goal: Goal, leads: Sequence[Lead]) -> Claim:
    """Return the claim of a column's cost to its goal."""
    runs = comparison.finished.loc[comparison.finished[COLUMN] == column, "run"]
    tables = dict.fromkeys(runs, table_of_goal(comparison.records, goal))
    return Claim(column, goal.score, goal_cost(comparison), leads, tables)


def table_of_goal(records: Records, goal: Goal) -> Table:
    """Return the table in which a goal is sought: the epochs, unless only the steps have its score."""
    in_epochs, in_steps = (
        goal.score in points and points[goal.score].notna().any() for points in (records.epochs, records.steps)
    )
    return "steps" if in_steps and not in_epochs else "epochs"


def spent_until(comparison: Comparison, column: str, goal: Goal, cost: str, direction: str) -> "pd.Series[float]":
    """Return the cost of a goal for each finished run of a column: infinite if it never got there, NaN if unknown.

    Raises:
        OptionError: If no run has such a curve or such a cost, or if the score's direction is unknown.
    """
    records, runs = comparison.records, comparison.finished[comparison.finished[COLUMN] == column]
    epochs = records.epochs
    if goal.score in {"valid_task_loss", "test_task_loss"}:  # runs without a custom loss have it as their loss
        epochs = epochs.assign(**{goal.score: epochs[goal.score].fillna(epochs[goal.score.replace("task_", "")])})
    known = [*measured(epochs, records.runs), *measured(records.steps, records.runs)]
    table = table_of_goal(records, goal)
    points = records.steps if table == "steps" else epochs
    if goal.score not in points or points[goal.score].isna().all():
        raise unknown_value_error("--reach: no such curve", goal.score, known or ["none, as the runs have no curves"])
    if not direction and len(runs):
        raise OptionError(
            f"--reach: it is unknown whether a lower or a higher {goal.score} is better; give --metric "
            f"{goal.score}=min or {goal.score}=max, or another score"
        )
    costs, scores = spent(records, table, cost), points[goal.score]
    if costs.isna().all():
        raise OptionError(f"--reach: the {cost} of the runs are unknown; that needs {COLUMNS[cost].needs}")
    gains = scores - goal.value if direction == "max" else goal.value - scores
    reached = gains >= -1e-7 * abs(goal.value)  # scores may have been computed in single precision
    reached &= could_be_result(records, points)
    first = costs.where(reached, math.inf)[scores.notna() & costs.notna()].groupby(points["run"]).min()
    return runs["run"].map(first).astype("float64")
