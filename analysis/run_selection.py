"""Filter, label and sort the runs of a report: `--only`, `--label`, `--order` and `--metric`."""

import json
import re
from collections import Counter
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import replace
from itertools import compress
from typing import Any, Final

import numpy as np
import pandas as pd

from structlearn.analysis import formatting, grouping, tables
from structlearn.analysis.grouping import column_title, sorted_unique, value_text
from structlearn.analysis.load import Records
from structlearn.analysis.metric_columns import logged_modes, metric_columns, metric_modes
from structlearn.analysis.records.column_table import yields_name
from structlearn.analysis.records.config_columns import column_of_key
from structlearn.analysis.records.record_schema import LOGGED, METRICS, MONITOR, MONITOR_ANSWER, VARIANT
from structlearn.analysis.report_options import OptionError, ReportOptions, unknown_value_error
from structlearn.analysis.script_scores import select_best_scores
from structlearn.analysis.setting_labels import EXCHANGE_COLUMN, OUTER_STEP_COLUMNS, SettingLabels
from structlearn.analysis.style import PALETTE
from structlearn.analysis.what_ran import is_script, loss_headings, name_adamw
from structlearn.arguments.conditions import (
    COMPARISONS,
    matches_item,
    normalize_text,
    parse_condition,
    split_items,
    to_number,
)
from structlearn.arguments.exchange_labels import name_local_sgd
from structlearn.arguments.selected_epoch import implied_answer
from structlearn.arguments.spellings import ALIASES, KeyAlias, released_value, value_aliases

_MAX_LABEL_CHARS: Final = 60
_MAX_KEYS_IN_NAME: Final = 4  # keys in the name of a setting, unless more are needed to tell settings apart


def select_records(records: Records, conditions: Sequence[str]) -> Records:
    """Return the records of the runs that meet all conditions. Raises OptionError."""
    if not conditions:
        return records
    return _keep_runs(records, records.runs[match_conditions(select_best_scores(records).runs, conditions, "--only")])


def _keep_runs(records: Records, runs: pd.DataFrame) -> Records:
    """Return the records of some of their runs."""
    absent = [name for name in grouping.setting_columns(runs) if all(map(grouping.is_missing, runs[name]))]
    runs = runs.drop(columns=absent).copy()  # dropping fragments a frame, of which pandas warns at the next new column
    frames: dict[str, Any] = {
        name: frame[frame["run"].isin(runs["run"])].reset_index(drop=True)
        for name, frame in (vars(records) | {"runs": runs}).items()
        if isinstance(frame, pd.DataFrame) and name != "missing"  # no record tells if those meet the conditions
    }
    return replace(records, **frames)


def match_conditions(runs: pd.DataFrame, conditions: Sequence[str], flag: str) -> np.ndarray:
    """Return a mask of the runs that meet all conditions. Raises OptionError, with the flag, if there are none."""
    runs = grouping.summarize_sections(runs, grouping.list_columns(runs))
    mask = np.ones(len(runs), dtype=bool)
    for condition in conditions:
        try:
            key, sign, text = parse_condition(condition)
        except ValueError as error:
            raise OptionError(f"{flag}: {error}") from None
        column = grouping.run_outcomes(runs) if key == "state" else runs[resolve_column(runs, key, flag)]
        if sign not in COMPARISONS:
            # A state may be asked for that no run is in just now.
            also = grouping.OUTCOMES if key == "state" else ()
            positions = _match_positions(column, text, f"{flag} {key}", also, runs)
            mask &= np.isfinite(positions) != (sign == "!=")
        else:
            mask &= COMPARISONS[sign](np.array([to_number(value) for value in column]), to_number(text))
    if not mask.any():
        raise OptionError(f"{flag}: none of the {len(runs)} runs has {' and '.join(conditions)}; loosen a condition")
    return mask


def parse_labels(runs: pd.DataFrame, labels: Sequence[str]) -> SettingLabels:
    """Parse the user's labels, `KEY=TEXT` and `KEY:VALUE=TEXT`. Raises OptionError."""
    headings: dict[str, str] = {}
    texts: dict[tuple[str, str], str] = {}
    runs = grouping.summarize_sections(runs) if labels else runs
    for label in labels:
        what, sign, text = (" ".join(part.split()) for part in label.partition("="))
        key, colon, value = what.partition(":")
        if not sign or len(text) > _MAX_LABEL_CHARS or not text.isprintable() or (colon and not text):
            raise OptionError(
                f"--label: got {label[:100]!r}; write KEY=TEXT or KEY:VALUE=TEXT, "
                f"with up to {_MAX_LABEL_CHARS} letters of text"
            )
        name = resolve_column(runs[grouping.setting_columns(runs)], key, "--label")
        if colon:
            found = runs[name][np.isfinite(_match_positions(runs[name], value, f"--label {key}", runs=runs))]
            if name == EXCHANGE_COLUMN and runs[name].isin(found).sum() > len(found):  # gosgd beside other gossip
                raise OptionError(
                    f"--label {what}: the runs record it as {found.iloc[0]}, so the label would also name other "
                    f"forms of {found.iloc[0]}; give each form a variant of its own"
                )
            texts |= {(name, value_text(each)): text for each in found}
        else:
            headings[name] = text
    names = SettingLabels(
        headings=headings, texts=texts, local_sgd=_shared_name_of_local_sgd(runs), has_scripts=any(is_script(runs))
    )
    shown = {*(name for name in runs.columns if not yields_name(name)), *logged_modes(runs), *formatting.KNOWN_COLUMNS}
    for name, text in headings.items():
        if any(formatting.column_format(other, names).heading == text for other in shown - {name}):
            raise OptionError(
                f"--label {column_title(name)}: {text!r} is the heading of another column; give another text"
            )
    return names


def _shared_name_of_local_sgd(runs: pd.DataFrame) -> str:
    """Return DiLoCo if all runs of local SGD are that. If only some are, their labels have the outer step's keys."""
    options = runs.reindex(columns=[EXCHANGE_COLUMN, *OUTER_STEP_COLUMNS]).to_numpy()
    found = {name_local_sgd(lr, momentum) for name, lr, momentum in options if name == "persyn"}
    return found.pop() if len(found) == 1 else name_local_sgd(None, None)


def arrange_records(records: Records, options: ReportOptions) -> tuple[Records, SettingLabels]:
    """Return the selected records, with runs labeled and sorted for all tables and figures, and the labels.

    Labels and order may name values that `only` excludes, so that one options file serves several selections.
    Trials are left out, unless nothing else is selected.

    Raises:
        OptionError: If an option names a key or value that no run has.
    """
    if options.with_failed:
        records = replace(records, runs=records.runs.assign(averaged=records.runs["state"] == "done"))
    selected = select_records(records, options.only)
    runs = selected.runs
    if VARIANT in runs and len(runs[VARIANT].astype("category").cat.categories) > len(PALETTE):
        # A variant's place among the categories is its color. Of many, the selected ones get the best colors.
        runs = runs.assign(**{VARIANT: runs[VARIANT].astype("category").cat.remove_unused_categories()})
    finals = grouping.final_runs(runs)
    selected = _keep_runs(selected, finals) if len(finals) < len(runs) else replace(selected, runs=finals)
    if options.metric:
        selected = replace(selected, runs=_rank_by(selected.runs, options.metric))
    runs, names = arrange_runs(select_best_scores(selected).runs, records.runs, options)
    names = replace(names, evaluated=frozenset(records.evaluations["score"]))
    return replace(selected, runs=runs, missing=records.missing[~grouping.is_trial(records.missing)]), names


def arrange_runs(
    runs: pd.DataFrame, all_runs: pd.DataFrame, options: ReportOptions
) -> tuple[pd.DataFrame, SettingLabels]:
    """Label and sort some of `all_runs`; return them and the labels. Raises OptionError."""
    runs, all_runs = name_adamw(runs), name_adamw(all_runs)
    names, positions = parse_labels(all_runs, options.label), _parse_order(all_runs, options.order)
    apart = grouping.differing_columns(runs)
    ordered = [key for key in positions if key in apart and key not in grouping.list_columns(runs)]
    keys = list(dict.fromkeys([*ordered, *grouping.varied_columns(runs)]))
    entries = list(filter(grouping.LIST_ENTRY.fullmatch, grouping.setting_columns(runs)))
    names = replace(names, keys=keys, headings={**loss_headings(runs), **names.headings}, entry_columns=entries)
    positions |= {name: _sort_positions(runs, name) for name in names.keys if name not in positions}
    runs = grouping.group_runs(runs, _group_names(runs, names)).assign(**{grouping.ARRANGED_COLUMN: True})
    rows = pd.DataFrame({name: runs["run"].map(position) for name, position in positions.items()}, index=runs.index)
    if "best" in rows:
        ranking = tables.rank_settings(tables.average_settings(runs))
        rows["best"] = np.argsort(ranking)[pd.factorize(runs["group"])[0]]
    runs = runs.loc[rows.sort_values(list(positions), kind="stable").index].reset_index(drop=True)
    if options.columns:
        names = replace(names, column_key=reveal_key(runs, options.columns, "--columns", all_runs))
    compared = set()
    for word in (*options.rows, *options.baseline):
        with suppress(OptionError):  # the option's own reader reports it
            compared.add(resolve_column(runs, re.split("[!=<>]", word)[0].strip(), ""))
    return runs, replace(names, compared_keys=frozenset(compared))


def reveal_key(runs: pd.DataFrame, key: str, flag: str, loaded: pd.DataFrame) -> str:
    """Return the column that an option names. Put into it a list's names, or the values that tuning has chosen."""
    settings = grouping.summarize_sections(runs[grouping.setting_columns(runs)])
    column = resolve_column(settings, key, flag)
    runs[column] = settings[column]
    if runs[column].isin([grouping.TUNED]).any():
        chosen = grouping.summarize_sections(name_adamw(loaded), [column])[column]
        chosen = chosen.mask(grouping.is_trial(loaded), grouping.TUNED)
        runs[column] = chosen.set_axis(loaded["run"].tolist()).loc[runs["run"]].to_numpy()
    return column


def _rank_by(runs: pd.DataFrame, metric: str) -> pd.DataFrame:
    """Return the runs with `NAME` or `NAME=MODE` as their monitor. Raises OptionError.

    For scripts, MODE may also be `best` or `last`, or both parts, as in `max,last`.
    """
    given, _, mode = (part.strip() for part in metric.partition("="))
    if given in (logged := logged_modes(runs)):
        mode, answer = _split_answer(mode)
        logged[given] = mode or logged[given]
        if logged[given] not in {"min", "max"}:
            raise OptionError(f"--metric: is a lower or a higher {given} better? Give {given}=min or {given}=max")
        answers = answer or runs[MONITOR_ANSWER].where(runs[MONITOR] == given, implied_answer(given))
        runs = runs.assign(**{MONITOR_ANSWER: answers})
        runs.loc[runs[LOGGED] == "", MONITOR_ANSWER] = ""  # other runs have selected their models
        return runs.assign(**{LOGGED: json.dumps(logged), MONITOR: given})
    name, modes = given.removeprefix("valid_"), metric_modes(runs)
    columns = ["valid_loss", "valid_accuracy", *metric_columns(runs)]
    known = [each for each in columns if each.startswith("valid_") and runs[each].notna().any()]
    if f"valid_{name}" not in known:
        raise unknown_value_error(
            "--metric: settings are ranked by a validation score", given, [*known, *logged] or ["none"]
        )
    if name in modes:
        modes[name] = mode or modes[name]
        if modes[name] not in {"min", "max"}:
            raise OptionError(f"--metric: is a lower or a higher {name} better? Give {given}=min or {given}=max")
    elif mode:
        raise OptionError(f"--metric: got {metric!r}, but the direction of {given} is fixed; leave out ={mode}")
    return runs.assign(**{METRICS: json.dumps(modes), MONITOR: f"valid_{name}"})


def _split_answer(text: str) -> tuple[str, str]:
    """Return (the direction, `best` or `last`) of a text such as `max,last`. Either may be empty."""
    mode, _, answer = text.replace(" ", "").rpartition(",")
    return (mode, answer) if answer in {"best", "last"} else (text, "")


def label_runs(runs: pd.DataFrame, names: SettingLabels, keys: Sequence[str]) -> list[str]:
    """Return a label for each run that names its values of these keys; without keys, the model and the data."""
    if not keys:
        shared = [name for name in grouping.MODEL_AND_DATA_COLUMNS if name in runs and not grouping.differs(runs[name])]
        return [" on ".join(names.value(name, runs[name].iloc[0]) for name in shared) or "all runs"] * len(runs)
    runs = grouping.summarize_sections(
        runs, [key for key in keys if not any(name.startswith(f"{key}.") for name in keys)]
    )
    identities = grouping.row_identities(runs, keys)
    rows = dict(zip(identities, _label_values(runs, keys), strict=True))
    texts = dict(zip(rows, names.settings(list(rows.values())), strict=True))
    return [texts[identity] for identity in identities]


def _label_values(runs: pd.DataFrame, keys: Sequence[str]) -> list[dict[str, Any]]:
    """Return each run's values of these keys. The name of a variant stands for those that all its runs share."""
    rows = [dict(zip(keys, values, strict=True)) for values in runs[list(keys)].to_numpy(dtype=object)]
    if VARIANT not in keys:
        return rows
    needed = {
        variant: [key for key in keys if key == VARIANT or grouping.varies_within(members, key, [])]
        for variant, members in runs.groupby(VARIANT, observed=True)
    }
    return [{key: row[key] for key in needed[row[VARIANT]]} for row in rows]


def _group_names(runs: pd.DataFrame, names: SettingLabels) -> list[str]:
    """Return the name of each run's setting. The name says how many seeds failed, since the mean omits them."""
    if not names.keys:
        return label_runs(runs, names, [])
    needed = grouping.distinguishing_columns(runs)
    identities = grouping.row_identities(runs, needed)
    rows: dict[tuple[str, ...], dict[str, Any]] = {}
    for identity, row in zip(identities, _label_values(runs, names.keys), strict=True):
        first = [name for name, value in row.items() if not grouping.is_missing(value)][:_MAX_KEYS_IN_NAME]
        rows[identity] = {name: value for name, value in row.items() if name in first or name in needed}
    texts = dict(zip(rows, names.settings(list(rows.values())), strict=True))
    sizes = Counter(identities)
    for identity, count in Counter(compress(identities, grouping.is_excluded(runs))).items():
        texts[identity] += f", {count} of {sizes[identity]} failed" * (count < sizes[identity])
    return [texts[identity] for identity in identities]


def _parse_order(runs: pd.DataFrame, order: Sequence[str]) -> dict[str, dict[str, int]]:
    """Return each run's position for each sort column. Positions for `best` are filled in after the selection."""
    found: dict[str, dict[str, int]] = {}
    runs = grouping.summarize_sections(runs) if order else runs
    for word in order:
        if word == "best":
            found[word] = {}
            continue
        key, sign, text = (part.strip() for part in word.partition("="))
        name = resolve_column(runs[grouping.setting_columns(runs)], key, "--order")
        found[name] = _sort_positions(runs, name, text if sign else None)
    return found


def _sort_positions(runs: pd.DataFrame, name: str, first: str | None = None) -> dict[str, int]:
    """Return each run's position by one column: the values listed in `first`, then the others in ascending order."""
    values = pd.Series(sorted_unique(runs[name]), dtype=object, name=name)
    if first is not None:
        values = values.iloc[
            np.argsort(_match_positions(values, first, f"--order {column_title(name)}"), kind="stable")
        ]
    positions = {repr(value): position for position, value in enumerate(values)}
    return {run: positions[repr(value)] for run, value in zip(runs["run"], runs[name], strict=True)}


def resolve_column(runs: pd.DataFrame, key: str, flag: str) -> str:
    """Return the column of `runs` that a key names. A section stands for its name, `lr` for `optimizer.lr`."""
    typed = column_of_key(runs, key)
    for alias in () if f"config.{key}" in runs else ALIASES:  # a script's keys have no other spellings
        if isinstance(alias, KeyAlias) and key in {alias.alias, f"{alias.key.rpartition('.')[0]}.{alias.alias}"}:
            key = alias.key
    ranks = ["world_size"] if key in ("ranks", "world", "resources.ranks") else []
    # `samples` is short for a key such as `evaluation.samples` before it is our column, unless a script has logged it.
    comes_last = yields_name(key) and key not in logged_modes(runs)
    for name in (f"config.{key}.name", f"config.{key}", key, *ranks, typed):
        if name in runs and not (name == key and comes_last):
            return name
    endings = [name for name in grouping.setting_columns(runs) if name.endswith(f".{key}")]
    differing = grouping.differing_columns(runs)
    endings = [name for name in endings if name in differing or runs[name].isin([grouping.TUNED]).any()]
    if len(endings) == 1:
        return endings[0]
    if comes_last and key in runs:
        return key
    everything = [column_title(str(name)) for name in runs.columns]
    raise unknown_value_error(
        f"{flag}: no such key",
        key,
        [column_title(name) for name in grouping.varied_columns(runs)] or everything,
        everything,
    )


def _match_positions(
    column: "pd.Series[Any]", text: str, what: str, also: Sequence[str] = (), runs: pd.DataFrame | None = None
) -> np.ndarray:
    """Return for each value the position of the first item of "A,B" that matches it; infinity if none does.

    An item that matches no value is an error, unless it is in `also`. Commas within brackets do not separate items.
    If the column is one of `runs`, a spelling that implies other keys (`adamw`) matches only the runs that have them.
    In a column from `name_adamw`, `adam` matches AdamW only if no run has plain Adam.
    If no run has the value null, `null` matches the runs that lack the key.
    """
    key = str(column.name).removeprefix("config.")
    values = [normalize_text(value_text(value)) for value in column.tolist()]
    whole = [each for each in (text, f"[{text}]") if normalize_text(each) in values]
    positions = np.full(len(values), np.inf)
    for position, word in enumerate(whole[:1] or split_items(text)):
        alias = None if normalize_text(word) in values else value_aliases(key).get(normalize_text(word))
        found = np.array([matches_item(value, alias.released if alias else word) for value in values])
        if column.name == VARIANT and word.strip() in column.tolist():  # a name may hold a star
            found = (column == word.strip()).to_numpy()
        if alias and runs is not None:
            for implied, value in alias.implies.items():
                name = f"{str(column.name).rpartition('.')[0]}.{implied}"
                found &= name in runs and runs[name].isin([value]).to_numpy()
        if not found.any():
            found = np.array([released_value(key, value) == normalize_text(word) for value in values])
        if not found.any() and word.strip() == "null":
            found = column.isna().to_numpy()
        if not found.any() and word.strip() not in also:
            raise unknown_value_error(what, word.strip(), also or map(value_text, sorted_unique(column)))
        positions[found] = np.minimum(positions[found], position)
    return positions
