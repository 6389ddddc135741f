"""Doubts from how the rows of one column have trained: on which task, with how much work, and with which help."""

from __future__ import annotations

import json
import re
from typing import TYPE_CHECKING, Final

import pandas as pd

from structlearn.analysis import grouping
from structlearn.analysis.compare.comparable_runs import SCRIPT_TASK_COLUMNS
from structlearn.analysis.first_training import FIRST_TRAINING_COLUMNS
from structlearn.analysis.logged_values import logged_column
from structlearn.analysis.paper.doubts.doubt import FINAL_SCORE, PACE, Doubt, Kind, doubt_for, in_column, list_amounts
from structlearn.analysis.records.column_table import COLUMNS
from structlearn.analysis.records.record_schema import USED_VALUES, VARIANT
from structlearn.analysis.run_costs import samples_per_step, spent
from structlearn.analysis.what_ran import is_script

if TYPE_CHECKING:
    from collections.abc import Collection

    from structlearn.analysis.load import Records
    from structlearn.analysis.run_costs import Table
    from structlearn.analysis.setting_labels import SettingLabels

_UNEQUAL_WORK: Final = 1.1
"""From this ratio on, work is unequal. Padding and an epoch's last batch make smaller differences."""
_WORK_KEY: Final = re.compile(
    r"config\.(?!.*(eval|val|test))(.*[._-])?"
    r"(batch[_-]?size|batch|bs|accumulate|accum(ulation)?([_-]steps)?|accumulate_grad_batches"
    r"|(seq|sequence|context)[_-]?len(gth)?|block[_-]size)"
)
"""The usual keys of a script whose product is the work in a step."""
_TEACHER_KEY: Final = re.compile(r"config\.(.*[._-])?(teacher([_-](model|path|name|checkpoint))?|distill(ation)?)")
_FIRST_TRAINING_KEY: Final = re.compile(r"config\.(.*[._-])?(pretrained([_-].*)?|init[_-](from|checkpoint|ckpt))")
METHOD_KEY: Final = re.compile(
    r"config\.(.*[._-])?(method|algo(rithm)?|optim(izer)?|scheduler?|lr|learning[_-]?rate|weight[_-]decay|wd|momentum"
    r"|beta[12s]|dropout|warmup([_-].*)?|batch[_-]?size)(\.name)?"
)
"""The usual keys of a script that name no task."""
_PER_STEP: Final = frozenset({"steps"})
_TIMED: Final = frozenset(name for name, column in COLUMNS.items() if column.is_timed)


def find_mixed_tasks(names: SettingLabels, column: str, runs: pd.DataFrame) -> list[Doubt]:
    """Return a doubt if a script's runs differ in a key that may name a task. No record says what a key means."""
    runs = runs[is_script(runs)]
    keys = [key for key in grouping.differing_columns(runs) if key.startswith("config.")]
    shared = [key for key in keys if not any(map(grouping.is_missing, runs[key]))]
    if VARIANT in runs:
        suspects = [key for key in shared if grouping.varies_within(runs, key, [VARIANT])]
    else:  # a single key is the method
        suspects = shared if len(keys) > 1 else []
    suspects = [key for key in suspects if key not in names.compared_keys and not METHOD_KEY.fullmatch(key)]
    # The drawn numbers of a search are no tasks, since no two settings share one.
    suspects = [key for key in suspects if grouping.varies_within(runs, "group", [key])]
    suspects = [key for key in keys if key in suspects or key in SCRIPT_TASK_COLUMNS]
    if not suspects:
        return []
    listed = " and ".join(map(names.key, suspects))
    text = f"Runs{in_column(column)} that differ in {listed} are compared with each other, as on one task."
    return [Doubt(Kind.TASKS, text, f"Compared across {listed}")]


def find_training_doubts(records: Records, column: str, runs: pd.DataFrame) -> list[Doubt]:
    """Return the doubts of one column, given its finished runs with their tuned values, and their row as `group`."""
    passes = _is_on(records, runs, "optimizer.closure") | _is_on(records, runs, "optimizer.create_graph")
    teacher = runs.filter(regex=r"^config\.regularizers\.\d+\.name$").isin(["distill"]).any(axis="columns")
    teacher |= _is_on(records, runs, "pruning.distill")
    teacher |= _script_sets(runs, _TEACHER_KEY)
    from_variant = runs.reindex(columns=[FIRST_TRAINING_COLUMNS["steps"]], fill_value=0).ne(0).any(axis="columns")
    from_file = (_has_value(runs, [grouping.WEIGHTS_COLUMN]) | _script_sets(runs, _FIRST_TRAINING_KEY)) & ~from_variant
    findings = [
        (Kind.PASSES, "Several passes in a step", passes, {FINAL_SCORE, "steps", "samples", "tokens"}),
        (Kind.TEACHER, "Trained with a teacher", teacher, {FINAL_SCORE, PACE}),
        # Costs include the first training of a variant's model, but not that of a file.
        (Kind.FIRST_TRAINING, "Started from another variant's model", from_variant, {FINAL_SCORE}),
        (Kind.FIRST_TRAINING, "Started from trained weights", from_file, {FINAL_SCORE, PACE}),
    ]
    doubts = _compare_batches(records, column, runs) + _compare_ranks(column, runs)
    for kind, topic, has_it, measures in findings:
        doubts += doubt_for(kind, topic, column, has_it.groupby(runs["group"], sort=False).any(), measures)
    return doubts


def _has_value(runs: pd.DataFrame, columns: list[str]) -> pd.Series[bool]:
    values = runs.reindex(columns=columns)
    return (values.notna() & ~values.isin([False, "", "none", "None", "scratch"])).any(axis="columns")


def _script_sets(runs: pd.DataFrame, key: re.Pattern[str]) -> pd.Series[bool]:
    """Return a mask of the runs of scripts that have a value for such a key."""
    return is_script(runs) & _has_value(runs, list(filter(key.fullmatch, map(str, runs.columns))))


def _is_on(records: Records, runs: pd.DataFrame, key: str) -> pd.Series[bool]:
    """Return a mask of the runs that have a flag set, or have chosen to set it."""
    texts = runs["run"].map(records.sources.set_index("run")[USED_VALUES])
    chosen = [text for text in texts.unique() if text and json.loads(text).get(key, {}).get("value") is True]
    return texts.isin(chosen) | _has_value(runs, [f"config.{key}"])


def _compare_ranks(column: str, runs: pd.DataFrame) -> list[Doubt]:
    """More ranks save time. What they add to the batch of a script is unknown, unless it logs its samples."""
    measures = _TIMED | _PER_STEP if (is_script(runs) & runs["samples"].isna()).any() else _TIMED
    ranks = runs.groupby("group", sort=False)["world_size"].mean()
    return _favor_larger(Kind.RANKS, "Ranks", "The numbers of ranks differ", column, ranks, measures)


def _compare_batches(records: Records, column: str, runs: pd.DataFrame) -> list[Doubt]:
    """Compare the tokens in a step, or else the samples, or else a script's keys."""

    def by_row(values: pd.Series[float]) -> pd.Series[float]:
        return values.groupby(runs["group"], sort=False).mean()

    tokens = by_row(_spent_per_step(records, runs, "tokens"))
    samples = by_row(_spent_per_step(records, runs, "samples").fillna(samples_per_step(runs)))
    measures = set(_PER_STEP)
    if tokens.notna().all():
        topic, work = "Tokens in a step", tokens
        if _is_unequal(tokens / samples):
            measures.add("samples")
    elif samples.notna().all() or not is_script(runs).all():
        topic, work = "Samples in a step", samples.dropna()
    else:
        keys = list(filter(_WORK_KEY.fullmatch, grouping.differing_columns(runs)))
        factors = runs[keys].apply(pd.to_numeric, errors="coerce")
        topic = f"Values of {' × '.join(map(grouping.column_title, keys))}"
        work = by_row(factors.prod(axis="columns", skipna=False).astype("float64"))
        if work.isna().any():  # the script's own default is in no record
            text = f"Batches may differ{in_column(column)}. {topic} are known only for some rows."
            rows = frozenset(work.index)
            return [Doubt(Kind.BATCH, text, "Batches may differ", column, (), rows, rows)]
    # With fewer steps, larger batches are no more work in all.
    totals = (work * by_row(runs["steps"].where(runs["steps"] > 0)))[work.index]
    larger = work > work.min()
    if totals.isna().any() or totals[larger].max() >= _UNEQUAL_WORK * totals.min():
        measures.add(FINAL_SCORE)
    return _favor_larger(Kind.BATCH, topic, "Batch sizes differ", column, work, measures)


def _spent_per_step(records: Records, runs: pd.DataFrame, cost: str) -> pd.Series[float]:
    """Return each run's cost over its steps, at the last point that has both; NaN if it has none."""
    values = pd.Series(float("nan"), index=runs.index)
    tables: dict[Table, pd.DataFrame] = {"epochs": records.epochs, "steps": records.steps}
    for table, points in tables.items():
        if values.isna().any() and logged_column(points.columns, cost) in points:
            ratios = spent(records, table, cost) / points["step"].where(points["step"] > 0)
            values = values.fillna(runs["run"].map(ratios.groupby(points["run"]).last()).astype("float64"))
    return values


def _is_unequal(amounts: pd.Series[float]) -> bool:
    return bool(0 < _UNEQUAL_WORK * amounts.min() <= amounts.max())


def _favor_larger(
    kind: Kind, topic: str, brief: str, column: str, amounts: pd.Series[float], measures: Collection[str]
) -> list[Doubt]:
    if not _is_unequal(amounts):
        return []
    favored = frozenset(amounts.index[amounts >= _UNEQUAL_WORK * amounts.min()])
    harmed = frozenset(amounts.index[_UNEQUAL_WORK * amounts <= amounts.max()])
    text = f"{brief}{in_column(column)}. {topic}: {list_amounts(amounts)}."
    return [Doubt(kind, text, brief, column, (), favored, harmed, frozenset(measures))]
