"""Find the sizes and the lengths of a study that trains its methods at several of them: a ladder."""

from __future__ import annotations

from contextlib import suppress
from dataclasses import replace
from typing import TYPE_CHECKING, Final

from structlearn.analysis import grouping
from structlearn.analysis.compare.comparable_runs import split_by_task
from structlearn.analysis.paper.doubts.of_training import METHOD_KEY
from structlearn.analysis.records.record_schema import VARIANT
from structlearn.analysis.report_options import OptionError
from structlearn.analysis.run_selection import resolve_column
from structlearn.analysis.what_ran import has_token_budget

if TYPE_CHECKING:
    import pandas as pd

    from structlearn.analysis.report_options import ReportOptions
    from structlearn.analysis.setting_labels import SettingLabels

_TASK: Final = "config:task"
_LENGTH_COSTS: Final = {"tokens": "tokens", "tokens.per_parameter": "tokens", "steps": "steps"}


def length_cost(against: str) -> str:
    """Return the cost in which a value of `--against` measures a run's length; nothing for any other key."""
    return _LENGTH_COSTS.get(against, "")


def find_ladder(runs: pd.DataFrame, names: SettingLabels, options: ReportOptions, against: str) -> SettingLabels:
    """Return the labels with the `size_keys` and the `length_key` of the runs, if these make a ladder.

    Keys that `--rows`, `--baseline` or `--against` name stay in the rows, as the user compares their values. `steps`
    and a script's `tokens` are keys like any other, unless `--against` asks for what only a ladder has: speed-ups over
    a baseline, or a cost that is no key. Only `--against` lets a ladder override the layout of `--columns`.
    """
    is_asked = bool(length_cost(against))
    lengths = [key for key in grouping.LENGTH_COLUMNS if key in runs and all(map(grouping.is_number, runs[key]))]
    if not lengths or names.column_key == VARIANT or (names.column_key and not is_asked):
        return names
    if not has_token_budget(runs) and not (is_asked and (options.baseline or f"config.{against}" not in lengths)):
        return names
    length = f"config.{against}" if f"config.{against}" in lengths else lengths[0]
    compared = {VARIANT, *names.compared_keys}.intersection(runs.columns)
    if against and not is_asked:
        with suppress(OptionError):  # its figure reports it
            compared.add(resolve_column(runs[grouping.setting_columns(runs)], against, ""))
    if length in compared:
        return names
    ladder = replace(names, column_key="") if names.column_key == length else names
    task_of = {run: task.label for task in split_by_task(runs, ladder) for run in task.runs["run"]}
    runs, within = runs.assign(**{_TASK: runs["run"].map(task_of)}), [_TASK, *compared]
    sizes = _find_size_keys(runs, names, length, within)
    if grouping.varies_within(runs, length, [*within, *sizes]):
        return replace(ladder, size_keys=sizes, length_key=length)
    has_variants = VARIANT in runs and grouping.differs(runs[VARIANT])
    is_axis = is_asked and grouping.differs(runs[length])  # each size has its own length
    return replace(names, size_keys=sizes) if has_variants and has_token_budget(runs) and not is_axis else names


def _find_size_keys(runs: pd.DataFrame, names: SettingLabels, length: str, within: list[str]) -> list[str]:
    """Return the fewest keys that tell the models of one method apart. Of keys that change together, that is one."""
    sizes: list[str] = []
    for key in names.keys:
        if key == length or not grouping.varies_within(runs, key, [*within, *sizes]):
            continue
        if not names.has_scripts:
            is_size = key.startswith("config.model.")
        else:  # no record says what a script's key means, and runs that differ in a task must not be mixed
            pairs = ((key, length), (length, key))
            is_apart = any(grouping.varies_within(runs, one, [*within, *sizes, other]) for one, other in pairs)
            is_size = is_apart and not METHOD_KEY.fullmatch(key) and not any(map(grouping.is_missing, runs[key]))
        if is_size:
            sizes.append(key)
    return sizes
