"""Show finished runs at their last or their best epoch, whichever they have selected (`paper --answer`).

Nothing is written, and trials keep the scores by which their sweep has chosen its winners.
"""

import json
from dataclasses import replace
from typing import Final

import numpy as np
import pandas as pd

from structlearn.analysis import grouping
from structlearn.analysis.load import Records
from structlearn.analysis.mixed_runs import name_rule
from structlearn.analysis.records.column_table import follows_selected_epoch
from structlearn.analysis.records.record_schema import LOGGED, METRICS, MONITOR, MONITOR_ANSWER, SELECTED_EPOCH
from structlearn.analysis.records.stored_scores import fill_evaluated_scores
from structlearn.analysis.report_options import unknown_value_error
from structlearn.analysis.what_ran import list_names
from structlearn.arguments.selected_epoch import Table, select_rows, training_rule

ANSWERS: Final = ("best", "last")


def select_answer(records: Records, answer: str) -> tuple[Records, list[str]]:
    """Return the records with the scores of each final run's `best` or `last` epoch, and advice for a terminal.

    A score that this epoch lacks is NaN, never that of another epoch. Scripts only get the answer, which
    `select_best_scores` applies. An empty answer changes nothing.

    Raises:
        OptionError: If it is another word.
    """
    if not answer:
        return records, []
    if answer not in ANSWERS:
        raise unknown_value_error("--answer", answer, ANSWERS)
    runs = records.runs
    is_final = (runs["state"] == "done") & ~grouping.is_trial(runs)
    is_script = runs.get(LOGGED, pd.Series("", index=runs.index)) != ""
    advice = _describe_winners(runs, answer)
    trainings = is_final & ~is_script & (runs["epochs"] > 0)
    if trainings.any():
        records = _select_for_trainings(records, runs[trainings], answer)
        lacking = runs["test_loss"].notna() & records.runs["test_loss"].isna() & records.runs["averaged"]
        if lacking.any():
            remedy = "; structlearn evaluate FOLDER --answer last computes it" if answer == "last" else ""
            advice.append(f"Runs whose {answer} epoch has no test score: {_count(runs[lacking])}{remedy}.")
    if (is_final & is_script).any():
        answers = runs[MONITOR_ANSWER].mask(is_final & is_script & (runs[MONITOR] != ""), answer)
        records = replace(records, runs=records.runs.assign(**{MONITOR_ANSWER: answers}))
    return records, advice


def _count(runs: pd.DataFrame) -> str:
    return f"{len(runs)} ({list_names(runs['run'].tolist())})"


def _describe_winners(runs: pd.DataFrame, answer: str) -> list[str]:
    trials = runs[grouping.is_trial(runs) & (runs["state"] == "done")].to_dict("records")
    others = [run for run in trials if (run.get(MONITOR_ANSWER) or run.get("config.answer")) != answer]
    rules = list(filter(None, map(name_rule, others)))
    if not rules:
        return []
    sentence = (
        f"--answer {answer} keeps the winners, which were chosen with {list_names(rules)}. To choose them with the "
        f"{answer} epoch too, submit the sweep file with `answer: {answer}`; no trial is repeated."
    )
    return [sentence]


def _select_for_trainings(records: Records, chosen: pd.DataFrame, answer: str) -> Records:
    levels = _find_level_epochs(records, chosen, answer)
    models = pd.DataFrame({"run": chosen["run"], "epoch": [levels[run][-1] for run in chosen["run"]]})
    rows = models.merge(records.epochs, on=["run", "epoch"], how="left").set_axis(chosen.index)
    rows = fill_evaluated_scores(rows, "epoch", records.evaluations)
    has_custom_loss = chosen.filter(["config.loss.name"]).notna().any(axis="columns")
    for part in ("valid", "test"):
        rows[f"{part}_task_loss"] = rows[f"{part}_task_loss"].where(has_custom_loss, rows[f"{part}_loss"])
    rows["test_epoch"] = rows["epoch"].where(rows["test_loss"].notna())
    runs = records.runs.copy()
    for name in rows.columns.intersection(runs.columns):
        if follows_selected_epoch(name):
            runs.loc[chosen.index, name] = rows[name]
    runs.loc[chosen.index, SELECTED_EPOCH] = rows["epoch"]
    runs.loc[chosen.index, "config.answer"] = answer
    runs.loc[chosen.index[rows["parameters"] != chosen["parameters"]], ["inference_ms", "inference_batch_ms"]] = np.nan
    diverged = chosen.index[np.isfinite(chosen["valid_loss"]) & ~np.isfinite(rows["valid_loss"])]
    runs.loc[diverged, "failed"] = "diverged"
    runs.loc[diverged, "averaged"] = False
    sizes, epochs = records.sizes.copy(), []
    for run, level, epoch in zip(sizes["run"], sizes.groupby("run").cumcount(), sizes[SELECTED_EPOCH], strict=True):
        # A size that was not reached has no model under any rule.
        epochs.append(levels[run][level] if run in levels and epoch else epoch)
    sizes[SELECTED_EPOCH] = np.array(epochs, np.int64)
    return replace(records, runs=runs, sizes=sizes)


def _find_level_epochs(records: Records, runs: pd.DataFrame, answer: str) -> dict[str, list[int]]:
    """Return the selected epoch of each level of each run."""
    epochs, marks = records.epochs.filter(regex="^(run$|valid_)").groupby("run"), records.marks.groupby("run")
    levels = {}
    for run in runs.filter(["run", MONITOR, METRICS]).to_dict("records"):
        table, marked = (_to_columns(groups.get_group(run["run"])) for groups in (epochs, marks))
        rule = training_rule(answer, run.get(MONITOR, ""), json.loads(run.get(METRICS) or "{}"))
        levels[run["run"]] = [marked["epoch"][selection.row] for selection in select_rows(rule, table, marked)]
    return levels


def _to_columns(frame: pd.DataFrame) -> Table:
    return {str(name): column.tolist() for name, column in frame.items()}
