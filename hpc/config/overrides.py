"""Command-line overrides of the form ``--KEY.SUBKEY VALUE``. Sweeps set the keys that vary in the same way."""

import json
from collections.abc import Mapping, Sequence
from typing import Any

from structlearn.hpc.config import yaml_io
from structlearn.hpc.config.user_input import find_value_alias, match_spelling, resolve_key_alias
from structlearn.hpc.config.yaml_limits import verify_keys
from structlearn.hpc.runtime.errors import ConfigError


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
    verify_keys([{key: value} for key, value in pairs])
    return pairs


def set_dotted_key(values: dict[str, Any], dotted: str, value: Any) -> None:
    """Set a dotted key, in any spelling.

    A new ``name`` clears its section, whose keys belong to the old choice. ``steps`` and ``epochs`` replace each other.
    """
    verify_keys({dotted: None})
    if value is not None and (other := {"steps": "epochs", "epochs": "steps"}.get(dotted.lower())):
        values.pop(_existing_key(values, other), None)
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
    section = ".".join(path).lower()
    key = _existing_key(node, last, section)
    if key.lower() == "name" and key in node:
        if not _is_same_choice(node[key], value, section):
            node.clear()
        elif alias := find_value_alias(f"{section}.name", value):
            for implied in alias.implies:  # `adamw` overrides the file's `decoupled: false`
                node.pop(_existing_key(node, implied), None)
    node[key] = value


def _is_same_choice(name: Any, other: Any, section: str) -> bool:
    """Return whether two names select the same section. Names of custom functions are case-sensitive."""
    name, other = (getattr(find_value_alias(f"{section}.name", each), "released", each) for each in (name, other))
    return name == other or (":" not in str(other) and match_spelling(str(other), [str(name)]) is not None)


def _existing_key(node: Mapping[str, Any], word: str, section: str = "") -> str:
    """Return the spelling under which a section holds a key. Options of custom functions are case-sensitive."""
    if word in node:
        return word
    known = {} if ":" in str(node.get("name")) else {resolve_key_alias(section, key): key for key in map(str, node)}
    return known.get(match_spelling(resolve_key_alias(section, word), known) or "") or word.replace("-", "_")


def _list_override_message(dotted: str, where: str, rest: Sequence[str], value: Any) -> str:
    """Return the error message for an override that addresses an element of a list."""
    given = _format_value(value)
    named = "" if rest[-1] == "name" else "name: ..., "
    whole = f"[{{{named}{rest[-1]}: {given}}}]" if len(rest) > 1 or not rest[0].isdigit() else f"[{given}]"
    return f"--{dotted}: {where} is a list, and a list is given whole, for example {where}: {whole}"


def _format_value(value: Any) -> str:
    return str(value) if isinstance(value, str | int | float) and not isinstance(value, bool) else json.dumps(value)
