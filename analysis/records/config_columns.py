"""Load the settings in records: the configurations as comparable data frame columns, and the values that were used."""

import json
import sys
from collections.abc import Iterable, Mapping, Sequence
from typing import Any, Final

import numpy as np
import pandas as pd

from structlearn.arguments.spellings import key_aliases
from structlearn.arguments.used_values import UsedValue
from structlearn.migrations.record_settings import NEWER, upgrade_settings
from structlearn.migrations.record_used_values import estimate_used_values

_ENCODE_JSON: Final = json.JSONEncoder(default=str).encode


def config_columns(configs: Sequence[dict[str, Any]], added_keys: Iterable[str] = ()) -> pd.DataFrame:
    """Return a row for each configuration, and a column `config.KEY` for each dotted key that any of them has.

    Args:
        configs: The configurations of the records.
        added_keys: Their attributes `added_keys`, by which newer records say what older ones mean by a missing key.
    """
    flat = upgrade_settings(configs, added_keys, flatten_config)
    absent = {key: NEWER.get(key, np.nan) for keys in dict.fromkeys(map(tuple, flat)) for key in keys}
    rows = [list((absent | config).values()) for config in flat]
    # Objects, so that an integer stays an integer, and a null differs from a missing key.
    return pd.DataFrame(rows, columns=[f"config.{key}" for key in absent], dtype="object")


def filled_columns(config: dict[str, Any]) -> set[str]:
    """Return the columns in which `config_columns` may give a run a default, although it has no such key."""
    return {f"config.{key}" for key in NEWER.keys() - flatten_config(config).keys()}


def load_used_values(texts: Iterable[str], values: Mapping[str, Any], world_size: int) -> list[dict[str, UsedValue]]:
    """Return the distinct entries in the attributes `used_values` of a setting's runs, given its values by column."""
    recorded = [json.loads(text) for text in dict.fromkeys(texts) if text]
    settings = {column.removeprefix("config."): value for column, value in values.items()}
    return recorded or [estimate_used_values(settings, world_size)]


def column_of_key(runs: pd.DataFrame, key: str) -> str:
    """Return the name that a dotted key of a sweep's file has among the columns of `Records.runs`."""
    if f"config.{key}" in runs:
        return f"config.{key}"
    if key == "resources.ranks":
        return "world_size"
    parts = key.split(".")
    for length in range(1, len(parts)):  # the keys of a custom class are stored below its section's `options`
        name = ".".join(["config", *parts[:length], "options", *parts[length:]])
        if name in runs or any(str(column).startswith(f"{name}.") for column in runs.columns):
            return name
    section, dot, last = key.rpartition(".")
    return f"config.{section}{dot}{key_aliases(section).get(last, last)}"


def flatten_config(config: object, prefix: str = "") -> dict[str, Any]:
    """Flatten nested mappings, and lists of mappings, into one mapping with dotted keys.

    A list of scalars stays a single value, as text: `[64, 32]` is one hyperparameter, not two.
    """
    if isinstance(config, list):
        if not any(isinstance(item, dict) for item in config):
            return {prefix: _ENCODE_JSON(config)}
        config = dict(enumerate(config))
    if not isinstance(config, dict):
        return {prefix: config}
    flat: dict[str, Any] = {}
    start = f"{prefix}." if prefix else ""
    for key, value in config.items():
        name = sys.intern(f"{start}{key}")
        if isinstance(value, (dict, list)):
            flat |= flatten_config(value, name)
        else:
            flat[name] = value
    return flat
