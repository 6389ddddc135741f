"""Group runs that differ only in the seed into settings, and find the config keys that distinguish the settings."""

import json
import math
import re
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping, Sequence
from itertools import compress
from typing import Any

import numpy as np
import pandas as pd

from structlearn.analysis.records.discovery import natural_sort_key
from structlearn.analysis.records.record_schema import VARIANT
from structlearn.analysis.records.sweep_files import STAGE, TUNED_KEYS, TUNING

SEED_COLUMN = "config.seed"
ARRANGED_COLUMN = "arranged"
"""Marker column of runs whose labels and order are final, so that they stay the same in any subset of the frame."""
NO_VARIANT = "no variant"
TUNED = "tuned"
"""What stands for the value of a tuned key, which may be another on each data set."""
WEIGHTS_COLUMN = "config.model.weights"
VARIANT_MODEL = "another variant"
"""What stands for the model of another variant's run. A record has `variant:HASH`, which differs between cells."""
TOKENS_COLUMN = "config.tokens"
TOKENS_PER_PARAMETER_COLUMN = "config.tokens.per_parameter"
LENGTH_COLUMNS = (TOKENS_COLUMN, TOKENS_PER_PARAMETER_COLUMN, "config.steps")
"""The keys that set a run's length in place of `epochs`."""
_EVERY_STEPS_COLUMN = "config.evaluation.every_steps"
OUTCOMES = ("done", "paused", "running", "stopped", "failed", "diverged", "at chance")
MODEL_AND_DATA_COLUMNS = ("config.model.name", "config.data.name")
_METHOD_NAME = re.compile(r"config\.(pruning|sparsity|exchange|(regularizers|penalties|callbacks)\.\d+)\.name")
LIST_ENTRY = re.compile(r"(?P<list>config\..+?)\.(?P<position>\d+)(?P<option>\..+)?")
"""A column of an entry in a list of sections, such as `config.regularizers.0.rate`."""
EMPTY_LIST = "[]"
NAME_SEPARATOR = " + "
_STANDARDIZE_COLUMN = "config.data.standardize_targets"
_PER_RUN_COLUMNS = {  # keys that may differ within a setting: the seed, and those without effect on training
    SEED_COLUMN,
    *(f"config.{key}" for key in ("run_dir", "answer", "defaults_version", "loggers", "original_paths")),
    *(f"config.data.{key}" for key in ("encoding", "placement", "prefetch", "stage", "threads", "workers")),
    *(f"config.checkpoint.{key}" for key in ("every_epochs", "every_steps", "keep", "min_interval_s")),
    *(f"config.compute.{key}" for key in ("share_devices", "deadline_s", "backend", "device_pointers")),
}
_CONSENSUS_COLUMNS = {"config.record.consensus_every", "config.exchange.consensus_every"}
"""They change a run's id, but only its measurements. In a label, they would read as the period of its exchange."""
_SCRIPTS_OWN_COLUMNS = {"config.data.encoding", "config.data.workers"}
"""Per-run keys that a script's sweep may vary as keys of its own."""


def setting_columns(runs: pd.DataFrame) -> list[str]:
    """Return the columns of `runs` that define a setting: the config without per-run keys such as seed and folder."""
    has_scripts = "config.command" in runs
    per_run = _PER_RUN_COLUMNS - _SCRIPTS_OWN_COLUMNS if has_scripts else _PER_RUN_COLUMNS | _CONSENSUS_COLUMNS
    config = [str(name) for name in runs.columns if str(name).startswith("config.") and name not in per_run]
    config = [name for name in config if not name.startswith("config.loggers.")]
    lengths = ["config.steps"] if has_scripts else LENGTH_COLUMNS
    if has_any_key(runs, lengths).all():  # their epochs follow from their length
        config = [name for name in config if name != "config.epochs"]
    return [VARIANT, *config, "world_size"] if VARIANT in runs else [*config, "world_size"]


def list_columns(runs: pd.DataFrame) -> list[str]:
    """Return the keys that are a list of sections in some run, as columns. The frame may have only their entries."""
    entries = filter(None, map(LIST_ENTRY.fullmatch, setting_columns(runs)))
    return list(dict.fromkeys(entry["list"] for entry in entries))


def summarize_sections(runs: pd.DataFrame, columns: Iterable[str] | None = None) -> pd.DataFrame:
    """Return the runs with a value for each list or section, which is otherwise missing because it has its own columns.

    A list gets the names of its entries, such as "dropout + shade". Anything without names gets True.

    Args:
        runs: Any frame with the columns of the configurations.
        columns: The keys to fill; by default all lists, and all sections that are a single value in some run.
    """
    settings, filled = setting_columns(runs), {}
    if columns is None:
        columns = [*list_columns(runs), *settings]
    for column in dict.fromkeys(columns):
        inner = [name for name in settings if name.startswith(f"{column}.")]
        if not inner:
            continue
        named = [name for name in inner if re.fullmatch(r"\.\d+(\.name)?", name.removeprefix(column))]
        named.sort(key=natural_sort_key)
        values = runs[column].tolist() if column in runs else [math.nan] * len(runs)
        for index, row in enumerate(_iter_rows(runs, inner)):
            if is_missing(values[index]) and not all(map(is_missing, row.values())):
                names = [value_text(row[name]) for name in named if not is_missing(row[name])]
                values[index] = TUNED if TUNED in names else NAME_SEPARATOR.join(names) or True
        filled[column] = pd.Series(values, index=runs.index, dtype=object)
    return runs.copy().assign(**filled) if filled else runs  # pandas warns of a new column in a fragmented frame


def has_any_key(runs: pd.DataFrame, columns: Sequence[str]) -> "pd.Series[bool]":
    """Return a mask of the runs that have a value in any of these columns, which the frame may lack."""
    found = np.zeros(len(runs), dtype=bool)
    for name in columns:
        if name in runs:
            found |= runs[name].notna().to_numpy()
    return pd.Series(found, index=runs.index).astype(bool)


def differing_columns(runs: pd.DataFrame) -> list[str]:
    """Return the setting columns whose values are not the same in all runs, unless they follow from the length."""
    names = [name for name in setting_columns(runs) if _has_different_values(runs[name].tolist())]
    if _EVERY_STEPS_COLUMN in names and has_any_key(runs, LENGTH_COLUMNS).all():
        others = [name for name in names if name != _EVERY_STEPS_COLUMN]
        if not varies_within(runs, _EVERY_STEPS_COLUMN, others):
            return others
    return names


def distinguishing_columns(runs: pd.DataFrame) -> list[str]:
    """Greedily choose the fewest columns that distinguish all settings.

    The variant comes first, then keys that end in `.name`, the number of ranks, and the rest in config order. Two
    optimizers with one learning rate each are distinguished by the optimizer alone.
    """

    def priority(name: str) -> int:
        return 0 if name.endswith(".name") else 1 if name == "world_size" else 2

    chosen = [VARIANT] if VARIANT in runs else []
    parts = max(1, len(set(row_identities(runs, chosen))))
    for name in sorted(differing_columns(runs), key=priority):
        more = len(set(row_identities(runs, [*chosen, name])))
        if more > parts:
            chosen, parts = [*chosen, name], more
        if parts == len(runs):
            break
    return chosen


def varied_columns(runs: pd.DataFrame) -> list[str]:
    """Return the `distinguishing_columns`, and all other columns that differ between runs of the same methods.

    In a random search, one sampled key already distinguishes all runs, but the reader needs the others too.
    """
    chosen, differing = distinguishing_columns(runs), differing_columns(runs)
    named_by = [VARIANT] if VARIANT in chosen else []
    for name in differing:  # a method may bring its own optimizer, whose name must not stand in for it
        if _METHOD_NAME.fullmatch(name) and name not in chosen and varies_within(runs, name, named_by):
            chosen.append(name)
    methods = [name for name in chosen if names_a_method(name)]
    apart = [name for name in differing if name in chosen or not name.startswith("config.record.")]
    others = [name for name in apart if name in chosen or varies_within(runs, name, methods)]
    # Each method is followed by its own keys.
    method_keys = [
        name for method in methods for name in (method, *others) if name.startswith(method.removesuffix("name"))
    ]
    return list(dict.fromkeys([*method_keys, *(name for name in chosen if name == "world_size"), *others]))


def differs(values: "pd.Series[Any]") -> bool:
    """Return whether a column has several values. A missing value counts as one."""
    return len(values.unique()) > 1


def names_a_method(column: str) -> bool:
    """Return whether a column's values are names of methods or variants, on which other keys depend."""
    return column == VARIANT or column.endswith(".name")


def varies_within(runs: pd.DataFrame, name: str, within: Sequence[str]) -> bool:
    """Return whether a column differs between runs that agree in other columns."""
    return len(set(row_identities(runs, [*within, name]))) > max(1, len(set(row_identities(runs, within))))


def is_trial(runs: pd.DataFrame) -> "pd.Series[bool]":
    """Return a mask of the runs that have tried values for a variant's `tune`."""
    return runs[STAGE].isin([TUNING]) if STAGE in runs else pd.Series(False, index=runs.index)


def final_runs(runs: pd.DataFrame) -> pd.DataFrame:
    """Return the runs that are results: no trials, and `TUNED` for tuned values. Trials alone stay as they are."""
    trials = is_trial(runs)
    if STAGE not in runs or trials.all():
        return runs
    return hide_tuned_values(runs[~trials])


def hide_tuned_values(runs: pd.DataFrame) -> pd.DataFrame:
    """Return the runs with `TUNED` for each value that tuning has chosen, and `VARIANT_MODEL` for such a model."""
    if TUNED_KEYS not in runs or ARRANGED_COLUMN in runs:
        return runs
    hidden = runs.copy()
    for keys in runs[TUNED_KEYS].unique():
        columns = [f"config.{key}" for key in str(keys).splitlines() if f"config.{key}" in runs]
        hidden.loc[runs[TUNED_KEYS] == keys, columns] = TUNED
    if WEIGHTS_COLUMN in runs:
        hidden.loc[_has_variant_model(runs) & hidden[WEIGHTS_COLUMN].isin([TUNED]), WEIGHTS_COLUMN] = VARIANT_MODEL
    return hidden


def hide_variant_models(runs: pd.DataFrame) -> pd.DataFrame:
    """Return the runs with `VARIANT_MODEL` for each such model."""
    if WEIGHTS_COLUMN not in runs:
        return runs
    return runs.assign(**{WEIGHTS_COLUMN: runs[WEIGHTS_COLUMN].mask(_has_variant_model(runs), VARIANT_MODEL)})


def _has_variant_model(runs: pd.DataFrame) -> "pd.Series[bool]":
    return runs[WEIGHTS_COLUMN].astype(str).str.startswith(("variant:", VARIANT_MODEL), na=False)


def group_runs(runs: pd.DataFrame, groups: Sequence[str] | None = None) -> pd.DataFrame:
    """Return the runs sorted by setting and seed, with the added columns `group`, `seed` and `label`.

    Runs of one `group` differ only in the seed. Each `label` is unique. Trials are left out, unless all runs are
    trials.

    Args:
        runs: `Records.runs`.
        groups: The name of each run's setting; by default its `distinguishing_columns` with their values.
    """
    trials = is_trial(runs)
    if groups and not trials.all():
        groups = list(compress(groups, ~trials))
    return group_all_runs(final_runs(runs), groups)


def group_all_runs(runs: pd.DataFrame, groups: Sequence[str] | None = None) -> pd.DataFrame:
    """Like `group_runs`, but with trials and tuned values, for tables that average nothing."""
    if ARRANGED_COLUMN in runs:
        return runs.reset_index(drop=True)
    chosen = distinguishing_columns(runs)
    frame = runs.copy()
    frame["group"] = groups or [
        _setting_label(row, chosen)
        for row in _iter_rows(summarize_sections(runs, chosen), chosen or ["run", *MODEL_AND_DATA_COLUMNS])
    ]
    frame["seed"] = runs.get(SEED_COLUMN, math.nan)
    sortable = frame
    if VARIANT in frame:
        order = sorted_unique(frame[VARIANT])
        sortable = frame.assign(**{VARIANT: [order.index(name) for name in frame[VARIANT].tolist()]})
    sort_keys = [list(map(_value_order, row.values())) for row in _iter_rows(sortable, [*chosen, "seed", "run"])]
    frame = frame.iloc[sorted(range(len(frame)), key=sort_keys.__getitem__)].reset_index(drop=True)
    frame["label"] = _unique_labels(frame)
    return frame


def distinct_trainings(runs: pd.DataFrame) -> pd.DataFrame:
    """Return each run once, also if several variants share it."""
    return runs.drop_duplicates("path")


def positions_by_value(column: "pd.Series[str]") -> dict[str, np.ndarray]:
    """Return the row positions of each value of a column, in order of first occurrence."""
    codes, values = column.factorize()  # a million rows by step make no Python strings this way
    order = np.argsort(codes, kind="stable")
    starts = np.searchsorted(codes[order], np.arange(len(values) + 1))
    return {value: order[starts[code] : starts[code + 1]] for code, value in enumerate(values)}


def is_averaged(runs: pd.DataFrame) -> "pd.Series[bool]":
    """Return a mask of the runs that enter averages: those that are done, unless they failed to learn."""
    return (runs["state"] == "done") & runs["averaged"]


def has_failed(runs: pd.DataFrame) -> "pd.Series[bool]":
    """Return a mask of the runs that crashed or failed to learn."""
    return (runs["state"] == "failed") | (runs["failed"] != "")


def has_diverged(runs: pd.DataFrame) -> "pd.Series[bool]":
    """Return a mask of the runs that ended because their loss was no longer finite."""
    return runs["failed"] == "diverged"


def is_excluded(runs: pd.DataFrame) -> "pd.Series[bool]":
    """Return a mask of the runs that are excluded from averages because they failed to learn."""
    return (runs["failed"] != "") & ~runs["averaged"]


def is_paused_at_rung(runs: pd.DataFrame) -> "pd.Series[bool]":
    """Return a mask of the runs that successive halving has paused at a rung."""
    return (runs["state"] == "stopped") & (runs["ended_by"] == "rung")


def rung_epochs(runs: pd.DataFrame) -> list[int]:
    """Return the epochs at which runs are paused."""
    return sorted(set(runs.loc[is_paused_at_rung(runs), "epochs"].tolist()))


def run_outcomes(runs: pd.DataFrame) -> "pd.Series[str]":
    """Return each run's outcome or current state: one of `OUTCOMES`."""
    states = runs["state"].mask(is_paused_at_rung(runs), "paused")
    return states.where(runs["failed"] == "", runs["failed"].replace("chance", "at chance"))


def compact_labels(runs: pd.DataFrame) -> tuple[str, list[str]]:
    """Return a heading with the distinguishing keys, and each run's values. `runs` comes from `group_runs`."""
    names = [*distinguishing_columns(runs), *(["seed"] if runs["group"].duplicated().any() else [])]
    runs = summarize_sections(runs, names)
    values = [", ".join(value_text(run[name]) for name in names) for _, run in runs.iterrows()]
    return ", ".join(column_title(name) for name in names), values


def column_title(name: str) -> str:
    """Return the name of a column of `runs` for display: `config.model.name` becomes `model.name`."""
    return {"world_size": "world"}.get(name, name.removeprefix("config."))


def value_text(value: Any) -> str:
    """Format a config value as short text; a missing key is a dash."""
    if value is None:
        return "null"
    if is_missing(value):
        return "–"
    if isinstance(value, bool):
        return str(value).lower()
    return f"{value:g}" if isinstance(value, float) else str(value)


def sorted_unique(values: Iterable[Any]) -> list[Any]:
    """Return the distinct values: numbers by size, then texts in natural order, then missing values.

    Variants keep their own order.
    """
    if isinstance(values, pd.Series) and isinstance(values.dtype, pd.CategoricalDtype):
        return values.drop_duplicates().sort_values().tolist()
    distinct = {_value_token(value): value for value in values}
    return sorted(distinct.values(), key=_value_order)


def row_identities(runs: pd.DataFrame, names: Sequence[str]) -> list[tuple[str, ...]]:
    """Return a hashable tuple per run that is equal exactly for runs with equal values in these columns."""
    return list(zip(*(map(_value_token, runs[name].tolist()) for name in names), strict=True))


def loss_columns(runs: pd.DataFrame) -> list[str]:
    """Return the columns that determine what the loss measures: the `loss` section, and the units of its targets."""
    names = [str(name) for name in runs.columns if str(name).split(".")[:2] == ["config", "loss"]]
    if "config.loss.name" in runs and _STANDARDIZE_COLUMN in runs:
        is_custom = runs["config.loss.name"].notna() & (runs["config.loss.name"] != "relative_l2")
        custom = runs[is_custom]  # a built-in loss is always in the targets' units
        names += [_STANDARDIZE_COLUMN] * varies_within(custom, _STANDARDIZE_COLUMN, names)
    return names


def loss_identities(runs: pd.DataFrame) -> list[tuple[str, ...]]:
    """Return a tuple per run that is equal for runs with comparable losses; empty if no column describes the loss."""
    return row_identities(runs, loss_columns(runs))


def is_missing(value: Any) -> bool:
    """Return whether a value stands for a key that a run does not have."""
    return isinstance(value, float) and math.isnan(value)


def is_number(value: Any) -> bool:
    """Return whether a config's value is a finite number."""
    return isinstance(value, int | float) and not isinstance(value, bool) and math.isfinite(value)


def _iter_rows(runs: pd.DataFrame, names: Sequence[str]) -> Iterator[dict[str, Any]]:
    """Yield each run's values in these columns, skipping columns that the frame lacks."""
    there = [name for name in names if name in runs]
    for values in zip(*(runs[name].tolist() for name in there), strict=True):
        yield dict(zip(there, values, strict=True))


def _has_different_values(values: Sequence[Any]) -> bool:
    """Return whether the values differ. Duplicates are dropped first, which is faster than `_value_token`."""
    distinct = dict(zip(map(repr, values), values, strict=True))
    return len(set(map(_value_token, distinct.values()))) > 1


def _value_token(value: Any) -> str:
    """Return a string that is equal only for equal values: 1 and True differ, and NaN equals NaN."""
    if is_missing(value):
        return ""
    value = value.item() if hasattr(value, "item") else value
    return repr(value) if type(value) in {int, float, str, bool} else json.dumps(value, default=str)


def _unique_labels(frame: pd.DataFrame) -> list[str]:
    """Return a unique label for each run: its setting and, if needed, its seed and its name."""
    groups = Counter(frame["group"])
    labels = [
        f"{group}, seed {value_text(seed)}" if groups[group] > 1 else str(group)
        for group, seed in zip(frame["group"], frame["seed"], strict=True)
    ]
    times = Counter(labels)
    return [f"{label} ({run})" if times[label] > 1 else label for label, run in zip(labels, frame["run"], strict=True)]


def _setting_label(run: Mapping[str, Any], chosen: Sequence[str]) -> str:
    """Return the chosen settings of a run as text."""
    if not chosen:
        names = map(run.get, MODEL_AND_DATA_COLUMNS)
        return " on ".join(str(name) for name in names if isinstance(name, str)) or "all runs"
    present = [name for name in chosen if not is_missing(run[name])]
    if not present:
        return ", ".join(f"no {column_title(name)}" for name in chosen)
    prefixes = {VARIANT: "", "world_size": "world "}
    parts = [prefixes.get(name, f"{column_title(name)}=") + value_text(run[name]) for name in present]
    return ", ".join(filter(None, parts)) or NO_VARIANT


def _value_order(value: Any) -> tuple[int, float, list[tuple[int, int, str]]]:
    if value is None or is_missing(value):
        return (2, 0.0, [])
    if isinstance(value, int | float) or hasattr(value, "item"):
        return (0, float(value), [])
    return (1, 0.0, natural_sort_key(value))
