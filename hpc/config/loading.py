"""Load a :class:`Config` from a YAML file and command-line overrides, and serialize it again."""

import json
from collections.abc import Mapping, Sequence
from dataclasses import asdict
from functools import cache
from pathlib import Path
from typing import Any, Final

from pydantic import TypeAdapter, ValidationError

from structlearn.hpc.config import yaml_io
from structlearn.hpc.config.derived_defaults import (
    STANDARDIZE_KEY,
    UNTIL_EPOCH_KEY,
    apply_derived_defaults,
    derived_defaults,
)
from structlearn.hpc.config.dotted_keys import flatten_keys, replace_dotted_key
from structlearn.hpc.config.error_messages import explain_validation_error
from structlearn.hpc.config.overrides import parse_overrides, set_dotted_key
from structlearn.hpc.config.pretrained_stem import STEM_KEY, stem_follows_weights, stem_for_weights
from structlearn.hpc.config.run_config import Config
from structlearn.hpc.config.user_input import normalize_input
from structlearn.hpc.errors import ConfigError
from structlearn.methods.options import add_field_descriptions
from structlearn.methods.unit_pruning import UnitPruning


@cache
def _config_adapter() -> TypeAdapter[Config]:
    return TypeAdapter(Config)


def load_config(path: Path | None, overrides: Sequence[str] = ()) -> Config:
    """Load the configuration from a file (None: all defaults) and apply ``--KEY.SUBKEY VALUE`` overrides.

    Raises:
        ConfigError: one message for each problem found, each with its key.
    """
    return resolve_config(load_raw_values(path, overrides))


def resolve_config(values: Mapping[str, Any]) -> Config:
    """Return the configuration that a user's values mean, with the defaults that suit them. Raises ConfigError."""
    values = normalize_input(values)
    config = apply_derived_defaults(validate_config(values), flatten_keys(values).keys())
    return replace_dotted_key(config, STEM_KEY, stem) if (stem := stem_for_weights(config)) else config


def load_raw_values(path: Path | None, overrides: Sequence[str] = ()) -> dict[str, Any]:
    """Load a file (None: no keys) and apply overrides, without validating the result. Raises ConfigError."""
    values: Any = {}
    if path is not None:
        try:
            values = yaml_io.load_yaml(path)
        except OSError as error:
            raise ConfigError(f"{path}: cannot be read ({error.strerror}); give the path of a YAML file") from None
        if values is None:
            raise ConfigError(f"{path}: there is no key in this file; write one, such as epochs: 10, or give no file")
    if not isinstance(values, dict):
        advice = "; write them as epochs: 10, with a colon and a space" if isinstance(values, str) else ""
        raise ConfigError(
            f"{path}: got {type(values).__name__}, but a configuration is a mapping of keys to values{advice}"
        )
    for key, value in parse_overrides(overrides):
        set_dotted_key(values, key, value)
    return values


def validate_config(values: Mapping[str, Any]) -> Config:
    """Make a :class:`Config` from plain values; keys that are missing get their usual defaults. Raises ConfigError."""
    if not isinstance(values, Mapping):
        raise ConfigError(f"got {type(values).__name__}, but a configuration is a mapping of keys to values")
    try:
        return _config_adapter().validate_python(dict(values))
    except ValidationError as error:
        raise ConfigError(explain_validation_error(error)) from None


def config_to_dict(config: Config) -> dict[str, Any]:
    """Convert a configuration to plain values (dicts, lists, numbers, strings)."""
    plain: dict[str, Any] = json.loads(json.dumps(asdict(config)))
    return {section: _name_first(value) for section, value in plain.items()}


def _name_first(value: Any) -> Any:
    """Return a section, or a list of them, with the key ``name`` first."""
    if isinstance(value, list):
        return [_name_first(each) for each in value]
    return {"name": value.pop("name"), **value} if isinstance(value, dict) and "name" in value else value


def config_to_yaml(config: Config) -> str:
    """Serialize a configuration as YAML. Loading the text gives an equal configuration."""
    return yaml_io.dump_yaml(config_to_dict(config))


def config_json_schema() -> dict[str, Any]:
    """Return the JSON schema of a configuration file, for editors."""
    generated = _config_adapter().json_schema()
    add_field_descriptions(generated)
    for custom in (
        "Custom",
        "CustomData",
        "CustomMethod",
        "Loss",
    ):  # other keys are options of the user's function
        generated["$defs"][custom]["additionalProperties"] = True
    return {"$schema": "https://json-schema.org/draft/2020-12/schema"} | generated


NEWER: Final[Mapping[str, Any]] = {
    "accumulate": 1,
    "answer": "last",
    "data.carry": False,
    "data.columns.categorical": [],
    "data.columns.ignore": [],
    "data.day_first": None,
    "data.decimal": None,
    "data.header": None,
    "data.legacy_reader": True,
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
"""Keys that runs of earlier versions did not have, each with the value that means what was then so.

At this value a key is no part of the identity: an earlier run keeps the one it was given. Every new key of a section
that was there before belongs here. Its default may be another value: see :func:`config_from_stored`.
"""


_PENALTIES: Final = (
    "l2", "l1", "group_lasso", "reversed_group_lasso", "sparse_group_lasso", "bn_lasso",
)  # fmt: skip
NEWER_IN_LISTS: Final[Mapping[str, Mapping[str, Any]]] = {
    "shade": {"logits": False},
    "dropconnect": {"first_layer": True},
    "variational": {"share": 1.0},
    **{name: {"share": 1.0} for name in _PENALTIES},
}
"""The same for the sections in lists, ``regularizers`` and ``penalties``, by their names."""
INSTEAD: Final[Mapping[str, str]] = {"share": "strength", "first_layer": "layers"}
"""Keys of these that mean nothing where another key is given, which they stand in for."""
LISTS: Final = ("regularizers", "penalties")


def _as_earlier(values: Mapping[str, Any], begun: Config | None = None) -> dict[str, Any]:
    """Return values in whose lists the sections have newer keys, too, as earlier versions meant them.

    Args:
        values: plain values of a configuration.
        begun: the configuration that a run began with. Only keys that mean the same there are added.
    """
    found = dict(values)
    for key in LISTS:
        there = [] if begun is None else [vars(each) for each in getattr(begun, key)]
        entries = values.get(key)
        for number, entry in enumerate(entries if isinstance(entries, list) else ()):
            newer = NEWER_IN_LISTS.get(str(entry.get("name")), {}) if isinstance(entry, dict) else {}
            newer = {key: value for key, value in newer.items() if entry.get(INSTEAD.get(key, "")) is None}
            if begun is not None:
                own = there[number] if number < len(there) and there[number]["name"] == entry["name"] else {}
                newer = {key: value for key, value in newer.items() if own.get(key, ...) == value}
            if newer:
                found[key] = [*found[key][:number], {**newer, **entry}, *found[key][number + 1 :]]
    return found


def config_from_stored(values: Mapping[str, Any]) -> Config:
    """Return the configuration of a run's folder, which names every key that there was when the run began."""
    validate_config(values)
    config, there = validate_config(_as_earlier(values)), flatten_keys(values).keys()
    pruned = {"answer": "best"} if isinstance(config.pruning, UnitPruning) else {}  # of fine-tuning, as ever
    known = flatten_keys(config_to_dict(config))
    for key, value in {**NEWER, **pruned}.items():
        if key not in there and key in known:
            config = replace_dotted_key(config, key, value)
    return config


def resolve_for_resume(values: Mapping[str, Any], begun: Config) -> Config:
    """Return the configuration that a user's values mean for a run that has begun.

    Where a default has become better since the run began, the run keeps the earlier one.
    """
    values = _as_earlier(normalize_input(values), begun)
    plain, given = validate_config(values), flatten_keys(values).keys()
    usual, then = flatten_keys(config_to_dict(plain)), flatten_keys(config_to_dict(begun))
    config = apply_derived_defaults(plain, given)
    if stem_follows_weights(plain) and STEM_KEY in then:  # the weights may be gone by now
        config = replace_dotted_key(config, STEM_KEY, then[STEM_KEY])
    earlier = {key: usual[key] for key in derived_defaults(plain, given)} | dict(NEWER)
    earlier[UNTIL_EPOCH_KEY] = then.get(UNTIL_EPOCH_KEY)  # it depends on the epochs, which may change
    earlier[STANDARDIZE_KEY] = then.get(STANDARDIZE_KEY, False)  # earlier versions standardized the targets of any loss
    for key, value in earlier.items():
        if key in usual and key not in given and then.get(key, ...) == value:
            config = replace_dotted_key(config, key, value)
    return config
