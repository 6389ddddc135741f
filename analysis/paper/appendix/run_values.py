"""The values that the runs of one setting have trained with, as text.

A record's `used_values` say what the run chose where its file did not, and which keys were off or had no effect.
"""

import json
from collections.abc import Mapping, Sequence
from typing import Any, Final, NamedTuple

from structlearn.analysis import grouping
from structlearn.analysis.paper.private_paths import hide_all_folders, without_folders
from structlearn.analysis.records.config_columns import filled_columns, flatten_config, load_used_values
from structlearn.analysis.records.reader import parse_yaml
from structlearn.analysis.records.record_schema import CUSTOM_METHODS, LOGGED
from structlearn.arguments.exchange_labels import respell_exchanges
from structlearn.arguments.secrets import hide_in_command, hide_in_text, is_personal
from structlearn.arguments.used_values import OFF, UsedValue

Values = dict[str, str]
"""Values as text, by their column of the runs."""

_PREFIX: Final = "config."
_PEERS: Final = "config.exchange.peers"
_WIDTH_FACTOR: Final = "config.model.width"
_CRITERION_OPTIONS: Final = "config.pruning.criterion_options"


class RunValues(NamedTuple):
    """The values that bear on a setting's result.

    Attributes:
        texts: All of them.
        off: The columns of those that are off, as by default.
        chosen: The columns of those that the runs have chosen themselves.
    """

    texts: Values
    off: set[str]
    chosen: set[str]


def is_script(run: Mapping[Any, Any]) -> bool:
    """Return whether a run is a script's, whose keys may mean anything."""
    return bool(run.get(LOGGED)) or isinstance(run.get("config.command"), str | list)


def find_run_values(run: Mapping[Any, Any], columns: Sequence[str], config: str, used: Sequence[str]) -> RunValues:
    """Return the values of a setting.

    Args:
        run: The row of one of its runs.
        columns: The columns that may be listed.
        config: That run's configuration.
        used: The attribute `used_values` of each of the setting's runs.
    """
    values = {column: run[column] for column in columns if not grouping.is_missing(run[column])}
    for column in filled_columns(parse_yaml(config)):
        values.pop(column, None)
    values |= _custom_defaults(run, values)
    texts = {column: value_text(column, value) for column, value in values.items() if not is_personal(column, value)}
    if is_script(run):
        return RunValues(texts, set(), set())
    if texts.get(_PEERS) == "uniform" and values.get("config.exchange.compress", "none") != "none":
        texts[_PEERS] = "up to four fixed neighbors"  # only GoSGD draws its peers
    if run["world_size"] == 1:
        texts.pop("world_size", None)
    recorded = load_used_values(used, values, run["world_size"])
    unlisted = {column for column in run if column not in columns}
    chosen = {column: text for column, text in _chosen_texts(recorded).items() if column not in unlisted}
    texts |= chosen
    reasons = {column: {_reason(entries, column) for entries in recorded} for column in texts}
    off = {column for column in texts if reasons[column] == {OFF.reason} and values.get(column) is not None}
    if values.get(_WIDTH_FACTOR) == 1:
        off.add(_WIDTH_FACTOR)
    listed = {column: text for column, text in texts.items() if "" in reasons[column] or column in off}
    return RunValues(listed, off, set(chosen))


def _reason(entries: Mapping[str, UsedValue], column: str) -> str:
    """Return why a key, or a section around it, has no effect; nothing if it has one."""
    key = column.removeprefix(_PREFIX)
    section = key.partition(".")[0]
    return entries.get(section, {}).get("reason") or entries.get(key, {}).get("reason", "")


def _chosen_texts(recorded: Sequence[Mapping[str, UsedValue]]) -> Values:
    """Return what the runs have chosen. Seeds may differ in that, and so may the attempts of a run."""
    found: dict[str, list[str]] = {}
    for entries in recorded:
        for key, entry in entries.items():
            if "reason" not in entry:
                column = _PREFIX + key
                last = entry.get("rule") or value_text(column, entry["value"])
                earlier = [value_text(column, value) for value in entry.get("earlier", ())]
                found.setdefault(column, []).append(" and then ".join([*earlier, last]))
    return {column: " or ".join(dict.fromkeys(texts)) for column, texts in found.items()}


def _custom_defaults(run: Mapping[Any, Any], given: Mapping[str, Any]) -> dict[str, Any]:
    """Return the options that custom methods have taken from their signatures."""
    defaults = {}
    for key, method in json.loads(run.get(CUSTOM_METHODS) or "{}").items():
        prefix = _CRITERION_OPTIONS if key == "pruning.criterion" else f"config.{key}.options"
        for column, value in flatten_config(method["options"], prefix).items():
            is_unset = given.get(column) is None and given.get(as_written(column)) is None
            if is_unset and value is not None:
                defaults[as_written(column) if as_written(column) in given else column] = value
    return defaults


def as_written(column: str) -> str:
    """Return a column's name as a file has it, where the options of a custom class stand beside its name."""
    return column.replace(".options.", ".")


def value_text(column: str, value: Any) -> str:
    """Return a value without folders, secrets, and the names of users and hosts."""
    if column == "config.command":
        return hide_in_command(hide_all_folders(hide_in_text(str(value), _omitted)), _omitted, is_personal)
    if column == "config.exchange.name":
        value = respell_exchanges(str(value))
    if isinstance(value, float):
        return f"{value:.12g}"
    return hide_in_text(grouping.value_text(without_folders(value)), _omitted)


def _omitted(_secret: str) -> str:
    return "…"
