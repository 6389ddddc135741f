"""Keep scores on a subset and scores on the whole split out of one mean, and out of one column."""

from dataclasses import replace

import pandas as pd

from structlearn.analysis import grouping
from structlearn.analysis.compare.unlike_scores import read_origins
from structlearn.analysis.load import Records
from structlearn.analysis.records.stored_scores import with_recorded_scores


def use_common_subsets(records: Records, runs: pd.DataFrame, column_key: str) -> Records:
    """Return the records with the recorded scores where only some runs have those of the whole split; else themselves.

    That holds for a whole column, unless one of its runs has never had a subset. Then it holds for each setting.

    Args:
        records: The records that contain the runs.
        runs: The runs that are compared, whose `group` names their setting.
        column_key: The column of `runs` that is equal for the runs that are compared.
    """
    runs, stored = runs[grouping.is_averaged(runs)], records.evaluations
    is_early = pd.Series(False, stored.index)
    for score in stored["score"].unique():
        if score in runs and score in records.epochs:
            recorded = set(records.epochs.loc[records.epochs[score].notna(), "run"])
            for _, column in runs[runs[score].notna()].groupby(column_key, sort=False):
                early = _runs_ahead(records, column, score) & recorded
                is_early |= (stored["score"] == score) & stored["run"].isin(early)
    if not is_early.any():
        return records
    restored = records.runs
    for _, of_score in stored[is_early].groupby("score"):
        restored = with_recorded_scores(restored, records.epochs, of_score)
    return replace(records, runs=restored, evaluations=stored[~is_early])


def _runs_ahead(records: Records, column: pd.DataFrame, score: str) -> set[str]:
    """Return the runs with a stored score that stand beside runs with a subset's."""
    origins = dict(zip(column["run"], read_origins(records, column, score), strict=True))
    behind = {origin.row for origin in origins.values() if origin.is_subset and not origin.is_evaluated}
    has_only_subsets = all(origin.is_subset or origin.is_evaluated for origin in origins.values())
    return {
        run
        for run, origin in origins.items()
        if origin.is_evaluated and not origin.is_subset and (origin.row in behind or (behind and has_only_subsets))
    }
