"""The scores by which the runs of scripts are compared: those of each run's best epoch, or its last ones."""

from collections.abc import Sequence
from dataclasses import replace
from typing import Any, Final

import numpy as np
import pandas as pd

from structlearn.analysis.load import Records
from structlearn.analysis.metric_columns import higher_is_better, logged_modes
from structlearn.analysis.plots.drawing import metric_name
from structlearn.analysis.records.record_schema import LOGGED, MONITOR, MONITOR_ANSWER, SELECTED_EPOCH
from structlearn.analysis.what_ran import list_names
from structlearn.arguments.script_result import select_script_result
from structlearn.arguments.selected_epoch import Rule, Table

_FROM_END: Final = "scores_from_end"
"""The column with a line for each score in `ScriptResult.from_end`. It exists only if a run has one."""


def select_best_scores(records: Records) -> Records:
    """Return the records with the scores of each script's selected epoch, as the report compares them.

    That is the best epoch of a run whose `monitor_answer` is `best`, and else its last one. A score that this epoch
    lacks is the one from the run's end, such as a final test score, or else NaN. If the monitor was logged by step,
    steps take the place of epochs. A run whose last monitor is not finite keeps its last values.
    """
    if MONITOR_ANSWER not in records.runs:
        return records
    runs = records.runs.copy()
    names = [name for name in logged_modes(runs) if name in runs]
    epochs, steps = (_tables_by_run(frame, names) for frame in (records.epochs, records.steps))
    results = {}
    for (monitor, answer), group in runs[runs[MONITOR_ANSWER] != ""].groupby([MONITOR, MONITOR_ANSWER]):
        rule = Rule(str(answer), str(monitor), "max" if higher_is_better(group, str(monitor)) else "min")
        for run, row in zip(group["run"], group[names].to_numpy("float64"), strict=True):
            last = dict(zip(names, row, strict=True))
            results[run] = select_script_result(rule, epochs.get(run, {}), steps.get(run, {}), last)
    if not results:
        return records
    is_selected = runs["run"].isin(results)
    for name in names:
        values = runs["run"].map({run: result.logged[name] for run, result in results.items()})
        runs[name] = values.where(is_selected, runs[name]).astype("float64")
    best = runs["run"].map({run: result.best_epoch or np.nan for run, result in results.items()})
    runs[SELECTED_EPOCH] = best.fillna(runs[SELECTED_EPOCH]).astype("int64")
    runs["best_epoch"] = best.fillna(runs["best_epoch"])
    if any(result.from_end for result in results.values()):
        runs[_FROM_END] = ["\n".join(results[run].from_end) if run in results else "" for run in runs["run"]]
    return replace(records, runs=runs)


def _tables_by_run(frame: pd.DataFrame, names: Sequence[str]) -> dict[Any, Table]:
    """Return each run's rows of a frame, with their positions and the logged columns."""
    columns = {name: frame[name].to_numpy() for name in ("epoch", "step", "seconds", *names) if name in frame}
    rows_of = frame.groupby("run").indices
    return {run: {name: values[rows] for name, values in columns.items()} for run, rows in rows_of.items()}


def describe_earlier_scores(loaded: pd.DataFrame, selected: pd.DataFrame) -> list[str]:
    """Return advice on each score that finished scripts have logged, but that `select_best_scores` has left out."""
    finished = selected[selected["state"] == "done"]
    advice = []
    for name in filter(finished.columns.__contains__, logged_modes(finished)):
        has_logged = finished["run"].isin(loaded.loc[loaded[name].notna(), "run"])
        if lacking := finished.loc[has_logged & finished[name].isna(), "run"].tolist():
            advice.append(
                f"Runs that did not log {name} at their end: {len(lacking)} ({list_names(lacking)}); let the script "
                f"log it there, and train again with submit --outdated."
            )
    return advice


def describe_compared_scores(runs: pd.DataFrame, scores: Sequence[str] = ()) -> str:
    """Return sentences that say which model of a run is scored; nothing if it is always its selected model.

    Args:
        runs: Runs with the result of `select_best_scores`.
        scores: The columns that are shown; empty: all.
    """
    exceptions, is_all_from_end = [], _FROM_END in runs
    for name in (scores or logged_modes(runs)) if _FROM_END in runs else ():
        scored = runs.loc[runs["averaged"] & runs[name].notna(), _FROM_END]
        count = sum(name in text.splitlines() for text in scored)
        is_all_from_end &= count == len(scored)
        if count:
            exceptions.append(metric_name(name) + (f" in {count} of {len(scored)} runs" if count < len(scored) else ""))
    if not exceptions:
        return _describe_answers(runs)
    if is_all_from_end:
        return " Each run is scored at the end of training, with the model that its script keeps."
    return (
        f"{_describe_answers(runs)} The model that the script keeps at the end of training is scored instead for "
        f"{', '.join(exceptions)}."
    )


def _describe_answers(runs: pd.DataFrame) -> str:
    is_script = runs[LOGGED] != "" if LOGGED in runs else np.zeros(len(runs), dtype=bool)
    answers = set(runs.loc[is_script, MONITOR_ANSWER]) if is_script.any() else set()
    if "config.answer" in runs:
        lacks_validation = runs["valid_loss"].isna() & runs["test_loss"].notna() & (runs["failed"] == "")
        selected = runs["config.answer"].mask(lacks_validation, "last")[~is_script]
        if (selected == "last").any():
            answers |= set(selected.dropna())
    if answers >= {"best", "last"}:
        return " Some runs are scored at their best epoch, and others at the end of training."
    if "best" in answers:
        return " Each run is scored at its best epoch."
    return " Each run is scored at the end of training." if "last" in answers else ""
