"""Makes the settings in the records of earlier releases comparable with those of later ones, for ``analysis``."""

import json
import re
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from typing import Any, Final

Flatten = Callable[[object, str], dict[str, Any]]
"""Returns a value's entries by dotted keys, given its own key."""

NEWER: Final[dict[str, object]] = {
    "accumulate": 1,
    "answer": "last",
    "data.carry": False,
    "data.columns.categorical": [],
    "data.columns.ignore": [],
    "data.day_first": None,
    "data.decimal": None,
    "data.header": None,
    "data.missing": None,
    "data.standardize_targets": False,
    "data.unlabelled": "refuse",
    "ema": None,
    "evaluation.batch_size": None,
    "evaluation.every_epochs": 1,
    "evaluation.samples": None,
    "exchange.rate": None,
    "exchange.updates": "sum",
    "loss": None,
    "model.initialisation": "he",
    "model.norm": None,
    "model.residual_scale": "none",
    "model.weights": None,
    "optimizer.clip_units": None,
    "optimizer.decay": "all",
    "pruning.fine_tuning": True,
    "pruning.min_lr": None,
    "pruning.until_epoch": None,
    "record.noise_every": "auto",
    "record.smoothness_every": None,
    "sparsity": None,
    "swa": None,
}
"""Settings that records of the first release lack, each with the value that gives that release's behavior.

This table and the next two are closed. Later keys need no entry: a record lists them in its attribute `added_keys`.
"""
_PENALTIES: Final = ("l2", "l1", "group_lasso", "reversed_group_lasso", "sparse_group_lasso", "bn_lasso")
NEWER_IN_LISTS: Final[dict[str, dict[str, object]]] = {
    "shade": {"logits": False},
    "dropconnect": {"first_layer": True},
    "variational": {"share": 1.0},
    **{name: {"share": 1.0} for name in _PENALTIES},
}
"""The same for the sections in lists, by their names."""
INSTEAD: Final[dict[str, str]] = {"share": "strength", "first_layer": "layers"}
"""Keys of these that mean nothing where another key is given, which they stand in for."""

_REMOVED_KEY: Final = "data.legacy_reader"
_BUCKET_KEY: Final = "exchange.bucket_mb"
_EARLIER_BUCKET_MB: Final = 2.0
"""The default before null. Runs with either are one setting, as they have one identity."""


def upgrade_settings(
    configs: Sequence[dict[str, Any]], added_keys: Iterable[str], flatten: Flatten
) -> list[dict[str, Any]]:
    """Return flat configurations in which equal settings look equal. Keys of :data:`NEWER` may still be missing."""
    if any(map(_has_older_sections, configs)):
        configs = [{key: _as_before(value) for key, value in config.items()} for config in configs]
    flat = [flatten(config, "") for config in configs]
    _fill_added_keys(flat, added_keys, flatten)
    for config in flat:
        config.pop(_REMOVED_KEY, None)
    if any(config.get(_BUCKET_KEY) == _EARLIER_BUCKET_MB for config in flat):
        for config in flat:
            if _BUCKET_KEY in config and config[_BUCKET_KEY] is None:
                config[_BUCKET_KEY] = _EARLIER_BUCKET_MB
    return flat


def _fill_added_keys(flat: Sequence[dict[str, Any]], added_keys: Iterable[str], flatten: Flatten) -> None:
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
                config.update(flatten(value, key))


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
