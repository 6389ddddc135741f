"""The tokens or the steps that the finished runs of a ladder have taken."""

import pandas as pd

from structlearn.analysis.first_training import FIRST_TRAINING_COLUMNS, has_first_training
from structlearn.analysis.paper.comparison import Comparison
from structlearn.analysis.records.column_table import COLUMNS
from structlearn.analysis.report_options import OptionError
from structlearn.analysis.run_costs import total_spent
from structlearn.analysis.what_ran import is_script


def read_lengths(comparison: Comparison, cost: str) -> "tuple[pd.Series[float], bool]":
    """Return a cost of each finished run with any first training, and whether it was counted. Raises OptionError.

    Unless all scripts have logged it, their key of that name stands in for it. The two may have different units.
    """
    runs, key = comparison.finished, comparison.names.length_key
    counted = runs["run"].map(total_spent(comparison.records, cost))
    if is_script(runs).any() and key == f"config.{cost}" and not (counted > 0).all():
        return runs[key].astype("float64"), False
    if not (counted > 0).any():
        raise OptionError(f"--against: the {cost} of the runs are unknown; that needs {COLUMNS[cost].needs}")
    return with_first_training(runs, counted.where(counted > 0), cost), True


def with_first_training(runs: pd.DataFrame, totals: "pd.Series[float]", cost: str) -> "pd.Series[float]":
    """Add to a cost of some runs that of the models from which they start."""
    return totals + runs[FIRST_TRAINING_COLUMNS[cost]] if has_first_training(runs) else totals
