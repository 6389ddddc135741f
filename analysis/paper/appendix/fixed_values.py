"""The values that a table's runs have trained with, apart from those of `tune`. Each is listed once."""

from __future__ import annotations

import json
import re
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Final

from structlearn._compat.record_settings import NEWER
from structlearn.analysis import grouping
from structlearn.analysis.paper.comparison import COLUMN, ROW
from structlearn.analysis.paper.private_paths import hide_all_folders, without_folders
from structlearn.analysis.records.config_columns import column_of_key, flatten_config
from structlearn.analysis.records.reader import parse_yaml
from structlearn.analysis.records.record_schema import CUSTOM_METHODS, LOGGED, VARIANT
from structlearn.analysis.what_ran import name_adamw

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping

    from structlearn.analysis.paper.comparison import Comparison
    from structlearn.analysis.setting_labels import SettingLabels

Values = dict[str, str]
"""Values as text, by their column of the runs."""

_PRIVATE_WORDS: Final = (
    r"(?:api[_-]?key|secret|password|(?:hf|hub|auth|access|api)[_-]token|user(?:name)?|entity|account|host|email)"
)
_PRIVATE_KEY: Final = re.compile(rf".*(?:[._-]{_PRIVATE_WORDS}|\.token)", re.IGNORECASE)
_PRIVATE_ARGUMENT: Final = re.compile(rf"((?<![a-z]){_PRIVATE_WORDS}[= ]|--token[= ])\S+", re.IGNORECASE)
_BOOKKEEPING: Final = (
    "config.checkpoint.",
    "config.record.",
    "config.compute.device",
    "config.compute.fault_tolerance",
)
_MAX_LISTED: Final = 12  # more numbers are given by their range
_OFF: Final = ("null", "none", "false", "0", "[]", "")
_ON_BY_DEFAULT: Final = (
    "config.optimizer.rescue",
    "config.pruning.distill",
    "config.pruning.fine_tuning",
    "config.sparsity.remove_units",
)
_CRITERION_OPTIONS: Final = "config.pruning.criterion_options"


@dataclass(frozen=True)
class Choice:
    """The number of settings in a cell, the values that they have tried, and those of the winner, if there is one."""

    settings: int
    tried: Values
    winner: Values


@dataclass(frozen=True)
class FixedValues:
    """What all runs share, and what else a column, a row, or only a cell (row, column) has.

    If several settings fall into a cell, the keys in which they differ are not fixed. `chosen` has these.
    """

    shared: Values
    of_column: dict[str, Values]
    of_row: dict[str, Values]
    of_cell: dict[tuple[str, str], Values]
    chosen: dict[tuple[str, str], Choice]


def find_fixed_values(comparison: Comparison) -> FixedValues:
    """Return the values of the table's settings. The optimizer's stand with each row, even if all rows share them."""
    cells, chosen = _values_by_cell(comparison), _find_choices(comparison)
    cells |= {place: _without(cells[place], choice.tried) for place, choice in chosen.items()}
    by_column: dict[str, list[Values]] = {}
    for (_, column), values in cells.items():
        by_column.setdefault(column, []).append(
            {key: text for key, text in values.items() if not key.startswith("config.optimizer.")}
        )
    of_column = {column: _common(members) for column, members in by_column.items()}
    shared = _common(of_column.values())
    cells = {(row, column): _without(values, of_column[column]) for (row, column), values in cells.items()}
    by_row: dict[str, list[Values]] = {}
    for (row, _), values in cells.items():
        by_row.setdefault(row, []).append(values)
    of_row = {row: _common(members) for row, members in by_row.items()}
    return FixedValues(
        shared,
        {column: _without(values, shared) for column, values in of_column.items()},
        of_row,
        {(row, column): _without(values, of_row[row]) for (row, column), values in cells.items()},
        chosen,
    )


def _find_choices(comparison: Comparison) -> dict[tuple[str, str], Choice]:
    """Return the searches of a sweep without `tune`. Its records have the values, but not their distribution."""
    shown, choices = set(comparison.finished["run"]), {}
    for (row, label), runs in comparison.rivals.groupby([ROW, COLUMN], sort=False):
        tried, winner = {}, {}
        best = next((position for position, run in enumerate(runs["run"]) if run in shown), None)
        for column in grouping.differing_columns(runs):
            if _PRIVATE_KEY.fullmatch(column):
                continue
            values = runs[column].tolist()
            tried[column] = _describe_tried(comparison.names, column, values)
            if best is not None and not grouping.is_missing(values[best]):
                winner[column] = _value_text(column, values[best])
        choices[str(row), str(label)] = Choice(runs["group"].nunique(), tried, winner)
    return choices


def _describe_tried(names: SettingLabels, column: str, values: list[Any]) -> str:
    given = [value for value in values if not grouping.is_missing(value)]
    unset = ", or unset" if len(given) < len(values) else ""
    are_numbers = all(map(grouping.is_number, given))
    texts = list(dict.fromkeys(_value_text(column, value) for value in (sorted(given) if are_numbers else given)))
    if are_numbers and len(texts) > _MAX_LISTED:
        return f"at {len(texts):,} values from {texts[0]} to {texts[-1]}{unset}"
    return f"in {{{', '.join(names.texts.get((column, text), text) for text in texts)}}}{unset}"


def _values_by_cell(comparison: Comparison) -> dict[tuple[str, str], Values]:
    # The loaded runs still have the values that follow from tuned ones.
    loaded = grouping.hide_variant_models(name_adamw(comparison.loaded.runs))
    examples = comparison.runs.drop_duplicates([ROW, COLUMN])
    runs = loaded.set_index("run").loc[examples["run"]].to_dict("records")
    columns = [column for column in grouping.setting_columns(loaded) if column != VARIANT]
    tuned_keys = {run: [*cell.space, *cell.inherited] for cell in comparison.cells for run in cell.final}
    configs = comparison.loaded.sources.set_index("run")["config"]
    cells = {}
    needed: dict[str, set[str]] = {}
    for name, row, label, run in zip(examples["run"], examples[ROW], examples[COLUMN], runs, strict=True):
        values = {column: run[column] for column in columns if not grouping.is_missing(run[column])}
        for column in _borrowed_columns(configs[name]):
            values.pop(column, None)
        values |= _custom_defaults(run, values)
        tuned = tuple(f"{_as_written(column_of_key(loaded, key))}." for key in tuned_keys.get(name, ()))
        texts = {
            column: _value_text(column, value)
            for column, value in values.items()
            if not (f"{_as_written(column)}.".startswith(tuned) or _PRIVATE_KEY.fullmatch(column))
        }
        is_script = bool(run.get(LOGGED)) or "config.command" in values
        cells[row, label] = {key: text for key, text in texts.items() if is_script or _applies(key, texts)}
        needed.setdefault(label, set()).update(key for key in texts if is_script or _is_on(key, texts[key]))
    # An option that one row has on is listed for the others too, since an ablation may consist in it.
    return {
        (row, label): {key: text for key, text in texts.items() if key in needed[label]}
        for (row, label), texts in cells.items()
    }


def _borrowed_columns(config: str) -> list[str]:
    """Return the columns that the frame fills with a default, although this run has no such key."""
    own = flatten_config(parse_yaml(config))
    return [f"config.{key}" for key in NEWER if key not in own]


def _custom_defaults(run: Mapping[Any, Any], given: Mapping[str, Any]) -> dict[str, Any]:
    """Return the options that custom methods have taken from their signatures."""
    defaults = {}
    for key, method in json.loads(run.get(CUSTOM_METHODS) or "{}").items():
        prefix = _CRITERION_OPTIONS if key == "pruning.criterion" else f"config.{key}.options"
        for column, value in flatten_config(method["options"], prefix).items():
            is_unset = given.get(column) is None and given.get(_as_written(column)) is None
            if is_unset and value is not None:
                defaults[column] = value
    return defaults


def _applies(column: str, texts: Values) -> bool:
    """Return whether a key is set, and bears on the result of a run with these values."""
    if column.startswith(_BOOKKEEPING) or texts[column] == "null":
        return False
    if column == "config.model.initialisation":
        return texts.get(grouping.WEIGHTS_COLUMN, "null") == "null"
    if column == "config.exchange.rank" and texts.get("config.exchange.name") == "sync":
        return texts["world_size"] != "1" and texts.get("config.exchange.compress") == "powersgd"
    if column in {"world_size", "config.compute.shard"} or column.startswith("config.exchange."):
        return texts["world_size"] != "1"
    if column in {"config.epochs", "config.evaluation.every_epochs"}:
        return texts.get(column.replace("epochs", "steps"), "null") == "null"
    return True


def _is_on(column: str, text: str) -> bool:
    """Return whether a value is worth listing. An option of custom code may mean anything when it is off."""
    is_custom = ".options." in column or column.startswith(f"{_CRITERION_OPTIONS}.")
    is_switched_off = text == "false" and column in _ON_BY_DEFAULT
    return text not in _OFF or is_custom or is_switched_off or column.endswith((".weight_decay", ".momentum"))


def _value_text(column: str, value: Any) -> str:
    if column == "config.command":
        return _PRIVATE_ARGUMENT.sub(r"\1…", hide_all_folders(str(value)))
    return f"{value:.12g}" if isinstance(value, float) else grouping.value_text(without_folders(value))


def key_as_written(column: str) -> str:
    """Return a column's key in the shortest spelling that a sweep's file accepts."""
    return "ranks" if column == "world_size" else _as_written(column).removeprefix("config.").removesuffix(".name")


def _as_written(column: str) -> str:
    return column.replace(".options.", ".")


def _common(members: Iterable[Values]) -> Values:
    first, *others = members
    return {key: text for key, text in first.items() if all(other.get(key) == text for other in others)}


def _without(values: Values, listed: Values) -> Values:
    return {key: text for key, text in values.items() if key not in listed}
