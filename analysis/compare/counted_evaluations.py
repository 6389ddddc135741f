"""The evaluations that count for the cost of a score: those of a model that could be its run's result."""

from __future__ import annotations

from typing import TYPE_CHECKING

import pandas as pd

from structlearn.analysis.records.reader import parse_yaml

if TYPE_CHECKING:
    from structlearn.analysis.load import Records


def could_be_result(records: Records, points: pd.DataFrame) -> pd.Series[bool]:
    """Return a mask of some rows of `Records.epochs` or `Records.steps`, without those before pruning had ended.

    As in `select_epochs`, a run's result comes from its last level. All rows count if a record tells of no pruning.
    """
    starts = pd.concat([_last_phase_starts(records), records.sparsity])
    epochs = records.epochs
    first_epochs = epochs["run"].map(starts.groupby("run")["epoch"].max()).astype("float64")
    first_steps = epochs[(first_epochs > 1) & (epochs["epoch"] >= first_epochs)].groupby("run")["step"].min()
    return ~(points["step"] < points["run"].map(first_steps).astype("float64"))


def _last_phase_starts(records: Records) -> pd.DataFrame:
    """Return each run's first row with its last phase and all its cuts; none if it selects among all its epochs."""
    starts = records.pruning.drop_duplicates(["run", "phase", "digest"]).drop_duplicates("run", keep="last")
    configs = dict(zip(records.sources["run"], records.sources["config"], strict=True))
    without_fine_tuning = [
        run
        for run in starts.loc[starts["phase"] == "pruning", "run"]
        if not (parse_yaml(configs[run]).get("pruning") or {}).get("fine_tuning", True)
    ]
    return starts[~starts["run"].isin(without_fine_tuning)]
