"""Address the nested keys of a configuration by dotted names such as ``optimizer.lr``."""

from collections.abc import Mapping
from dataclasses import replace
from typing import Any


def replace_dotted_key(section: Any, key: str, value: Any) -> Any:
    """Return a copy of a section of the configuration with another value for a dotted key."""
    name, _, rest = key.partition(".")
    return replace(section, **{name: replace_dotted_key(getattr(section, name), rest, value) if rest else value})


def flatten_keys(values: Mapping[str, Any], prefix: str = "") -> dict[str, Any]:
    """Flatten nested mappings to ``{"data.name": "digits", ...}``. Lists and empty mappings stay single values."""
    flat: dict[str, Any] = {}
    for key, value in values.items():
        if isinstance(value, Mapping) and value:
            flat |= flatten_keys(value, f"{prefix}{key}.")
        else:
            flat[prefix + key] = value
    return flat
