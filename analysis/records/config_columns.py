"""Flatten the configurations of runs into data frame columns that are comparable across record versions."""

from __future__ import annotations

import json
import re
import sys
from contextlib import suppress
from typing import TYPE_CHECKING, Any, Final

import numpy as np
import pandas as pd

from structlearn.analysis.records.record_schema import INSTEAD, NEWER, NEWER_IN_LISTS

if TYPE_CHECKING:
    from collections.abc import Iterable, Sequence

_ENCODE_JSON: Final = json.JSONEncoder(default=str).encode
_BUCKET_KEY: Final = "exchange.bucket_mb"
_EARLIER_BUCKET_MB: Final = 2.0
"""The default before null. Runs with either are one setting, as they have one identity."""


def config_columns(configs: Sequence[dict[str, Any]], added_keys: Iterable[str] = ()) -> pd.DataFrame:
    """Return a row for each configuration, and a column `config.KEY` for each dotted key that any of them has.

    Args:
        configs: The configurations of the records.
        added_keys: Their attributes `added_keys`, by which newer records say what older ones mean by a missing key.
    """
    if any(map(_has_older_sections, configs)):
        configs = [{key: _as_before(value) for key, value in config.items()} for config in configs]
    flat = [flatten_config(config) for config in configs]
    _fill_added_keys(flat, added_keys)
    if any(config.get(_BUCKET_KEY) == _EARLIER_BUCKET_MB for config in flat):
        for config in flat:
            if _BUCKET_KEY in config and config[_BUCKET_KEY] is None:
                config[_BUCKET_KEY] = _EARLIER_BUCKET_MB
    absent = {key: NEWER.get(key, np.nan) for keys in dict.fromkeys(map(tuple, flat)) for key in keys}
    rows = [list((absent | config).values()) for config in flat]
    # Objects, so that an integer stays an integer, and a null differs from a missing key.
    return pd.DataFrame(rows, columns=[f"config.{key}" for key in absent], dtype="object")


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


def _fill_added_keys(flat: Sequence[dict[str, Any]], added_keys: Iterable[str]) -> None:
    """Give each flat configuration the keys that were added after it was written, at their original defaults."""
    added: dict[tuple[str, str], Any] = {}
    for text in dict.fromkeys(added_keys):
        with suppress(ValueError, AttributeError):  # an older record has no such attribute
            added |= {(when, key): value for when, keys in json.loads(text).items() for key, value in keys.items()}
    for (condition, key), value in added.items():
        name_key, _, name = condition.partition("=")
        if key in NEWER or key.rpartition(".")[2] in NEWER_IN_LISTS.get(name, {}):
            continue
        entry = re.match(r".*\.\d+\.", key)  # a section in a list, which other runs may not have
        for config in flat:
            applies = not condition or config.get(name_key) == name
            applies = applies and (not entry or any(each.startswith(entry[0]) for each in config))
            if applies and key not in config and not any(each.startswith(f"{key}.") for each in config):
                config.update(flatten_config(value, key))


def _has_older_sections(config: dict[str, Any]) -> bool:
    """Return whether a section in a list lacks a newer key."""
    sections = [
        each for value in config.values() if isinstance(value, list) for each in value if isinstance(each, dict)
    ]
    return any(key not in each for each in sections for key in NEWER_IN_LISTS.get(str(each.get("name")), {}))


def _as_before(value: Any) -> Any:
    """Return a setting; if it is a list of sections, without the newer keys that mean what was so without them."""
    if not isinstance(value, list) or not all(isinstance(each, dict) for each in value):
        return value
    return [
        {
            key: setting
            for key, setting in section.items()
            if key not in (newer := NEWER_IN_LISTS.get(str(section.get("name")), {}))
            or (setting != newer[key] and section.get(INSTEAD.get(key, "")) is None)
        }
        for section in value
    ]
