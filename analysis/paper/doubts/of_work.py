"""Doubts from what the rows of one column have counted: their data in all, their work in a step, and their ranks."""

import re
from collections.abc import Collection
from dataclasses import replace
from typing import Final

import numpy as np
import pandas as pd

from structlearn.analysis import grouping
from structlearn.analysis.first_training import FIRST_TRAINING_COLUMNS
from structlearn.analysis.load import Records
from structlearn.analysis.logged_values import logged_column
from structlearn.analysis.metric_columns import higher_is_better
from structlearn.analysis.paper.doubts.doubt import (
    FINAL_SCORE,
    PACE,
    SCORE_WITHOUT_SIZE,
    Doubt,
    Kind,
    doubt_for,
    favor_larger,
)
from structlearn.analysis.records.column_table import COLUMNS
from structlearn.analysis.records.record_schema import MONITOR
from structlearn.analysis.run_costs import Table, samples_per_step, spent, total_spent
from structlearn.analysis.what_ran import is_script

_UNEQUAL: Final = 1.1
"""From this ratio on, work is unequal. Padding and an epoch's last batch make smaller differences."""
_WORK_KEY: Final = re.compile(
    r"config\.(?!.*(eval|val|test))(.*[._-])?"
    r"(batch[_-]?size|batch|bs|accumulate|accum(ulation)?([_-]steps)?|accumulate_grad_batches"
    r"|(seq|sequence|context)[_-]?len(gth)?|block[_-]size)"
)
"""The usual keys whose product is the work in a step, for a script that counts neither tokens nor samples."""
_TIMED: Final = tuple(name for name, column in COLUMNS.items() if column.is_timed)
_LEAST_PATIENCE: Final = 2  # evaluations after a script's best one, from which on it may have stopped early


def find_work_doubts(
    records: Records, runs: pd.DataFrame, *, is_pretrained: "pd.Series[bool]", rows_name_size: bool
) -> list[Doubt]:
    """Return the doubts of one column.

    Args:
        records: Records that have the runs.
        runs: The column's finished runs, whose `group` is their row.
        is_pretrained: A mask of those that start from weights whose cost is unknown.
        rows_name_size: Whether the rows' labels say how their models differ.
    """
    if not grouping.differs(runs["group"]):
        return []
    counts, per_step = _read_counts(records, runs)
    # What a script's ranks add to its batch is unknown, unless it logs its samples.
    measures = (*_TIMED, "steps") if (is_script(runs) & counts["samples"].isna()).any() else _TIMED
    ranks = _unequal("Ranks", "{leaders} ran in {factor} as many processes as {others}", measures, Kind.RANKS)
    is_capped = ~(_has_stopped_early(records, runs, counts) | is_pretrained)
    is_pruned = runs["run"].isin(records.structure["run"].unique()).any()
    return [
        *_compare_totals(runs, counts, is_capped),
        *_compare_batches(runs, per_step),
        *_compare_models(runs, counts, rows_name_size=rows_name_size, is_pruned=bool(is_pruned)),
        *favor_larger(ranks, _by_row(runs, runs["world_size"])),
    ]


def _unequal(topic: str, clause: str, measures: Collection[str], kind: Kind = Kind.WORK) -> Doubt:
    return Doubt(kind, f"{topic} differ", clause, measures=measures, least_ratio=_UNEQUAL)


def _by_row(runs: pd.DataFrame, values: "pd.Series[float]") -> "pd.Series[float]":
    return values.groupby(runs["group"], sort=False).mean()


def _is_known(runs: pd.DataFrame, values: "pd.Series[float]") -> bool:
    return bool(_by_row(runs, values).notna().all())


def _read_counts(records: Records, runs: pd.DataFrame) -> tuple[pd.DataFrame, pd.DataFrame]:
    """Return what each run has spent in all, and its tokens and samples in a step. What it has not counted is NaN."""
    counts, per_step = runs[["steps", "epochs"]].astype("float64"), pd.DataFrame(index=runs.index)
    if is_script(runs).any():  # it may log by step alone
        counts["steps"] = counts["steps"].clip(lower=runs["run"].map(records.steps.groupby("run")["step"].max()))
    tables: dict[Table, pd.DataFrame] = {"epochs": records.epochs, "steps": records.steps}
    for cost in ("tokens", "samples"):
        totals = ratios = pd.Series(float("nan"), index=runs.index)
        for table, points in tables.items():
            if ratios.isna().any() and logged_column(points.columns, cost) in points:
                values = spent(records, table, cost)
                along = pd.DataFrame({"total": values, "ratio": values / points["step"].where(points["step"] > 0)})
                last = along.groupby(points["run"]).last().reindex(runs["run"]).set_axis(runs.index)
                totals, ratios = totals.combine(last["total"], np.fmax), ratios.fillna(last["ratio"])
        counts[cost], per_step[cost] = totals.fillna(runs[cost]), ratios
    counts["compute"] = runs["run"].map(total_spent(records, "compute"))
    per_step["samples"] = per_step["samples"].fillna(samples_per_step(runs))
    return counts.where(counts > 0), per_step


def _has_stopped_early(records: Records, runs: pd.DataFrame, counts: pd.DataFrame) -> "pd.Series[bool]":
    """Return a mask of the runs that have ended because they no longer improved, and so lacked no training.

    A script does not say why it has ended. It has stopped early if its best score lies before its last evaluations,
    unless it has ended at a number that one of its keys has.
    """
    is_early = runs["ended_by"] == "early_stopping"
    scripts = runs[is_script(runs)]
    tables = [(rows, rows.groupby("run").indices) for rows in (records.epochs, records.steps) if len(scripts)]
    for index, run in zip(scripts.index, scripts.to_dict("records"), strict=True):
        keys = [key for key in run if str(key).startswith("config.") and key != grouping.SEED_COLUMN]
        given, monitor = set(filter(grouping.is_number, map(run.get, keys))), run.get(MONITOR)
        if not monitor or given.intersection(counts.loc[[index]].to_numpy().flat):
            continue
        curves = [
            rows[monitor].iloc[of[run["run"]]].dropna() for rows, of in tables if monitor in rows and run["run"] in of
        ]
        scores = max(curves, key=len, default=pd.Series()).to_numpy() * (1 if higher_is_better(runs, monitor) else -1)
        is_early.loc[[index]] |= len(scores) > 0 and int(scores.argmax()) < len(scores) - _LEAST_PATIENCE
    return is_early


def _keyed_batches(runs: pd.DataFrame) -> "tuple[list[str], pd.Series[float]]":
    """Return the keys of the batch in which a script's runs differ, and their product."""
    keys = list(filter(_WORK_KEY.fullmatch, grouping.differing_columns(runs)))
    factors = runs[keys].apply(pd.to_numeric, errors="coerce")
    return keys, factors.prod(axis="columns", skipna=False).astype("float64")


def _compare_totals(runs: pd.DataFrame, counts: pd.DataFrame, is_capped: "pd.Series[bool]") -> list[Doubt]:
    """Compare the tokens of the whole trainings, or else their samples, or else a script's steps or epochs."""
    cost = "tokens" if _is_known(runs, counts["tokens"]) else "samples"
    totals, topic, deed = counts[cost], f"Training {cost}", f"trained on {{factor}} as many {cost}"
    if is_script(runs).all() and not _is_known(runs, totals):
        keys, batches = _keyed_batches(runs)
        cost = "steps" if _is_known(runs, counts["steps"] * batches) else "epochs"
        totals, topic, deed = counts[cost], f"Training {cost}", f"trained for {{factor}} as many {cost}"
        if keys and cost == "steps":
            totals, deed = totals * batches, "trained on {factor} as much data"
            topic = f"Steps × {' × '.join(map(grouping.column_title, keys))}"
    # A row that is behind has also had the training of its initial model.
    others = totals * (1 + runs.get(FIRST_TRAINING_COLUMNS[cost], 0) / counts[cost])
    doubt = _unequal(topic, f"{{leaders}} {deed} as {{others}}", (FINAL_SCORE,))
    return favor_larger(doubt, _by_row(runs, totals), _by_row(runs, others.where(is_capped)))


def _compare_batches(runs: pd.DataFrame, per_step: pd.DataFrame) -> list[Doubt]:
    """Compare the tokens in a step, or else the samples, or else a script's keys."""
    cost = "tokens" if _is_known(runs, per_step["tokens"]) else "samples"
    work, topic, measures = _by_row(runs, per_step[cost]), f"{cost.capitalize()} in a step", ["steps"]
    lengths = work / _by_row(runs, per_step["samples"])
    if _UNEQUAL * lengths.min() <= lengths.max():
        measures.append("samples")
    if is_script(runs).all() and work.isna().any():
        keys, batches = _keyed_batches(runs)
        work, topic = _by_row(runs, batches), f"Values of {' × '.join(map(grouping.column_title, keys))}"
        if work.isna().any():  # the script's own default is in no record
            text, rows = f"Batches may differ. {topic} are known only for some rows.", work.index.tolist()
            return doubt_for(Kind.WORK, text, "the batch sizes may differ", rows, rows, (FINAL_SCORE, PACE))
    return favor_larger(_unequal(topic, "{leaders} had batches {factor} as large as those of {others}", measures), work)


def _compare_models(runs: pd.DataFrame, counts: pd.DataFrame, *, rows_name_size: bool, is_pruned: bool) -> list[Doubt]:
    """Compare the FLOPs for a token or a sample, or else the parameters. A script may count its FLOPs in a step."""
    unit = next((cost for cost in ("tokens", "samples") if _is_known(runs, counts[cost])), "steps")
    work, what = counts["compute"] / counts[unit], f"training FLOPs per {unit.removesuffix('s')}"
    is_table_column = unit == "samples" and not is_pruned and not is_script(runs).any()
    if is_table_column and _is_known(runs, work) and _is_known(runs, runs["flops"]):
        work, what = runs["flops"].astype("float64"), "FLOPs per sample"  # of a forward pass, as in the table
    # The FLOPs of sequences with different lengths depend on those that they were measured with.
    if not _is_known(runs, work) or (counts["tokens"] % counts["samples"] > 0)[~is_script(runs)].any():
        work, what = runs["parameters"].astype("float64"), "parameters"
    measures = ["steps", "samples", "tokens", *([] if rows_name_size or is_pruned else [SCORE_WITHOUT_SIZE])]
    doubt = _unequal(f"The models' {what}", f"{{leaders}} used {{factor}} as many {what} as {{others}}", measures)
    return favor_larger(replace(doubt, is_expected=True), _by_row(runs, work))
