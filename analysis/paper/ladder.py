"""Find the sizes and the lengths of a study that trains its methods at several of them: a ladder."""

from collections.abc import Sequence
from contextlib import suppress
from dataclasses import replace
from typing import Final

import pandas as pd

from structlearn.analysis import grouping
from structlearn.analysis.compare.comparable_runs import split_by_task
from structlearn.analysis.load import Records
from structlearn.analysis.records.config_columns import column_of_key
from structlearn.analysis.records.record_schema import VARIANT
from structlearn.analysis.report_options import OptionError, ReportOptions
from structlearn.analysis.run_selection import match_conditions, resolve_column
from structlearn.analysis.setting_labels import SettingLabels
from structlearn.analysis.what_ran import has_token_budget
from structlearn.arguments.ladder_file import is_method_key

_TASK: Final = "config:task"
_LENGTH_COSTS: Final = {"tokens": "tokens", "tokens.per_parameter": "tokens", "steps": "steps"}


def length_cost(against: str) -> str:
    """Return the cost in which a value of `--against` measures a run's length; nothing for any other key."""
    return _LENGTH_COSTS.get(against, "")


def find_ladder(records: Records, names: SettingLabels, options: ReportOptions, against: str) -> SettingLabels:
    """Return the labels with the `size_keys` and the `length_key` of arranged runs, if these make a ladder.

    The sweep has recorded its sizes and lengths, and the options say whether they are columns. Keys that `--rows`,
    `--baseline` or `--against` name stay in the rows, as the user compares their values. So does any length but a
    budget of tokens, unless the baseline has several, or `--against` asks for what only a ladder has: speed-ups over a
    baseline, or a cost that is no key. Only `--against` lets a ladder override the layout of `--columns`.
    """
    runs, is_asked = records.runs, bool(length_cost(against))
    if names.column_key == VARIANT or (names.column_key and not is_asked):
        return names
    recorded = [found for prefix, found in records.study.ladders.items() if runs["run"].str.startswith(prefix).all()]
    lengths = _columns_of(runs, recorded[-1].length_keys) if recorded else grouping.LENGTH_COLUMNS
    lengths = [key for key in lengths if key in runs and all(map(grouping.is_number, runs[key]))]
    is_wanted = has_token_budget(runs) or (is_asked and (options.baseline or f"config.{against}" not in lengths))
    may_be_wanted = recorded and options.baseline and not options.rows
    if not (lengths or has_token_budget(runs)) or not (is_wanted or may_be_wanted):
        return names
    length = f"config.{against}" if f"config.{against}" in lengths else next(iter(lengths), "")
    compared = {VARIANT, *names.compared_keys}.intersection(runs.columns)
    if against and not is_asked:
        with suppress(OptionError):  # its figure reports it
            compared.add(resolve_column(runs[grouping.setting_columns(runs)], against, ""))
    if length in compared:
        return names
    ladder = replace(names, column_key="") if names.column_key == length else names
    task_of = {run: task.label for task in split_by_task(runs, ladder) for run in task.runs["run"]}
    runs, within = runs.assign(**{_TASK: runs["run"].map(task_of)}), [_TASK, *compared]
    candidates = _columns_of(runs, recorded[-1].size_keys) if recorded else None
    sizes = _choose_sizes(runs, names, length, within, candidates)
    compared_runs = runs if is_wanted else _baseline_runs(runs, options)
    if length and grouping.varies_within(compared_runs, length, [*within, *sizes]):
        return replace(ladder, size_keys=sizes, length_key=length)
    has_variants = VARIANT in runs and grouping.differs(runs[VARIANT])
    # With `--against`, sizes that each have their own length lie along its axis.
    is_axis = is_asked and any(grouping.differs(runs[key]) for key in grouping.LENGTH_COLUMNS if key in runs)
    return replace(names, size_keys=sizes) if has_variants and has_token_budget(runs) and not is_axis else names


def _choose_sizes(
    runs: pd.DataFrame, names: SettingLabels, length: str, within: list[str], recorded: list[str] | None
) -> list[str]:
    """Return the fewest keys that tell the models of one method apart. Of keys that change together, that is one."""
    sizes: list[str] = []
    for key in names.keys:
        if key == length or not grouping.varies_within(runs, key, [*within, *sizes]):
            continue
        if _infer_size(runs, names, key, length, [*within, *sizes]) if recorded is None else key in recorded:
            sizes.append(key)
    return sizes


def _columns_of(runs: pd.DataFrame, keys: Sequence[str]) -> list[str]:
    """Return the columns that are one of some keys of a sweep's file, or lie inside one."""
    prefixes = tuple(f"{column_of_key(runs, key)}." for key in keys)
    return [column for column in grouping.setting_columns(runs) if f"{column}.".startswith(prefixes)]


def _baseline_runs(runs: pd.DataFrame, options: ReportOptions) -> pd.DataFrame:
    with suppress(OptionError):  # its table reports it
        return runs[match_conditions(runs, options.baseline, "")]
    return runs.iloc[:0]


def _infer_size(runs: pd.DataFrame, names: SettingLabels, key: str, length: str, within: list[str]) -> bool:
    """Return whether a key is a size, for runs without a recorded ladder, such as those of several sweeps."""
    if not names.has_scripts:
        return key.startswith("config.model.")
    pairs = ((key, length), (length, key))
    is_apart = any(grouping.varies_within(runs, one, [*within, other]) for one, other in pairs)
    return is_apart and not is_method_key(key) and not any(map(grouping.is_missing, runs[key]))
