"""The values that scripts have logged, as columns of the frames: their names, their directions, and the monitor."""

import json
import math
import re
from collections.abc import Collection
from dataclasses import replace
from typing import Any, Final

from structlearn.analysis.formatting import KNOWN_COLUMNS, REPORT_TEXT_COLUMNS
from structlearn.analysis.metric_columns import ACCURACIES
from structlearn.analysis.records.column_table import yields_name
from structlearn.analysis.records.config_columns import flatten_config
from structlearn.analysis.records.reader import RunRecord
from structlearn.analysis.records.record_schema import (
    LOGGED,
    MONITOR,
    MONITOR_ANSWER,
    MONITOR_MODE,
    OPTIONAL_COLUMNS,
    REQUIRED_GROUPS,
    SELECTED_EPOCH,
    VARIANT,
    WARNINGS,
)
from structlearn.analysis.records.run_summary import best_epoch
from structlearn.analysis.records.sweep_files import STAGE, TUNED_KEYS
from structlearn.arguments.score_names import mode_by_name
from structlearn.arguments.script_result import default_monitor, monitor_order
from structlearn.arguments.selected_epoch import implied_answer, script_rule, select_rows

_STANDARD: Final = frozenset(
    name for name in (*REQUIRED_GROUPS["epochs"], *OPTIONAL_COLUMNS["epochs"]) if name != "lr" and not yields_name(name)
)
"""Columns that mean the same when a script logs them."""


def implied_mode(name: str) -> str:
    """Return the direction that a name implies: min for a loss or an error, max for an accuracy; empty in doubt."""
    return mode_by_name(name) or ""


def add_logged_values(found: dict[str, RunRecord], rows: list[dict[str, Any]]) -> dict[str, RunRecord]:
    """Add what scripts have logged to their rows of `Records.runs`; return the records with the same columns.

    A column has the name that was logged, with three exceptions. A name that is a key of the configuration, or
    that the report uses for something else, gets the prefix `logged_`. An accuracy in percent gets the
    suffix ` (%)`, since ours are fractions. `NAME_std` becomes `NAME std`.

    Args:
        found: The records.
        rows: The `summarize_run` of each. They are changed in place.
    """
    scripts = [run for run in found.values() if run.logged is not None]
    names = list({name: None for run in scripts for name in run.logged_last})
    taken = {*KNOWN_COLUMNS, *(key for row in rows for key in row), "arranged", "label", "score", LOGGED, MONITOR}
    taken = {name for name in taken if not yields_name(name)} | {VARIANT, WARNINGS}
    if any(run.attributes.get(STAGE) for run in found.values()):
        taken |= {STAGE, TUNED_KEYS}
    taken |= {key for run in scripts for key in flatten_config(run.config)}  # in tables, a key is its column's heading
    columns = {name: _column_name(name, taken, scripts) for name in names}
    default = default_monitor(names)
    renamed = dict(found)
    for (key, run), row in zip(found.items(), rows, strict=True):
        if run.logged is not None:
            renamed[key] = _add_run(run, row, columns, run.attributes[MONITOR] or default)
    return renamed


def _add_run(run: RunRecord, row: dict[str, Any], columns: dict[str, str], monitor: str) -> RunRecord:
    """Complete a script's row, and return its record with the logged columns in `epochs` and `steps`."""
    assert run.logged is not None
    groups = {name: dict(group) for name, group in run.groups.items()}
    for table, logged in run.logged.items():
        for name, values in logged.items():
            if columns[name] != name and name in ACCURACIES:
                groups[table][name], row[name] = values * math.nan, math.nan
            groups[table][columns[name]] = values
    modes = {columns[name]: implied_mode(name) for name in sorted(run.logged_last, key=monitor_order)}
    answer = run.attributes[MONITOR_ANSWER] or implied_answer(monitor)
    monitor = columns.get(monitor, "")
    if monitor:
        modes[monitor] = run.attributes[MONITOR_MODE] or implied_mode(monitor) or "max"
    row |= {"parameters": math.nan, "test_epoch": math.nan, "samples_per_second": math.nan}
    row |= {columns[name]: value for name, value in run.logged_last.items()}
    row |= {LOGGED: json.dumps(modes), MONITOR: monitor, MONITOR_ANSWER: answer if monitor else ""}
    epochs, given = groups["epochs"], run.attributes[MONITOR]
    # The row has the last values, and so their epoch. `select_best_scores` replaces both.
    for last in select_rows(script_rule("last", columns.get(given, ""), "", run.logged_last.get(given)), epochs):
        row[SELECTED_EPOCH] = int(epochs["epoch"][last.row])
    row["best_epoch"] = best_epoch(epochs, monitor, high=modes.get(monitor) == "max")
    return replace(run, groups=groups)


def _column_name(name: str, taken: Collection[str], scripts: list[RunRecord]) -> str:
    if name in ACCURACIES and any(run.logged_last.get(name, 0) > 1 for run in scripts):
        return f"{name} (%)"
    if name.endswith("_std"):  # in a table of means, that is the deviation over the seeds
        return f"{name.removesuffix('_std')} std"
    is_taken = name in taken or name.startswith("config.") or REPORT_TEXT_COLUMNS.fullmatch(name)
    return f"logged_{name}" if is_taken and name not in _STANDARD else name


def logged_column(columns: Collection[str], name: str) -> str:
    """Return which of a frame's columns has the values that were logged or recorded under a name."""
    renamed = (f"{name} (%)", f"logged_{name}", re.sub(r"_std$", " std", name))
    return next((column for column in renamed if column in columns), name)
