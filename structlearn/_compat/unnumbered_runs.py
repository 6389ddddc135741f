"""Runs whose configurations do not store their set of defaults."""

from collections.abc import Callable, Collection, Mapping
from typing import Any

from structlearn.hpc.config.default_sets import LAST_UNNUMBERED, VERSION_KEY


def upgrade_stored_config(values: Mapping[str, Any]) -> dict[str, Any]:
    """Return a frozen configuration with the number of a set: without one, the last that it can have."""
    return {VERSION_KEY: LAST_UNNUMBERED, **values}


def keys_with_old_defaults(
    stored: Mapping[str, Any], given: Collection[str], version: int, resolve: Callable[[int], Mapping[str, Any]]
) -> set[str]:
    """Return the omitted keys whose stored value was the default of an earlier set, if the run may have had any.

    Args:
        stored: the run's values by dotted key.
        given: the keys that the user has given.
        version: the number of the run's set, after the upgrade.
        resolve: returns the values that the user's input has under a set.
    """
    keys = set[str]()
    if version <= LAST_UNNUMBERED and VERSION_KEY not in given:
        for earlier in range(1, version):
            keys |= {key for key, value in resolve(earlier).items() if stored.get(key, ...) == value}
    return keys.difference(given)
