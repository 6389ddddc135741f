"""A run's ``config.yaml``. What an omitted key meant in each release is in ``hpc/config/default_sets.py``."""

from collections.abc import Callable, Collection, Mapping
from typing import Any, Final

_VERSION_KEY: Final = "defaults_version"
_LAST_UNNUMBERED_SET: Final = 4
"""A configuration without the number of its set of defaults has this set or an earlier one."""
_READER_KEY: Final = "legacy_reader"


def upgrade_config(values: Mapping[str, Any]) -> dict[str, Any]:
    """Return a stored configuration with the number of a set, and without the keys that are gone."""
    return {_VERSION_KEY: _LAST_UNNUMBERED_SET, **_without_reader_key(values)}


def upgrade_if_stored(values: Mapping[str, Any]) -> Mapping[str, Any]:
    """Return the values that start a run. A run's own file, with all its sections, loses the keys that are gone."""
    is_stored = {"run_dir", "checkpoint", "compute", "record", "exchange", "sparsity"} <= values.keys()
    return _without_reader_key(values) if is_stored else values


def _without_reader_key(values: Mapping[str, Any]) -> dict[str, Any]:
    data = values.get("data")
    if not isinstance(data, Mapping):
        return dict(values)
    return {**values, "data": {key: value for key, value in data.items() if key != _READER_KEY}}


def keys_with_old_defaults(
    stored: Mapping[str, Any], given: Collection[str], resolve: Callable[[int], Mapping[str, Any]]
) -> set[str]:
    """Return the omitted keys whose stored value was the default of an earlier set, if the run may have had any.

    Args:
        stored: the run's upgraded values, by dotted key.
        given: the keys that the user has given.
        resolve: returns the values that the user's input has under a set.
    """
    keys = set[str]()
    if stored[_VERSION_KEY] <= _LAST_UNNUMBERED_SET and _VERSION_KEY not in given:
        for earlier in range(1, stored[_VERSION_KEY]):
            keys |= {key for key, value in resolve(earlier).items() if stored.get(key, ...) == value}
    return keys.difference(given)
