"""Summary tables of runs and settings, and the ranking of settings."""

import json
from collections import Counter
from typing import Any

import numpy as np
import pandas as pd

from structlearn.analysis.first_training import FIRST_TRAINING_COLUMNS, add_total, has_first_training, total_column
from structlearn.analysis.grouping import (
    SEED_COLUMN,
    column_title,
    differing_columns,
    final_runs,
    group_all_runs,
    group_runs,
    hide_variant_models,
    is_averaged,
    is_trial,
    loss_identities,
    positions_by_value,
    run_outcomes,
    setting_columns,
    sorted_unique,
    value_text,
    varied_columns,
)
from structlearn.analysis.metric_columns import ACCURACIES, Ranking, metric_columns, monitored
from structlearn.analysis.records.column_table import model_sizes, yields_name
from structlearn.analysis.records.record_schema import FILE_VERSIONS, LOGGED, PHASES
from structlearn.analysis.records.sweep_files import STAGE
from structlearn.analysis.run_costs import CostRecords, total_spent
from structlearn.analysis.seed_statistics import mean_and_std
from structlearn.analysis.what_ran import fact_columns
from structlearn.arguments.code_versions import list_files, mixed_files

_SCORE_COLUMNS = ("test_accuracy", "test_loss", "valid_accuracy", "valid_loss")
_TOP5_COLUMNS = ("test_top5_accuracy", "valid_top5_accuracy")
_MIN_CLASSES_FOR_TOP5 = 20
"""Number of classes up to which top-5 accuracy is uninformative: five guesses are often right."""
_TASK_LOSSES = ("test_task_loss", "valid_task_loss")
_SELECTION_METRICS = ("valid_accuracy", "valid_task_loss", "valid_loss", "test_accuracy", "test_task_loss", "test_loss")
HIGHER_IS_BETTER = ACCURACIES
"""The standard scores for which higher is better. For any score, see `metric_columns.higher_is_better`."""
_RANKING = "ranking"
"""The key of `DataFrame.attrs` under which a `group_table` has the monitor of its runs."""


def run_table(runs: pd.DataFrame) -> pd.DataFrame:
    """Return one row per run: the settings that differ, how it ended, and its results."""
    runs = hide_variant_models(runs)
    frame = add_total(group_all_runs(runs), "seconds")
    chosen = varied_columns(runs)
    first = ["run", *(name for name in chosen if name != "world_size"), "world_size", "seed"]
    first += [STAGE] if is_trial(runs).any() else []
    first += ["chosen_exchange"] if "chosen_exchange" in frame else []
    late = (frame["test_epoch"] < frame["epochs"]).any()
    last = ["best_epoch", *_time_columns(frame), "samples_per_second", *_size_columns(frame)]
    # The validation loss stands in where there is no accuracy; both would make the table too wide to read.
    valid = "valid_loss" if frame["valid_accuracy"].isna().all() else "valid_accuracy"
    results = ["test_accuracy", "test_loss", valid, *_further_columns(frame)]
    if (ranking := monitored(frame)) and ranking.column not in results:
        results.append(ranking.column)
    ended = ["state", "ended_by", *(["failed"] if (frame["failed"] != "").any() else [])]
    has_no_epochs = LOGGED in frame and not frame["epochs"].any()  # scripts that log none
    columns = [
        *first,
        *ended,
        *([] if has_no_epochs else ["epochs"]),
        *results,
        *(["test_epoch"] if late else []),
        *last,
    ]
    return frame[list(dict.fromkeys(columns))]


def group_table(runs: pd.DataFrame) -> pd.DataFrame:
    """Return one row per setting: mean and sample standard deviation over its finished runs, and the excluded runs.

    The trials of a sweep with `tune` are left out. If all runs are trials, it shows them, with a column `stage`.

    Raises:
        ValueError: The runs of a setting have trained on several versions of the data or the code.
    """
    if FILE_VERSIONS in runs:
        grouped = group_runs(final_runs(runs))
        for name, texts in grouped[is_averaged(grouped)].groupby("group", sort=False)[FILE_VERSIONS]:
            if len(texts) > 1 and (changed := mixed_files(map(json.loads, texts.dropna().unique()))):
                setting = str(name) or "the table"
                raise ValueError(
                    f"{list_files(changed)} changed between the runs of {setting}, so their results cannot "
                    f"be combined. Submit the sweep's file with --outdated or --harmless, or select the runs of one "
                    f"version by their column {FILE_VERSIONS}"
                )
    return average_settings(runs)


def average_settings(runs: pd.DataFrame) -> pd.DataFrame:
    """Return the `group_table` for callers that compare the versions of data and code themselves."""
    runs = final_runs(runs)
    frame = add_total(group_runs(runs), "seconds")
    chosen = varied_columns(runs)
    means = [*score_columns(frame), *_further_columns(frame), *_size_columns(frame), "epochs", *_time_columns(frame)]
    averaged, ended = is_averaged(frame).to_numpy(), run_outcomes(frame).to_numpy()
    names = {name: frame[name].to_numpy() for name in chosen or ["group"]}
    if is_trial(frame).any():
        names[STAGE] = frame[STAGE].to_numpy()
    numbers = {name: frame[name].to_numpy(dtype="float64") for name in means}
    seeds = frame["seed"].map(value_text).to_numpy()
    rows = []
    for members in positions_by_value(frame["group"]).values():
        counted, out = members[averaged[members]], members[~averaged[members]]
        row = {name: column[members[0]] for name, column in names.items()}
        row |= {
            "runs": len(members),
            "finished": len(counted),
            "left_out": _describe_left_out(ended[out], len(members)),
        }
        row["seeds"] = len(set(seeds[counted]))
        for name, column in numbers.items():
            row[name], row[f"{name}_std"] = mean_and_std(column[counted])
        rows.append(row)
    # pandas would make a missing key of a null among numbers.
    table = pd.DataFrame(rows).assign(**{name: _series_keeping_none([row[name] for row in rows]) for name in names})
    if ranking := monitored(frame):
        table.attrs[_RANKING] = ranking
    return table


def settings_table(runs: pd.DataFrame) -> pd.DataFrame:
    """Return the `group_table`, and after its keys what else differs: ranks, exchange, and a variant's optimizer."""
    runs = final_runs(runs)
    table, settings = average_settings(runs), group_runs(runs).groupby("group", sort=False)
    for name in fact_columns(runs):
        if name not in table:
            # The seeds of a setting differ in their exchange if each has chosen its own.
            values = [found[0] if len(found) == 1 else " / ".join(found) for found in settings[name].unique()]
            table.insert(list(table).index("runs"), name, values)
    return table


def score_columns(runs: pd.DataFrame) -> list[str]:
    """Return the score columns of some runs. If their losses differ, the task loss is added as a common metric."""
    common = [name for name in _TASK_LOSSES if name in runs and runs[name].notna().any()]
    monitor = [ranking.column] if (ranking := monitored(runs)) else []
    common = common if len(set(loss_identities(runs))) > 1 else []
    return list(
        dict.fromkeys([*_SCORE_COLUMNS, *common, *(name for name in monitor if name not in metric_columns(runs))])
    )


def rmse_replaces_loss(runs: pd.DataFrame) -> bool:
    """Return whether the runs are regressions that are ranked by their squared error, and have recorded its root."""
    if monitored(runs) or LOGGED in runs or "test_rmse" not in metric_columns(runs):
        return False
    if runs.filter([*ACCURACIES, "config.task.name"]).notna().to_numpy().any():
        return False
    finished = runs[is_averaged(runs)]
    has_custom_loss = "config.loss.name" in runs and runs["config.loss.name"].notna().any()
    ranks_by_custom_loss = has_custom_loss and len(set(loss_identities(runs))) == 1
    return bool(finished["test_rmse"].notna().all() and not ranks_by_custom_loss)


def _size_columns(runs: pd.DataFrame) -> list[str]:
    """Return the columns of the models' sizes. All but the parameters are left out if no run has them."""
    sizes = [name for name in model_sizes() if name in runs and not yields_name(name)]
    return [name for name in sizes if name == "parameters" or runs[name].notna().any()]


def _time_columns(runs: pd.DataFrame) -> list[str]:
    return [name for name in ("seconds", total_column("seconds")) if name in runs]


def _series_keeping_none(values: list[Any]) -> "pd.Series[Any]":
    return pd.Series(values, dtype=object if None in values else None)


def _further_columns(runs: pd.DataFrame) -> list[str]:
    """Return the columns of the runs' metrics, and of the top-5 accuracy if it is informative for them."""
    many = runs[(runs["outputs"] > _MIN_CLASSES_FOR_TOP5) | (runs["outputs"] == 0)]  # 0: unknown
    return [*metric_columns(runs), *(name for name in _TOP5_COLUMNS if many[name].notna().any())]


def _describe_left_out(ended: np.ndarray, runs: int) -> str:
    """Return how many runs of a setting are not averaged, and why: "1 at chance", "all: 2 diverged, 1 failed"."""
    text = ", ".join(f"{count} {outcome}" for outcome, count in Counter(ended).items())
    return f"all: {text}" if len(ended) == runs else text


def best_setting(settings: pd.DataFrame) -> tuple[int, str] | None:
    """Return the row of the best setting and the metric that decided; None if there is no score.

    The metric is the runs' monitor, or a validation score, or a test score if there is no validation score.

    Args:
        settings: The result of `group_table`.
    """
    name = selection_metric(settings)
    return (int(rank_settings(settings)[0]), name) if name else None


def selection_metric(scores: pd.DataFrame) -> str | None:
    """Return the metric by which runs or settings are selected; None if they have no score."""
    ranking: Ranking | None = scores.attrs.get(_RANKING) or monitored(scores)
    names = (ranking.column, *_SELECTION_METRICS) if ranking else _SELECTION_METRICS
    return next((name for name in names if name in scores and scores[name].notna().any()), None)


def rank_settings(settings: pd.DataFrame) -> np.ndarray:
    """Return the rows of a `group_table` from the best to the worst, then those without a score."""
    name = selection_metric(settings) or _SELECTION_METRICS[0]
    high = name in HIGHER_IS_BETTER or settings.attrs.get(_RANKING) == Ranking(name, high=True)
    loss = name.partition("_")[0] + ("_task_loss" if "valid_task_loss" in settings else "_loss")
    scores, losses = settings[[name, loss if loss in settings else name]].to_numpy(dtype="float64").T
    order: np.ndarray = np.lexsort((losses, -scores if high else scores))
    return order


def exchange_table(exchange: pd.DataFrame, runs: pd.DataFrame) -> pd.DataFrame:
    """Return one row for each run and rank, in the order of the runs' table."""
    order = {run: index for index, run in enumerate(group_all_runs(runs)["run"])}
    unknown = [name for name in ("steps_per_round", "steps") if name in exchange and exchange[name].isna().all()]
    exchange = exchange.drop(columns=unknown)
    return exchange.sort_values(["run", "rank"], key=lambda part: part.map(order) if part.name == "run" else part)


def exchange_choices(runs: pd.DataFrame) -> pd.DataFrame:
    """Return one row for each run in which `exchange.name: auto` has chosen: what, and why."""
    frame = group_all_runs(runs).reindex(columns=["run", "chosen_exchange", "exchange_reason"], fill_value="")
    return frame[frame["chosen_exchange"] != ""].reset_index(drop=True)


def exchange_sums(exchange: pd.DataFrame, runs: pd.DataFrame) -> pd.DataFrame:
    """Return one row per run: the sums over its ranks, and the longest time that any rank was blocked."""
    sums = exchange.groupby("run")[["sent", "received", "skipped", "bytes_sent", "mass"]].sum()
    sums["seconds_blocked"] = exchange.groupby("run")["seconds_blocked"].max()
    if has_first_training(runs):
        first = runs.set_index("run")[FIRST_TRAINING_COLUMNS["bytes_sent"]]
        sums.insert(list(sums).index("mass"), total_column("bytes_sent"), sums["bytes_sent"] + first)
    frame = group_all_runs(runs)[["run", "world_size"]]
    return frame.merge(sums, left_on="run", right_index=True).reset_index(drop=True)


def traffic_table(records: CostRecords) -> pd.DataFrame:
    """Return the `exchange_sums` with each run's setting, seed and `network_bytes`, which all exchanges count alike."""
    runs, cost = group_all_runs(records.runs), "network_bytes"
    traffic = add_total(runs.assign(**{cost: runs["run"].map(total_spent(records, cost))}), cost)
    named = traffic.filter(["run", "group", "seed", "world_size", cost, total_column(cost)])
    return named.merge(exchange_sums(records.exchange, runs).drop(columns="world_size"), on="run")


def profile_table(profile: pd.DataFrame, runs: pd.DataFrame) -> pd.DataFrame:
    """Return one row per run: seconds in each phase, over all epochs, on rank 0."""
    sums = profile.groupby("run")[list(PHASES)].sum()
    frame = group_all_runs(runs)[["run"]].merge(sums, left_on="run", right_index=True)
    return frame.assign(total=frame[list(PHASES)].sum(axis=1)).reset_index(drop=True)


def shared_table(runs: pd.DataFrame) -> pd.DataFrame:
    """Return the settings that all runs share."""
    apart = set(differing_columns(runs))
    rows = [(column_title(name), value_text(runs[name].iloc[0])) for name in setting_columns(runs) if name not in apart]
    return pd.DataFrame(rows, columns=["key", "value"])


def differing_table(runs: pd.DataFrame) -> pd.DataFrame:
    """Return the settings that differ, with the number of runs that have each value."""
    names = differing_columns(runs)
    if SEED_COLUMN in runs and len(sorted_unique(runs[SEED_COLUMN])) > 1:
        names.append(SEED_COLUMN)
    rows = []
    for name in names:
        texts = Counter(map(value_text, runs[name]))
        values = dict.fromkeys(value_text(value) for value in sorted_unique(runs[name]))
        rows.append((column_title(name), ", ".join(f"{value} ({texts[value]})" for value in values)))
    return pd.DataFrame(rows, columns=["key", "value"])
