"""Split runs into tasks: sets of runs on one dataset, whose scores can be compared."""

import re
from collections.abc import Sequence
from dataclasses import dataclass, replace
from functools import cached_property
from typing import Final

import pandas as pd

from structlearn.analysis import grouping, tables
from structlearn.analysis.metric_columns import (
    ACCURACIES,
    counterpart_on_test,
    higher_is_better,
    metric_columns,
    monitored,
)
from structlearn.analysis.plots.drawing import metric_name
from structlearn.analysis.records.record_schema import HAS_USER_ROOT, VARIANT
from structlearn.analysis.records.sweep_files import TUNED_KEYS
from structlearn.analysis.run_selection import label_runs
from structlearn.analysis.setting_labels import SettingLabels
from structlearn.analysis.what_ran import list_names
from structlearn.arguments.root_names import name_root

SCRIPT_TASK_COLUMNS: Final = tuple(
    f"config.{key}" for key in ("data", "dataset", "dataset.name", "task", "task.name", "env", "env_id", "environment")
)
"""The keys of a script that are taken for its task. Any other one needs `--columns`."""
_ALL_RUNS: Final = "all runs"
_DATA_COLUMNS: Final = tuple(f"config.data.{key}" for key in ("name", "root", "task", "target", "options"))
_METHOD_DATA_KEYS: Final = frozenset(
    {"augment", "batch_size", "carry", "centre", "continue_order", "contrast_norm", "grow", "normalize", "size", "zca"}
    | {"collate", "convert_inputs", "convert_targets", "encode_targets", "move_channels", "standardize_targets"}
    | {"length", "placement", "prefetch", "root", "stage", "threads", "train_crop_size", "validation", "workers"}
    | {"new_categories", "root_folders", "similar_classes"}
)
"""The keys of `data` that say where a method finds its samples, and how it takes them. Any other changes the task."""


@dataclass(frozen=True)
class ComparableRuns:
    """A task: the runs on one dataset, and with one value of `--columns`.

    Attributes:
        name: Its name in a title of the report.
        runs: Its runs, from `group_runs`.
        data: The name of its dataset.
        label: The heading of its column in a paper; empty for the only one.
        size: In a ladder, its label without the length.
        length: In a ladder, its length with the unit.
        asked: A score that stands in for the one that ranks its settings.
    """

    name: str
    runs: pd.DataFrame
    data: str = ""
    label: str = ""
    size: str = ""
    length: str = ""
    asked: str = ""

    @cached_property
    def settings(self) -> pd.DataFrame:
        """The `group_table` of the runs, with the name of each setting as index."""
        return tables.average_settings(self.runs).set_axis(list(self.runs["group"].unique()))

    @cached_property
    def ranked(self) -> pd.DataFrame:
        """The rows of `settings` that have a score, the best first."""
        return self.settings.iloc[tables.rank_settings(self.settings)].dropna(subset=self.chosen_by)

    @cached_property
    def unranked(self) -> list[str]:
        """The settings that have finished, but lack the score by which the others are `ranked`."""
        finished = self.runs.loc[grouping.is_averaged(self.runs), "group"].unique()
        return [setting for setting in finished if setting not in self.ranked.index]

    @cached_property
    def chosen_by(self) -> str:
        """The selection metric: the monitor, or validation accuracy or loss, or else the test score."""
        if self.asked:
            name = re.sub(r"^test_", "valid_", self.asked)
            return name if name in self.runs and self.runs[name].notna().any() else self.asked
        ranking = monitored(self.runs)
        if ranking and self.runs[ranking.column].notna().any():
            return ranking.column
        scores = self.runs[tables.score_columns(self.runs)]
        return tables.selection_metric(self.settings) or tables.selection_metric(scores) or "valid_loss"

    @property
    def tested(self) -> str:
        """The same metric on the test split, if there is one."""
        if self.asked:
            return self.asked
        name = counterpart_on_test(self.chosen_by)
        if TUNED_KEYS in self.runs:  # validation has chosen, so a script's `test/loss` is the result
            name = re.sub(r"^(val|valid|validation|eval|dev)(?=[/_.-])", "test", name)
        return name if name in self.settings and self.settings[name].notna().any() else self.chosen_by

    @property
    def high(self) -> bool:
        """Whether a higher score is better."""
        return higher_is_better(self.runs, self.chosen_by)

    @property
    def in_percent(self) -> bool:
        """Whether the score is shown in percent."""
        return self.chosen_by in ACCURACIES

    @property
    def score_name(self) -> str:
        """The score without its split, for titles: accuracy, loss, or the name of a metric."""
        name = self.chosen_by.removeprefix("valid_").removeprefix("test_")
        return "loss" if name == "task_loss" else name


def describe_unranked(task: ComparableRuns) -> str:
    """Return a sentence with the finished settings that lack the score which ranks the others; else nothing."""
    if not task.unranked or task.ranked.empty:
        return ""
    return f"Not ranked, for lack of a {metric_name(task.chosen_by)}: {list_names(task.unranked)}."


def has_user_root(runs: pd.DataFrame) -> "pd.Series[bool]":
    """Return a mask of the runs whose `data.root` names the user's files. That of others is only where a copy lies."""
    return grouping.has_any_key(runs, [HAS_USER_ROOT])


def find_data_keys(runs: pd.DataFrame, within: Sequence[str]) -> tuple[str, ...]:
    """Return the keys that change the data, and vary `within` some columns. No value of these is the best one."""
    keys = [key for key in grouping.setting_columns(runs) if key.startswith("config.data.")]
    keys = [key for key in keys if key.split(".")[2] not in _METHOD_DATA_KEYS]
    return tuple(key for key in keys if grouping.varies_within(runs, key, within))


def split_by_task(runs: pd.DataFrame, names: SettingLabels, data_keys: Sequence[str] = ()) -> list[ComparableRuns]:
    """Split runs from `group_runs` by their dataset, by `--columns` and the `data_keys`, and as a ladder asks."""
    keys = list(dict.fromkeys(filter(None, [names.column_key, *names.size_keys, *data_keys])))
    values = pd.Series(label_runs(runs, names, keys) if keys else "", index=runs.index)
    parts = [
        (data, str(value), members)
        for data, of_data in _split_by_data(runs, names)
        for value, members in of_data.groupby(values[of_data.index], sort=False)
    ]
    needs_data = len(parts) > values.nunique()
    tasks = []
    for data, value, members in parts:
        name = data if value in {"", data} else f"{data}, {value}".removeprefix(f"{_ALL_RUNS}, ")
        label = name if needs_data else value
        tasks.append(ComparableRuns(name, members, data, label, size=label))
    return _split_by_length(runs, tasks, names) if names.length_key else tasks


def _split_by_length(runs: pd.DataFrame, sizes: list[ComparableRuns], names: SettingLabels) -> list[ComparableRuns]:
    ordered = runs.sort_values(names.length_key, kind="stable")
    lengths = pd.Series(label_runs(ordered, names, [names.length_key]), index=ordered.index)
    tasks = []
    for task in sizes:
        for length in lengths.unique():
            members = task.runs[lengths[task.runs.index] == length]
            if len(members):
                label = f"{task.size}, {length}" if task.size else length
                tasks.append(replace(task, name=f"{task.name}, {length}", runs=members, label=label, length=length))
    return tasks


def _split_by_data(runs: pd.DataFrame, names: SettingLabels) -> list[tuple[str, pd.DataFrame]]:
    """Return the name and the runs of each dataset. Regressions with unlike losses need a mean squared error."""
    data = runs[
        [*(name for name in runs.columns if name.startswith(_DATA_COLUMNS)), *grouping.loss_columns(runs)]
    ].copy()
    if "config.data.name" not in data:
        return _split_scripts(runs, names)
    kind = data["config.data.name"].astype(str)
    monitors = set(runs.get("monitor", ())) & set(metric_columns(runs))  # like accuracies, the same for all losses
    classes = runs[[*ACCURACIES, *monitors]].notna().any(axis=1).groupby(kind).transform("any")
    scored = runs[["valid_loss", "test_loss"]].notna().any(axis=1) & ~grouping.has_diverged(runs)
    has_common = runs.filter(["valid_task_loss", "test_task_loss"]).notna().any(axis=1)
    comparable = classes | (has_common | ~scored).groupby(kind).transform("all")
    for name in data.columns:
        if name == "config.data.root":
            data.loc[~has_user_root(runs), name] = float("nan")
        elif not name.startswith(_DATA_COLUMNS):
            data[name] = data[name].astype(object).mask(comparable)
    within, whole = ["config.data.name"], data.copy()
    if "config.data.root" in data:  # as in the identity of a run: the same file may lie elsewhere, or be packed
        folders = runs.get("config.data.root_folders", pd.Series(0, runs.index))
        file_names = list(map(_file_name, data["config.data.root"], folders, strict=True))
        data["config.data.root"] = pd.Series(file_names, data.index)
        data = data.drop(columns="config.data.root_folders", errors="ignore")
    apart = within + [
        name
        for name in data.columns
        if grouping.varies_within(data, name, within) and not _is_searched_option(runs, name)
    ]
    codes = pd.factorize(pd.Series(grouping.row_identities(data, apart)))[0]
    masks = [codes == code for code in range(codes.max() + 1)]
    titles = names.settings([{name: data[name].iloc[mask.argmax()] for name in apart} for mask in masks])
    mixed = [
        [names.key(name) for name in whole.columns if grouping.varies_within(whole[mask], name, [])] for mask in masks
    ]
    return [
        (title + "".join(f" ({key} varies)" for key in keys), runs[mask])
        for title, keys, mask in zip(titles, mixed, masks, strict=True)
    ]


def _split_scripts(runs: pd.DataFrame, names: SettingLabels) -> list[tuple[str, pd.DataFrame]]:
    """Split the runs of a script by the usual keys of a task, unless these are what is compared."""
    keys = [key for key in SCRIPT_TASK_COLUMNS if key not in names.compared_keys and _names_task(runs, key)]
    if not keys:
        return [(_ALL_RUNS, runs)]
    titles = pd.Series(label_runs(runs, names, keys), index=runs.index)
    return [(title, runs[titles == title]) for title in titles.unique()]


def _names_task(runs: pd.DataFrame, key: str) -> bool:
    """Return whether a script's key has several values, within which there is something to compare."""
    if key not in runs or not grouping.differs(runs[key]):
        return False
    if TUNED_KEYS in runs and key.startswith("config.data"):
        return True
    by_value = runs.groupby(runs[key].map(repr))
    if VARIANT in runs:  # a key that follows from the variant may be a part of the method
        return grouping.varies_within(runs, key, [VARIANT]) or bool(by_value[VARIANT].nunique().min() > 1)
    return bool(by_value["group"].nunique().max() > 1)


def _file_name(root: object, folders: float | None) -> object:
    if not isinstance(root, str):
        return root
    return name_root(root, int(folders) if folders and pd.notna(folders) else 0).removesuffix(".h5")


def _is_searched_option(runs: pd.DataFrame, name: str) -> bool:
    """Return whether a column is an option of a custom dataset with a value that only one setting has."""
    return name.startswith("config.data.options") and runs.groupby(runs[name].map(repr))["group"].nunique().min() < 2
