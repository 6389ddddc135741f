"""Finds the reasons why the scores of one column cannot be compared."""

import pandas as pd

from structlearn.analysis.load import Records


def describe_unlike_scores(
    records: Records, runs: pd.DataFrame, score: str
) -> list[tuple[str, str]]:
    """Returns a whole and a brief sentence for each reason why scores differ in kind.

    Args:
        records: The records that contain the runs.
        runs: The finished runs of one column, whose `group` names their row.
        score: The column of `runs` that is shown.
    """
    return []
