"""Sentences for tables and tuning decisions that mix two selection rules, or two versions of the code."""

import json
import math
from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING, Any, Final

from structlearn.analysis.records.reader import parse_code_files
from structlearn.analysis.records.record_schema import CODE_FILES, LOGGED, MONITOR, MONITOR_ANSWER
from structlearn.arguments.code_versions import HarmlessEdits, list_files, mixed_files

if TYPE_CHECKING:
    import pandas as pd

    from structlearn.analysis.records.sweep_files import TunedCell

_DATA_COLUMNS: Final = ("config.data.name", "config.data.root", "config.data.task")
"""Runs that differ in these are not compared with each other, so each data set may have its own monitor."""
_MONITOR_KEY: Final = "config.monitor.name"
_RULE_COLUMNS: Final = ("valid_loss", "valid_accuracy", "config.answer", _MONITOR_KEY, LOGGED, MONITOR, MONITOR_ANSWER)
MIXED_RULES_ADVICE: Final = (
    "For one rule in all runs, submit a sweep file that lists them all with one answer and monitor, or select with "
    "--only."
)


def find_mixed_rules(runs: "pd.DataFrame") -> dict[str, list[str]]:
    """Return the names of the finished runs by their rule in words, for the data sets that have several rules."""
    has_result = (runs["state"] == "done") & (runs["failed"] != "diverged")
    finished = runs.loc[has_result, [name for name in ("run", *_RULE_COLUMNS, *_DATA_COLUMNS) if name in runs]]
    by_data: dict[str, dict[str, list[str]]] = {}
    for run in finished.to_dict("records"):
        data = repr([run.get(name) for name in _DATA_COLUMNS])
        if rule := name_rule(run):
            by_data.setdefault(data, {}).setdefault(rule, []).append(run["run"])
    mixed: dict[str, list[str]] = {}
    for rules in by_data.values():
        if len(rules) > 1:
            for rule, names in rules.items():
                mixed.setdefault(rule, []).extend(names)
    return mixed


def name_rule(run: Mapping[Any, Any]) -> str:
    """Return how a run's result was selected; nothing if it had no validation score to select by."""
    if logged := _text(run.get(LOGGED)):
        monitor = _text(run.get(MONITOR))
        if not monitor:
            return ""
        extreme = "lowest" if json.loads(logged).get(monitor) == "min" else "highest"
        return f"the {extreme} {monitor}" if run[MONITOR_ANSWER] == "best" else f"the last {monitor}"
    if math.isnan(run["valid_loss"]):
        return ""
    if run.get("config.answer") != "best":
        return "the last epoch"
    monitor = _text(run.get(_MONITOR_KEY))  # not the column `monitor`, which `--metric` overwrites
    default = "valid_loss" if math.isnan(run["valid_accuracy"]) else "valid_accuracy"
    return f"the best epoch by {monitor or default}"


def _text(value: object) -> str:
    return value if isinstance(value, str) else ""


def find_mixed_cells(
    runs: "pd.DataFrame", cells: "Sequence[TunedCell]", harmless: HarmlessEdits
) -> dict[str, list[str]]:
    """Return the labels of the cells whose trials and final runs differ in their rule or code, by what differs.

    A difference among the final runs alone is left to the notes on the table's own runs.
    """
    if not cells or not (find_mixed_rules(runs) or _find_mixed_files(runs, harmless)):
        return {}
    positions = {run: position for position, run in enumerate(runs["run"])}
    found: dict[str, list[str]] = {}
    for cell in cells:
        trials = runs.iloc[[positions[run] for run in cell.trial_runs if run in positions]]
        finals = runs.iloc[[positions[run] for run in cell.final if run in positions]]
        both = runs.iloc[[positions[run] for run in (*cell.trial_runs, *cell.final) if run in positions]]
        if rules := find_mixed_rules(trials):
            text = f"Trials that were compared under different rules ({' and '.join(rules)})"
            found.setdefault(text, []).append(cell.label)
        elif (rules := find_mixed_rules(both)) and not find_mixed_rules(finals):
            chosen_by = [rule for rule, names in rules.items() if trials["run"].isin(names).any()]
            text = f"Winners chosen under another rule ({' and '.join(chosen_by)})"
            found.setdefault(text, []).append(cell.label)
        if files := _find_mixed_files(trials, harmless):
            text = f"Trials that trained with different versions of the code in {list_files(files)}"
            found.setdefault(text, []).append(cell.label)
        elif files := _find_mixed_files(both, harmless) - _find_mixed_files(finals, harmless):
            text = f"Winners chosen with another version of the code in {list_files(files)} than their final runs have"
            found.setdefault(text, []).append(cell.label)
    return found


def _find_mixed_files(runs: "pd.DataFrame", harmless: HarmlessEdits) -> set[str]:
    texts = runs[CODE_FILES].dropna().unique() if CODE_FILES in runs else ()
    return mixed_files(harmless.merge(parse_code_files(text) or {}) for text in texts if text)
