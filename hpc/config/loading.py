"""Load a :class:`Config` from a YAML file and command-line overrides, and serialize it again."""

import json
import sys
from collections.abc import Mapping, Sequence
from dataclasses import asdict
from functools import cache, lru_cache
from pathlib import Path
from typing import Any

from pydantic import TypeAdapter, ValidationError

from structlearn.arguments.spellings import ALIASES, KeyAlias, ValueAlias
from structlearn.hpc.config import yaml_io
from structlearn.hpc.config.default_optimizer import is_default_adamw, keys_that_choose_sgd
from structlearn.hpc.config.default_sets import (
    VERSION_KEY,
    latest_defaults_version,
    restore_earlier_defaults,
)
from structlearn.hpc.config.derived_defaults import (
    INTERVAL_KEY,
    STEM_KEY,
    UNTIL_EPOCH_KEY,
    apply_derived_defaults,
)
from structlearn.hpc.config.dotted_keys import flatten_keys, replace_dotted_key
from structlearn.hpc.config.error_messages import explain_validation_error
from structlearn.hpc.config.overrides import parse_overrides, set_dotted_key
from structlearn.hpc.config.run_config import LENGTH_KEYS, Config
from structlearn.hpc.config.sections.custom_code import CustomSection
from structlearn.hpc.config.sections.evaluation import EVERY_STEPS_KEY, SAMPLES_KEY, SUBSET_KEY
from structlearn.hpc.config.sections.optimizer import ParamGroup
from structlearn.hpc.config.sections.record import DEFAULT_CONSENSUS_EVERY
from structlearn.hpc.config.source_model import keys_to_follow
from structlearn.hpc.config.user_input import normalize_input
from structlearn.hpc.config.yaml_limits import verify_keys
from structlearn.hpc.runtime.console import print_line
from structlearn.hpc.runtime.errors import ConfigError
from structlearn.methods.options import add_field_descriptions
from structlearn.migrations.run_config import keys_with_old_defaults, upgrade_config, upgrade_if_stored


@cache
def _type_adapter(kind: type) -> TypeAdapter[Any]:
    return TypeAdapter(kind)


def validate_section[SectionT](values: Mapping[str, Any], kind: type[SectionT]) -> SectionT:
    """Return normalized values as a configuration or a section. Raises ConfigError, with a line for each problem."""
    try:
        return _type_adapter(kind).validate_python(values)  # type: ignore[arg-type,no-any-return]
    except ValidationError as error:
        raise ConfigError(explain_validation_error(error, kind)) from None


def load_config(path: Path | None, overrides: Sequence[str] = ()) -> Config:
    """Load the configuration from a file (None: all defaults) and apply ``--KEY.SUBKEY VALUE`` overrides.

    Raises:
        ConfigError: one message for each problem found, each with its key.
    """
    return resolve_config(load_raw_values(path, overrides))


def resolve_config(values: Mapping[str, Any], defaults_version: int | None = None) -> Config:
    """Resolve user input to a configuration, with defaults for all keys that it omits.

    Args:
        values: the user's values.
        defaults_version: the set of defaults to use unless the values name one; None: the latest.

    Raises:
        ConfigError: one message for each problem found, each with its key.
    """
    if "command" in values:
        raise ConfigError(
            "command: this is the file of a script run, not a configuration that structlearn trains; start its sweep "
            "with structlearn submit (--cluster debug runs it right here), or resume it with structlearn retry"
        )
    has_every_key = VERSION_KEY in values  # as a run's config.yaml has
    values = {VERSION_KEY: defaults_version or latest_defaults_version(), **normalize_input(upgrade_if_stored(values))}
    config, given = validate_config(values), flatten_keys(values, into_lists=True)
    lengths = [key for key in LENGTH_KEYS if values.get(key) is not None]
    if {"steps", EVERY_STEPS_KEY} <= given.keys() and given.get("epochs") == config.epochs:
        lengths.remove("epochs")  # a run's config.yaml has every key
    if len(lengths) > 1:
        other, key = lengths[-2:]
        raise ConfigError(
            f"{key}: got {values[key]}, and also {other}: {values[other]}, but a run has one length; leave one out"
        )
    _check_consensus_keys(config, given, has_every_key=has_every_key)
    return apply_derived_defaults(restore_earlier_defaults(config, config.defaults_version, given), given)


def _check_consensus_keys(config: Config, given: Mapping[str, Any], *, has_every_key: bool) -> None:
    """Raise ConfigError if the two keys of the consensus distance's interval disagree."""
    if "exchange.consensus_every" not in given or isinstance(config.exchange, CustomSection):
        return
    older = given["exchange.consensus_every"]
    if older == config.consensus_every or (has_every_key and older == DEFAULT_CONSENSUS_EVERY):
        return
    raise ConfigError(
        f"record.consensus_every: got {json.dumps(config.consensus_every)}, and also exchange.consensus_every: "
        f"{json.dumps(older)}, but both say how often the ranks' distance is measured; leave out the second"
    )


def resolve_for_resume(values: Mapping[str, Any], begun: Config) -> Config:
    """Resolve user input for a run that has begun: omitted keys get the defaults that it began with."""
    values = _with_model_of(begun, upgrade_if_stored(values))
    config = resolve_config(values, begun.defaults_version)
    given, stored = flatten_keys(normalize_input(values), into_lists=True), _flat_values(begun)
    if not keys_that_choose_sgd(given) and config.optimizer.name != begun.optimizer.name:
        # The choice depends on keys that may change, such as `schedule`, but the optimizer may not change.
        config = resolve_config(_with_optimizer_of(begun, normalize_input(values)), begun.defaults_version)
    # These defaults depend on what may change meanwhile: the run's length, and the file of weights, which may be gone.
    kept = {UNTIL_EPOCH_KEY} - given.keys()
    if begun.epochs == 1 and config.schedule.name == begun.schedule.name == "cosine" and INTERVAL_KEY not in given:
        kept.add(INTERVAL_KEY)
    if config.steps and begun.steps and given.get(EVERY_STEPS_KEY) is None:
        kept.add(EVERY_STEPS_KEY)
    if config.evaluation.samples is not None and SAMPLES_KEY not in given:
        kept |= {SAMPLES_KEY, SUBSET_KEY} - given.keys()
    if given.get(STEM_KEY, "auto") == "auto" and getattr(config.model, "weights", None) is not None:
        kept.add(STEM_KEY)
    kept |= keys_with_old_defaults(stored, given, lambda version: _flat_values(resolve_config(values, version)))
    current = _flat_values(config)
    for key in sorted(kept & stored.keys() & current.keys()):
        if stored[key] != current[key]:
            config = replace_dotted_key(config, key, stored[key])
    return config


def _with_model_of(begun: Config, values: Mapping[str, Any]) -> Mapping[str, Any]:
    """Return the user's values with the keys that a begun run has taken from its weights, which may be gone."""
    if getattr(begun.model, "weights", None) is None:
        return values
    plain = normalize_input(values)
    section = plain.get("model")
    if not isinstance(section, dict):
        return values
    given = flatten_keys({"model": section})
    followed = keys_to_follow(config_to_dict(begun)["model"], section.get("name", ""), given)
    return {**plain, "model": followed | section}


def _with_optimizer_of(begun: Config, values: dict[str, Any]) -> dict[str, Any]:
    """Return the user's values with the name of a begun run's optimizer, if a run may get that by default."""
    named: dict[str, Any] = {}
    if begun.optimizer.name in {"auto", "sgd"}:
        named = {"name": begun.optimizer.name}
    elif is_default_adamw(begun):
        named = {"name": "adamw", "lr": vars(begun.optimizer)["lr"]}
    return values | {"optimizer": {**(values.get("optimizer") or {}), **named}}


def config_from_stored(values: Mapping[str, Any]) -> Config:
    """Load a frozen configuration. It has every key that existed then, so missing keys get their original default."""
    config = validate_config(upgrade_config(values) if isinstance(values, Mapping) else values)
    restored: Config = restore_earlier_defaults(config, 0, flatten_keys(values, into_lists=True))
    return restored


def _flat_values(config: Config) -> dict[str, Any]:
    return flatten_keys(config_to_dict(config), into_lists=True)


def load_raw_values(path: Path | None, overrides: Sequence[str] = ()) -> dict[str, Any]:
    """Load a file (None: no keys) and apply overrides, without validating the result. Raises ConfigError."""
    values: Any = {}
    if path is not None:
        try:
            values = yaml_io.load_yaml(path)
        except OSError as error:
            raise ConfigError(f"{path}: cannot be read ({error.strerror}); give the path of a YAML file") from None
        if values is None:
            _warn_of_empty_file(path)
            values = {}
    if not isinstance(values, dict):
        advice = "; write them as epochs: 10, with a colon and a space" if isinstance(values, str) else ""
        raise ConfigError(
            f"{path}: got {type(values).__name__}, but a configuration is a mapping of keys to values{advice}"
        )
    verify_keys(values)
    for key, value in parse_overrides(overrides):
        set_dotted_key(values, key, value)
    return values


@cache  # a command may load its file several times
def _warn_of_empty_file(path: Path) -> None:
    print_line(f"structlearn: warning: {path}: there is no key in this file; write {{}} if that is meant", sys.stderr)


def validate_config(values: Mapping[str, Any]) -> Config:
    """Validate plain values. Missing keys get their fields' defaults, not derived ones. Raises ConfigError."""
    if not isinstance(values, Mapping):
        raise ConfigError(f"got {type(values).__name__}, but a configuration is a mapping of keys to values")
    return validate_section(dict(values), Config)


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
    return "".join(_entry_to_yaml(key, json.dumps(value)) for key, value in config_to_dict(config).items())


@lru_cache(maxsize=4096)  # the runs of a sweep share most of their sections, and PyYAML is slow
def _entry_to_yaml(key: str, json_value: str) -> str:
    return yaml_io.dump_yaml({key: json.loads(json_value)})


def config_json_schema(*, aliases: bool = True) -> dict[str, Any]:
    """Return the JSON schema of a configuration file, for editors; without ``aliases``, only the released spellings."""
    generated = _type_adapter(Config).json_schema()
    add_field_descriptions(generated)
    for custom in (*CustomSection.__subclasses__(), ParamGroup):  # other keys are options of the custom function
        generated["$defs"].get(custom.__name__, {})["additionalProperties"] = True
    if aliases:  # a name stands for its section
        keys, name = generated["properties"], {"type": "string"}
        for key in ("metrics", "callbacks", "loggers"):
            keys[key]["items"] = {"anyOf": [name, keys[key]["items"]]}
        keys["monitor"]["anyOf"].append(name)
    for alias in sorted(ALIASES, key=lambda each: isinstance(each, KeyAlias)) if aliases else ():  # values first
        _add_alias_to_schema(generated, alias)
    return {"$schema": "https://json-schema.org/draft/2020-12/schema"} | generated


def _add_alias_to_schema(schema: dict[str, Any], alias: KeyAlias | ValueAlias) -> None:
    """Allow another spelling in every choice of its section that has the released one."""
    section, _, key = alias.key.partition(".")
    for choice in schema["properties"][section]["oneOf"]:
        definition = schema["$defs"][choice["$ref"].rpartition("/")[2]]
        if (spec := definition["properties"].get(key)) is None:
            continue
        if isinstance(alias, KeyAlias):
            definition["properties"][alias.alias] = spec | {"description": f"Another spelling of `{key}`."}
            if key in definition.get("required", ()):
                definition["required"].remove(key)
                definition["anyOf"] = [{"required": [each]} for each in (key, alias.alias)]
        elif alias.released in (allowed := spec.get("enum", [spec.get("const")])):
            spec.pop("const", None)
            spec["enum"] = [*allowed, alias.alias]
