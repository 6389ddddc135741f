"""The defaults of a sweep: those that it began with, so that an upgrade makes none of its runs again."""

from collections.abc import Callable, Collection, Mapping
from typing import Any, Final

from structlearn.hpc.config.derived_defaults import (
    STANDARDIZE_KEY,
    UNTIL_EPOCH_KEY,
    apply_derived_defaults,
    derived_defaults,
    may_be_regression,
)
from structlearn.hpc.config.dotted_keys import flatten_keys, replace_dotted_key
from structlearn.hpc.config.loading import config_from_stored, validate_config
from structlearn.hpc.config.run_config import Config
from structlearn.hpc.config.user_input import normalize_input

Defaults = Callable[[Mapping[str, Any]], Config]
"""Makes a whole configuration of the values that a user gave."""


def _third(values: Mapping[str, Any]) -> Config:
    values = normalize_input(values)
    given = flatten_keys(values).keys()
    return _standardized(apply_derived_defaults(validate_config(values), given), given)


def _standardized(config: Config, given: Collection[str]) -> Config:
    """Return a configuration whose targets are standardized by default, whatever its loss."""
    return (
        replace_dotted_key(config, STANDARDIZE_KEY, True)
        if may_be_regression(config) and STANDARDIZE_KEY not in given
        else config
    )


def _second(values: Mapping[str, Any]) -> Config:
    values = normalize_input(values)
    config = validate_config(values)
    for key, value in derived_defaults(config, flatten_keys(values).keys()).items():
        if key not in {UNTIL_EPOCH_KEY, "optimizer.lr_max"}:
            config = replace_dotted_key(config, key, value)
    return _standardized(config, flatten_keys(values).keys())


def _first(values: Mapping[str, Any]) -> Config:
    return config_from_stored(normalize_input(values))


EARLIER: Final[tuple[Defaults, ...]] = (_third, _second, _first)
"""The defaults of earlier versions, the newest first. A new default that changes a run's identity adds one."""
