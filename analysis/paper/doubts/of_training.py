"""Doubts from how the rows of one column have trained: on which task, and with which help."""

import json
import re
from typing import Final

import pandas as pd

from structlearn.analysis import grouping
from structlearn.analysis.compare.comparable_runs import SCRIPT_TASK_COLUMNS
from structlearn.analysis.first_training import FIRST_TRAINING_COLUMNS
from structlearn.analysis.load import Records
from structlearn.analysis.paper.doubts.doubt import FINAL_SCORE, PACE, Doubt, Kind, doubt_for
from structlearn.analysis.paper.doubts.of_work import find_work_doubts
from structlearn.analysis.records.record_schema import USED_VALUES, VARIANT
from structlearn.analysis.setting_labels import SettingLabels
from structlearn.analysis.what_ran import is_script, list_names
from structlearn.arguments.ladder_file import is_method_key

_TEACHER_KEY: Final = re.compile(r"config\.(.*[._-])?(teacher([_-](model|path|name|checkpoint))?|distill(ation)?)")
_FIRST_TRAINING_KEY: Final = re.compile(r"config\.(.*[._-])?(pretrained([_-].*)?|init[_-](from|checkpoint|ckpt))")


def find_mixed_tasks(names: SettingLabels, runs: pd.DataFrame) -> list[Doubt]:
    """Return a doubt if a script's runs differ in a key that may name a task. No record says what a key means."""
    runs = runs[is_script(runs)]
    keys = [key for key in grouping.differing_columns(runs) if key.startswith("config.")]
    shared = [key for key in keys if not any(map(grouping.is_missing, runs[key]))]
    if VARIANT in runs:
        suspects = [key for key in shared if grouping.varies_within(runs, key, [VARIANT])]
    else:  # a single key is the method
        suspects = shared if len(keys) > 1 else []
    suspects = [key for key in suspects if key not in names.compared_keys and not is_method_key(key)]
    # The drawn numbers of a search are no tasks, since no two settings share one.
    suspects = [key for key in suspects if grouping.varies_within(runs, "group", [key])]
    suspects = [key for key in keys if key in suspects or key in SCRIPT_TASK_COLUMNS]
    if not suspects:
        return []
    listed = " and ".join(map(names.key, suspects))
    text = f"Runs that differ in {listed} are compared with each other, as on one task."
    return [Doubt(Kind.TASKS, text, f"runs that differ in {listed} are compared as on one task")]


def find_training_doubts(records: Records, runs: pd.DataFrame, *, rows_name_size: bool) -> list[Doubt]:
    """Return the doubts of one column, given its finished runs with their tuned values, and their row as `group`."""
    passes = _is_on(records, runs, "optimizer.closure") | _is_on(records, runs, "optimizer.create_graph")
    teacher = runs.filter(regex=r"^config\.regularizers\.\d+\.name$").isin(["distill"]).any(axis="columns")
    teacher |= _is_on(records, runs, "pruning.distill")
    teacher |= _script_sets(runs, _TEACHER_KEY)
    from_variant = runs.reindex(columns=[FIRST_TRAINING_COLUMNS["steps"]], fill_value=0).ne(0).any(axis="columns")
    from_file = (_has_value(runs, [grouping.WEIGHTS_COLUMN]) | _script_sets(runs, _FIRST_TRAINING_KEY)) & ~from_variant
    findings = [
        (Kind.PASSES, "took several passes in each step", passes, {FINAL_SCORE, "steps", "samples", "tokens"}),
        (Kind.TEACHER, "trained with a teacher", teacher, {FINAL_SCORE, PACE}),
        # Costs include the first training of a variant's model, but not that of a file.
        (Kind.FIRST_TRAINING, "started from another method's trained model", from_variant, {FINAL_SCORE}),
        (Kind.FIRST_TRAINING, "started from trained weights", from_file, {FINAL_SCORE, PACE}),
    ]
    doubts = find_work_doubts(records, runs, is_pretrained=from_file, rows_name_size=rows_name_size)
    for kind, deed, in_runs, measures in findings:
        has_it = in_runs.groupby(runs["group"], sort=False).any()
        rows, others = has_it.index[has_it].tolist(), has_it.index[~has_it].tolist()
        text = f"Rows that {deed}: {list_names(rows, len(rows))}."
        doubts += doubt_for(kind, text, f"{{leaders}} {deed}", rows, others, measures)
    return doubts


def _has_value(runs: pd.DataFrame, columns: list[str]) -> "pd.Series[bool]":
    values = runs.reindex(columns=columns)
    return (values.notna() & ~values.isin([False, "", "none", "None", "scratch"])).any(axis="columns")


def _script_sets(runs: pd.DataFrame, key: re.Pattern[str]) -> "pd.Series[bool]":
    """Return a mask of the runs of scripts that have a value for such a key."""
    return is_script(runs) & _has_value(runs, list(filter(key.fullmatch, map(str, runs.columns))))


def _is_on(records: Records, runs: pd.DataFrame, key: str) -> "pd.Series[bool]":
    """Return a mask of the runs that have a flag set, or have chosen to set it."""
    texts = runs["run"].map(records.sources.set_index("run")[USED_VALUES])
    chosen = [text for text in texts.unique() if text and json.loads(text).get(key, {}).get("value") is True]
    return texts.isin(chosen) | _has_value(runs, [f"config.{key}"])
