"""What the records say of the ranks' own models: how far apart they were, and how they scored at the end.

Each rank is scored with its own BatchNorm statistics, after the last step's exchange and before the final average. If
one rank has diverged, its run has no mean or worst score. A dedicated parameter server is no model, and the shards of
one model count once.
"""

from typing import Final

import pandas as pd

from structlearn.analysis.load import Records
from structlearn.analysis.records.column_table import COLUMNS, RANK_SCORES
from structlearn.analysis.what_ran import is_script

CONSENSUS_DISTANCE: Final = "consensus distance"
"""The column that `consensus_points` adds. It is also the title of its axis."""


def has_one_model(records: Records, runs: pd.DataFrame) -> "pd.Series[bool]":
    """Return a mask of the runs whose ranks have all ended with the same model, as under all-reduce.

    The name of a custom exchange or of `auto` does not tell. But with different models, a run that is done has rows in
    `Records.ranks`.
    """
    names = runs.reindex(columns=["config.exchange.name"])["config.exchange.name"].astype(str)
    is_open = (names == "auto") | names.str.contains(":")
    shows_no_difference = (runs["state"] == "done") & ~runs["run"].isin(records.consensus["run"])
    is_alike = (runs["world_size"] == 1) | (names == "sync") | (is_open & shows_no_difference)
    return is_alike & ~runs["run"].isin(records.ranks["run"]) & ~is_script(runs)


def _has_dedicated_server(runs: pd.DataFrame) -> "pd.Series[bool]":
    return runs.reindex(columns=["config.exchange.master"])["config.exchange.master"].isin(["own"])


def consensus_points(records: Records, runs: pd.DataFrame) -> pd.DataFrame:
    """Return the rows of `Records.consensus` of some runs, with their step as `epoch`, and the `CONSENSUS_DISTANCE`.

    That is the mean over the models, where the record has the sum, so that it can be compared between numbers of ranks.
    It is NaN for a run whose number of ranks has changed, and in place of a zero, which a logarithmic axis cannot show.
    """
    shards = runs.reindex(columns=["config.compute.shard"])["config.compute.shard"].astype("float64").fillna(1)
    models = (runs["world_size"] - _has_dedicated_server(runs)) / shards
    models = models.mask(_have_ranks_changed(records, runs)).set_axis(runs["run"])
    rows = records.consensus[records.consensus["run"].isin(runs["run"])]
    distance = rows["error"] / rows["run"].map(models).astype("float64")
    return rows.assign(epoch=rows["step"], **{CONSENSUS_DISTANCE: distance.where(distance > 0)})


def _have_ranks_changed(records: Records, runs: pd.DataFrame) -> "pd.Series[bool]":
    return runs["run"].isin([*records.resized["run"], *records.lost["run"]])


def find_undrawn_runs(records: Records, runs: pd.DataFrame) -> "tuple[pd.Series[bool], pd.Series[bool]]":
    """Return masks of the runs without `consensus_points`: as their distance is zero, and as their ranks changed."""
    largest = runs["run"].map(records.consensus.groupby("run")["error"].max())
    is_zero = (largest == 0) | (largest.isna() & has_one_model(records, runs))
    return is_zero, _have_ranks_changed(records, runs) & ~is_zero


def add_rank_scores(records: Records) -> pd.DataFrame:
    """Return `Records.runs` with the `RANK_SCORES`, if a run has several ranks. A user's value keeps its name.

    They are those of the run's last step. Ranks that hold one model have the scores of the last row of its epochs.
    """
    runs = records.runs
    if not (runs["world_size"] > 1).any():
        return runs
    servers = runs.loc[_has_dedicated_server(runs), "run"]
    own = records.ranks[~(records.ranks["run"].isin(servers) & (records.ranks["rank"] == 0))]
    alike = runs.loc[has_one_model(records, runs) & (runs["state"] == "done"), "run"]
    last = records.epochs[records.epochs["run"].isin(alike)].drop_duplicates("run", keep="last").set_index("run")
    added = {}
    for name, (score, statistic) in RANK_SCORES.items():
        if name in runs:
            continue
        worst = "min" if COLUMNS[score].direction == "max" else "max"
        has_diverged = own[score].isna().groupby(own["run"]).any()  # the other ranks' scores would flatter the run
        of_ranks = own.groupby("run")[score].agg(worst if statistic == "worst" else "mean").mask(has_diverged)
        added[name] = runs["run"].map(of_ranks).astype("float64").fillna(runs["run"].map(last[score]).astype("float64"))
    return runs.copy().assign(**added)  # pandas warns of a new column in a fragmented frame
