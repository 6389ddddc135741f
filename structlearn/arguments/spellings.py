"""The usual spellings of names and keys that were released under another one. Both name the same run.

This one table serves configuration files, ``--KEY VALUE`` overrides, sweeps, the JSON schema, the reference and
the Python API. A run stores and reports the released spelling.
"""

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any, Final


@dataclass(frozen=True)
class ValueAlias:
    """Another spelling of a key's value.

    Attributes:
        key: the dotted key.
        alias: the other spelling.
        released: the value that it stands for.
        implies: other keys of the same section that it sets.
    """

    key: str
    alias: str
    released: str
    implies: Mapping[str, Any] = field(default_factory=dict)


@dataclass(frozen=True)
class KeyAlias:
    """Another spelling of a key, in every built-in choice of its section that has the key.

    Attributes:
        key: the dotted key, as released.
        alias: the other spelling of its last part.
    """

    key: str
    alias: str


ALIASES: Final[tuple[ValueAlias | KeyAlias, ...]] = (
    ValueAlias("exchange.name", "local_sgd", "persyn"),
    ValueAlias("exchange.name", "gosgd", "gossip", implies={"compress": "none"}),
    KeyAlias("exchange.tau", "sync_every"),
    KeyAlias("model.initialisation", "init"),
    KeyAlias("model.initialisation", "initialization"),
    ValueAlias("model.initialisation", "kaiming", "he"),
    ValueAlias("model.initialisation", "xavier", "glorot"),
    ValueAlias("optimizer.name", "adamw", "adam", implies={"decoupled": True}),
)


def value_aliases(key: str) -> dict[str, ValueAlias]:
    """Return the aliases for the values of a dotted key, by their spelling."""
    return {each.alias: each for each in ALIASES if isinstance(each, ValueAlias) and each.key == key}


def key_aliases(section: str) -> dict[str, str]:
    """Return the released keys of a section (without the section), by their other spellings."""
    aliases = (each for each in ALIASES if isinstance(each, KeyAlias))
    return {each.alias: each.key.rpartition(".")[2] for each in aliases if each.key.rpartition(".")[0] == section}


def released_value(key: str, value: Any) -> Any:
    """Return the released spelling of a key's value. Any other value is returned unchanged."""
    alias = value_aliases(key).get(value) if isinstance(value, str) else None
    return value if alias is None else alias.released
