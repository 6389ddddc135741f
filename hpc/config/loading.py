"""Load a :class:`Config` from a YAML file and command-line overrides, and serialize it again."""

import hashlib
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
    replace_dotted_key,
)
from structlearn.hpc.config.error_messages import explain_validation_error
from structlearn.hpc.config.pretrained_stem import STEM_KEY, stem_follows_weights, stem_for_weights
from structlearn.hpc.config.run_config import Config
from structlearn.hpc.config.sections.data import Tabular, TextFiles
from structlearn.hpc.config.sections.data_images import CustomImages
from structlearn.hpc.config.sections.model import BuiltinModel, default_norm
from structlearn.hpc.config.user_input import match_spelling, normalize_input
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


def parse_overrides(arguments: Sequence[str]) -> list[tuple[str, Any]]:
    """Parse ``["--data.name", "digits", "--seed=3"]`` into pairs of dotted key and value. Values are read as YAML."""
    pairs: list[tuple[str, Any]] = []
    rest = list(arguments)
    while rest:
        word = rest.pop(0)
        key, equals, value = word[2:].partition("=")
        if not word.startswith("--") or not all(key.split(".")):
            raise ConfigError(f"{word}: not understood; overrides have the form --KEY.SUBKEY VALUE")
        if not equals:
            if not rest or (rest[0].startswith("--")):
                raise ConfigError(f"--{key}: no value follows; overrides have the form --KEY.SUBKEY VALUE")
            value = rest.pop(0)
        pairs.append((key, yaml_io.parse_yaml(value, f"--{key}")))
    return pairs


def set_dotted_key(values: dict[str, Any], dotted: str, value: Any) -> None:
    """Set a dotted key, in any spelling. A new ``name`` clears its section, whose keys belong to the old choice."""
    *path, last = dotted.split(".")
    node = values
    for depth, word in enumerate(path, 1):
        key = _existing_key(node, word)
        inner = node.get(key)
        rest = dotted.split(".")[depth:]
        if isinstance(inner, list) or (not inner and rest[0].isdigit()):
            raise ConfigError(_list_override_message(dotted, ".".join(path[:depth]), rest, value))
        if inner is None:
            inner = {}
        elif not isinstance(inner, dict):
            where = ".".join(path[:depth])
            raise ConfigError(f"--{dotted}: {where} is {inner!r} in the file, which has no keys below it")
        node[key] = dict(inner)  # an alias, or another run of a sweep, may hold the same section
        node = node[key]
    key = _existing_key(node, last)
    if key.lower() == "name" and key in node and not _is_same_choice(node[key], value):
        node.clear()
    node[key] = value


def _is_same_choice(name: Any, other: Any) -> bool:
    """Return whether two names select the same section. Names of custom functions are case-sensitive."""
    return name == other or (":" not in str(other) and match_spelling(str(other), [str(name)]) is not None)


def _existing_key(node: Mapping[str, Any], word: str) -> str:
    """Return the spelling under which a section holds a key. Options of custom functions are case-sensitive."""
    if word in node:
        return word
    known = [] if ":" in str(node.get("name")) else map(str, node)
    return match_spelling(word, known) or word.replace("-", "_")


def _list_override_message(dotted: str, where: str, rest: Sequence[str], value: Any) -> str:
    """Return the error message for an override that addresses an element of a list."""
    given = _format_value(value)
    named = "" if rest[-1] == "name" else "name: ..., "
    whole = f"[{{{named}{rest[-1]}: {given}}}]" if len(rest) > 1 or not rest[0].isdigit() else f"[{given}]"
    return f"--{dotted}: {where} is a list, and a list is given whole, for example {where}: {whole}"


def _format_value(value: Any) -> str:
    return str(value) if isinstance(value, str | int | float) and not isinstance(value, bool) else json.dumps(value)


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


def flatten_keys(values: Mapping[str, Any], prefix: str = "") -> dict[str, Any]:
    """Flatten nested mappings to ``{"data.name": "digits", ...}``. Lists and empty mappings stay single values."""
    flat: dict[str, Any] = {}
    for key, value in values.items():
        if isinstance(value, Mapping) and value:
            flat |= flatten_keys(value, f"{prefix}{key}.")
        else:
            flat[prefix + key] = value
    return flat


NON_IDENTITY_KEYS = frozenset(
    {
        "run_dir",
        # Which of its networks the run ends with: all of them are the same.
        "answer",
        # How batches reach the device: they are the same, bit for bit.
        "data.placement",
        "data.prefetch",
        "data.threads",
        "data.stage",
        # How runs of earlier versions find their images: the fingerprint shows whether these are the same.
        "data.legacy_reader",
        # How often checkpoints are written, and how many are kept.
        "checkpoint.every_epochs",
        "checkpoint.every_steps",
        "checkpoint.keep",
        # Which rank computes where, and how long it waits for the others.
        "compute.share_devices",
        "compute.deadline_s",
        # How sums are sent: only rounding on a device differs. A run must be able to resume after a library's crash.
        "compute.device_pointers",
    }
)
"""Keys that do not change the results of a run: with other values it is the same experiment, and is resumed.

``data.root`` may change too, except for the last part of its path if the data are a text, a table or `images`.
``compute.threads`` may not, because it changes the order of sums, nor may ``record.every_steps``: the record would
change its step half-way.
"""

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


def _known(entry: Any) -> Any:
    """Return a section of a list without the newer keys that change nothing, or mean what earlier versions did."""
    newer = NEWER_IN_LISTS.get(str(entry["name"]), {}) if isinstance(entry, dict) else {}
    without = {key for key in newer if entry[key] == newer[key] or entry.get(INSTEAD.get(key, "")) is not None}
    return {key: value for key, value in entry.items() if key not in without} if newer else entry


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


def run_identity(config: Config) -> dict[str, Any]:
    """Return the flat values that decide the result of a run."""
    values = {key: value for key, value in flatten_keys(config_to_dict(config)).items() if key not in NON_IDENTITY_KEYS}
    values = {key: value for key, value in values.items() if key not in NEWER or value != NEWER[key]}
    values |= {key: [_known(each) for each in values[key]] for key in LISTS if key in values}
    if isinstance(config.model, BuiltinModel) and config.model.norm == default_norm(config.model):
        del values["model.norm"]
    # The folder of the data does not matter: the run's fingerprint shows whether the data are the same. But only the
    # name of a user's own file tells one experiment from another.
    if isinstance(config.data, (TextFiles, Tabular)) and config.data.root is not None:
        values["data.root"] = Path(config.data.root).name
    elif isinstance(config.data, CustomImages):
        values["data.root"] = Path(config.data.root).name.removesuffix(".h5")  # a folder and its packed file are alike
    else:
        values.pop("data.root", None)
    return values


def compute_run_id(config: Config) -> str:
    """Return twelve hexadecimal digits that name the experiment: a hash of its :func:`run_identity`."""
    canonical = json.dumps(run_identity(config), sort_keys=True, separators=(",", ":"))
    return hashlib.blake2b(canonical.encode(), digest_size=6).hexdigest()


def identity_differences(old: Config, new: Config) -> list[str]:
    """Return one line for each key of :func:`run_identity` on which two configurations differ."""
    before, after = run_identity(old), run_identity(new)
    missing = "(not set)"
    return [
        f"{key}: {before.get(key, missing)!r} in the folder, {after.get(key, missing)!r} given"
        for key in sorted(before.keys() | after.keys())
        if before.get(key, missing) != after.get(key, missing)
    ]
