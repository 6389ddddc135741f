"""What runs did beyond what their labels say: their ranks, exchange, optimizer and loss, and what is missing."""

import json
import re
from collections.abc import Sequence
from typing import Any, Final

import pandas as pd

from structlearn.analysis.grouping import TOKENS_COLUMN, TOKENS_PER_PARAMETER_COLUMN, differs, has_any_key
from structlearn.analysis.load import Records
from structlearn.analysis.mixed_runs import find_mixed_rules
from structlearn.analysis.records.reader import parse_code_files
from structlearn.analysis.records.record_schema import (
    AXIS,
    CODE_FILES,
    COMMUNICATION,
    CUSTOM_METHODS,
    LOGGED,
    METRICS,
    MONITOR,
    NOTES,
    VARIANT,
    WARNINGS,
)
from structlearn.analysis.records.run_axis import Axis
from structlearn.arguments.code_versions import list_files, mixed_files

OPTIMIZER_COLUMN: Final = "config.optimizer.name"
MISSING_RUNS: Final = "Runs left out because they have no readable record"
_MAX_NAMES: Final = 4
_DROPPED_SAMPLES: Final = re.compile(r"left out ([\d,]+ (?:\w+ )?(?:row|image|sample)s?\b[^;\n]*)")
_SQUARED_ERROR: Final = "the mean squared error (MSE)"


def name_adamw(runs: pd.DataFrame) -> pd.DataFrame:
    """Return the runs with `adamw` as the name of Adam with decoupled decay, which records store as `adam`."""
    is_decoupled = _column(runs, "config.optimizer.decoupled").isin([True])
    is_adamw = _column(runs, OPTIMIZER_COLUMN).isin(["adam"]) & is_decoupled & ~is_script(runs)
    if not is_adamw.any():
        return runs
    return runs.assign(**{OPTIMIZER_COLUMN: runs[OPTIMIZER_COLUMN].mask(is_adamw, "adamw")})


def loss_headings(runs: pd.DataFrame) -> dict[str, str]:
    """Return headings for the columns of losses that are mean squared errors in all runs that have a loss."""
    scored = _with_loss(runs)
    if scored.empty or is_script(runs).any():
        return {}
    if (_loss_names(scored) == _SQUARED_ERROR).all():
        losses = ["loss", "task_loss"]
    elif _is_regression(scored).all():
        losses = ["task_loss"]
    else:
        losses = []
    return {f"{part}_{loss}": f"{part} MSE" for part in ("valid", "test") for loss in losses}


def describe_loss(runs: pd.DataFrame) -> str:
    """Return a sentence that names the squared error or a custom loss, for runs from `group_runs`; else nothing."""
    scored = _with_loss(runs)
    losses = _loss_names(scored)
    named = [loss for loss in losses.unique() if loss]
    if differs(losses):
        named = [f"{loss} for {list_names(scored.loc[losses == loss, 'group'].tolist())}" for loss in named]
    return f"The loss is {'; and '.join(named)}." if named else ""


def has_simple_loss(runs: pd.DataFrame) -> bool:
    """Return whether all runs have the same loss, and it is not the user's own ``module:name``."""
    losses = _loss_names(_with_loss(runs))
    return not differs(losses) and not any(":" in loss for loss in losses.unique())


def _loss_names(runs: pd.DataFrame) -> "pd.Series[str]":
    """Return each run's loss in words; empty for that of a classification, a script, a task or a model."""
    custom = _column(runs, "config.loss.name")
    has_own_task = _column(runs, "config.task.name").notna()
    names = pd.Series("", index=runs.index, dtype=object)
    names = names.mask(_is_regression(runs) & ~has_own_task, _SQUARED_ERROR).mask(custom.notna(), custom)
    return names.mask(is_script(runs), "").astype(str)


def _is_regression(runs: pd.DataFrame) -> "pd.Series[bool]":
    """Return a mask of the regressions, except those whose model may compute a loss of its own."""
    has_rmse = _column(runs, "valid_rmse").notna() | _column(runs, "test_rmse").notna()
    is_custom_model = _column(runs, "config.model.name").astype(str).str.contains(":", na=False)
    return has_rmse | (_column(runs, "config.data.task").isin(["regression"]) & ~is_custom_model)


def _with_loss(runs: pd.DataFrame) -> pd.DataFrame:
    return runs[runs["valid_loss"].notna() | runs["test_loss"].notna()]


def is_script(runs: pd.DataFrame) -> "pd.Series[bool]":
    """Return a mask of the runs of scripts, whose keys may mean anything."""
    logged = _column(runs, LOGGED)
    return (logged.notna() & (logged != "")) | _column(runs, "config.command").notna()


def common_axis(sources: pd.DataFrame, runs: pd.DataFrame) -> Axis:
    """Return the axis of a figure of some runs, given `Records.sources`.

    If their axes differ, it is `steps`, which all configured runs count. A script among them may not, so it stays
    `epochs` then.
    """
    axes = set(sources.loc[sources["run"].isin(runs["run"]), AXIS])
    if axes <= {"epochs"} or is_script(runs).any():
        return "epochs"
    return "tokens" if axes == {"tokens"} else "steps"


def has_token_budget(runs: pd.DataFrame) -> bool:
    """Return whether `tokens` has set the length of all these runs. A script's key may mean anything."""
    budgets = has_any_key(runs, [TOKENS_COLUMN, TOKENS_PER_PARAMETER_COLUMN])
    return len(runs) > 0 and bool((budgets & ~is_script(runs)).all())


def _column(runs: pd.DataFrame, name: str) -> "pd.Series[Any]":
    """Return a column, or missing values if no run has it."""
    return runs[name] if name in runs else pd.Series(None, index=runs.index, dtype=object)


def fact_columns(runs: pd.DataFrame) -> list[str]:
    """Return the columns that a table needs beside its labels, because the runs differ in them."""
    columns = ["world_size", COMMUNICATION]
    if VARIANT in runs:  # a name does not show which optimizer the defaults have chosen
        columns.insert(0, OPTIMIZER_COLUMN)
    return [column for column in columns if column in runs and differs(runs[column])]


def describe_shared_exchange(runs: pd.DataFrame) -> str:
    """Return a sentence with the exchange if all runs have the same; otherwise nothing."""
    if COMMUNICATION not in runs or differs(runs[COMMUNICATION]) or runs[COMMUNICATION].isna().any():
        return ""
    return f"Communication: {runs[COMMUNICATION].iloc[0]}."


def describe_custom_methods(runs: pd.DataFrame) -> list[str]:
    """Return a sentence with the custom methods and their options, except those that are always None."""
    methods: dict[str, dict[str, list[str]]] = {}
    for text in _column(runs, CUSTOM_METHODS).unique():
        if not isinstance(text, str) or not text:
            continue
        for method in json.loads(text).values():
            options = methods.setdefault(str(method["name"]), {})
            for option, value in method["options"].items():
                options.setdefault(option, []).append(f"{value:g}" if isinstance(value, float) else str(value))
    described = []
    for name, options in methods.items():
        listed = [f"{option}={_list_values(values)}" for option, values in options.items() if set(values) != {"None"}]
        described.append(f"{name} ({', '.join(listed)})" if listed else name)
    return [f"Custom methods: {'; '.join(described)}."] if described else []


def _list_values(values: Sequence[str]) -> str:
    distinct = list(dict.fromkeys(values))
    return " or ".join(distinct) if len(distinct) <= _MAX_NAMES else f"one of {len(distinct)} values"


def describe_warnings(runs: pd.DataFrame, *, condense: bool = False) -> list[str]:
    """Return each distinct warning of runs from `group_runs`, with its settings; the most frequent first.

    With `condense`, one stands for all that differ only in their numbers.
    """
    return _group_messages(runs, WARNINGS, condense=condense)


def describe_notes(runs: pd.DataFrame, *, condense: bool = False) -> list[str]:
    """Return what the runs have found, left out or assumed at their start, like `describe_warnings`.

    A note that is also a warning is left out. With `condense`, those of all runs are one, as they favor no row.
    """
    warnings, start = set(describe_warnings(runs, condense=condense)), f"all {len(runs)} runs: "
    notes = [note for note in _group_messages(runs, NOTES, condense=condense) if note not in warnings]
    shared = [note.removeprefix(start) for note in notes if condense and note.startswith(start)]
    return [start + "; ".join(shared), *notes[len(shared) :]] if shared else notes


def describe_dropped_samples(runs: pd.DataFrame) -> list[str]:
    """Return a sentence with those parts of the runs' notes that count samples which were left out."""
    notes = "\n".join(runs[NOTES].unique()) if NOTES in runs else ""
    dropped = _DROPPED_SAMPLES.findall(notes)
    return [f"Left out of the data: {list_names(dropped)}."] if dropped else []


def _group_messages(runs: pd.DataFrame, column: str, *, condense: bool) -> list[str]:
    if column not in runs:
        return []
    settings: dict[str, dict[int, str]] = {}
    texts: dict[str, list[str]] = {}
    for position, (group, messages) in enumerate(zip(runs["group"], runs[column], strict=True)):
        for message in messages.splitlines():
            form = re.sub(r"\d+([.,]\d+)*", "0", message) if condense else message
            settings.setdefault(form, {})[position] = group
            texts.setdefault(form, []).append(message)
    lines = []
    for form, groups in sorted(settings.items(), key=lambda item: -len(item[1])):
        count = "1 run" if len(groups) == 1 else f"{len(groups)} runs"
        whose = f"all {count}" if 1 < len(groups) == len(runs) else f"{list_names(list(groups.values()))} ({count})"
        lines.append(f"{whose}: {texts[form][0]}{' (or with other numbers)' * (len(set(texts[form])) > 1)}")
    return lines


def describe_irregular_runs(records: Records, runs: pd.DataFrame) -> list[str]:
    """Return sentences on the missing runs, and on those of `runs` whose label or mean does not tell what happened."""
    found = {MISSING_RUNS: records.missing["label"].tolist()} if len(records.missing) else {}
    found |= {text: settings for text, _, settings in find_irregular_runs(records, runs)}
    return [f"{text}: {count_with_names(settings)}." for text, settings in found.items()]


def find_irregular_runs(records: Records, runs: pd.DataFrame) -> list[tuple[str, str, list[str]]]:
    """Return for each way in which runs are irregular its words, a caption's sentence, and each run's setting."""
    changes = records.changes[~records.changes["key"].isin(["epochs", "steps", "tokens", "tokens.per_parameter"])]
    is_edit = changes["key"].astype(str).str.startswith("code of ")
    edits, changes = changes[is_edit], changes[~is_edit]
    texts = _column(runs, CODE_FILES)
    recorded = {text: parse_code_files(text) or {} for text in texts.dropna().unique()}
    codes = {text: records.study.harmless.merge(files) for text, files in recorded.items()}
    mixed = mixed_files({file: checksums[-1:] for file, checksums in files.items()} for files in codes.values())
    has_mixed_file = texts.isin([text for text, files in codes.items() if mixed & files.keys()])
    has_two_versions = texts.isin([text for text, files in codes.items() if mixed_files([files])])
    is_declared = texts.isin([text for text, files in recorded.items() if mixed_files([files])]) & ~has_two_versions
    was_edited = has_two_versions | (runs["run"].isin(edits["run"]) & ~is_declared)
    two_codes = "The runs trained with different versions of the code."
    two_rules = "The runs' results were selected by different rules."
    found = [
        (f"trained with different versions of the code in {list_files(mixed)}", two_codes, has_mixed_file),
        ("resumed after their code had changed", two_codes, was_edited),
        ("failed to learn, and are in the means", "The means include runs that failed to learn.",
         (runs["failed"] != "") & runs["averaged"]),
        ("resumed with other settings, and are shown with the last ones",
         "The settings of some runs changed during their training.", runs["run"].isin(changes["run"])),
        ("minimized a monitor which other runs maximized", two_rules, _has_minimized(runs)),
        ("lost a rank", "Some runs lost a process during their training.", runs["run"].isin(records.lost["run"])),
    ]  # fmt: skip
    for rule, names in find_mixed_rules(runs).items():
        found.append((f"count with {rule}, unlike others", two_rules, runs["run"].isin(names)))
    return [(f"Runs that {text}", doubt, runs.loc[mask, "group"].tolist()) for text, doubt, mask in found if mask.any()]


def _has_minimized(runs: pd.DataFrame) -> "pd.Series[bool]":
    """Return a mask of the runs that have minimized a monitor which other runs have maximized."""
    monitors = _column(runs, MONITOR).fillna("")
    modes = pd.Series("", index=runs.index, dtype=object)
    for column, prefix in ((METRICS, "valid_"), (LOGGED, "")):
        for (monitor, text), group in runs.groupby([monitors, _column(runs, column).fillna("")]):
            mode = json.loads(str(text) or "{}").get(str(monitor).removeprefix(prefix))
            if mode:
                modes.loc[group.index] = mode
    return (modes == "min") & monitors.isin(monitors[modes == "max"])


def count_with_names(settings: Sequence[str], limit: int = _MAX_NAMES) -> str:
    """Return the number of some runs, and the first names of their settings."""
    return f"{len(settings)} ({list_names(settings, limit)})"


def list_names(names: Sequence[str], limit: int = _MAX_NAMES) -> str:
    """Join the first few distinct names of settings, which may contain commas themselves."""
    distinct = list(dict.fromkeys(names))
    separator = "; " if any("," in name for name in distinct) else ", "
    text = separator.join(distinct[:limit])
    return text if len(distinct) <= limit else f"{text} and {len(distinct) - limit} more"
