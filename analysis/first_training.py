"""What was spent before a run began, if it starts from the model of another variant's run."""

from typing import TYPE_CHECKING, Final

from structlearn.analysis.records.column_table import Role, names_of

if TYPE_CHECKING:
    import pandas as pd

FIRST_TRAINING_COLUMNS: Final = {cost: f"first_training_{cost}" for cost in names_of(Role.COST)}
"""For each cost, the column of `Records.runs` with that of the first training. They exist if any run has one."""
FIRST_TRAINING_ESTIMATES: Final = "first_training_estimates"
"""The column beside them with a line for each of these costs that is an estimate."""
WITH_FIRST_TRAINING: Final = "with first training"
FIRST_TRAINING_NOTE: Final = "The first training is that of the model from which a run starts."


def has_first_training(runs: "pd.DataFrame") -> bool:
    """Return whether any of these runs starts from the model of another run."""
    column = FIRST_TRAINING_COLUMNS["steps"]
    return column in runs and bool((runs[column] != 0).any())


def total_column(cost: str) -> str:
    """Return the name of a cost that includes the first training."""
    return f"{cost}_with_first_training"


def add_total(runs: "pd.DataFrame", cost: str) -> "pd.DataFrame":
    """Return the runs with the `total_column` of one of their costs, if any of them has a first training."""
    if not has_first_training(runs):
        return runs
    return runs.assign(**{total_column(cost): runs[cost] + runs[FIRST_TRAINING_COLUMNS[cost]]})
