"""The defaults of a sweep: those that it began with, so that an upgrade makes none of its runs again."""

from collections.abc import Callable, Collection, Mapping
from typing import Any, Final

from structlearn.hpc.config.read import flatten, from_folder, validate
from structlearn.hpc.config.root import Config
from structlearn.hpc.config.suited import STANDARDIZE, UNTIL, may_be_regression, suited, suiting, with_value
from structlearn.hpc.config.typed import meant

Defaults = Callable[[Mapping[str, Any]], Config]
"""Makes a whole configuration of the values that a user gave."""


def _third(values: Mapping[str, Any]) -> Config:
    values = meant(values)
    given = flatten(values).keys()
    return _standardized(suited(validate(values), given), given)


def _standardized(config: Config, given: Collection[str]) -> Config:
    """Return a configuration whose targets are standardized by default, whatever its loss."""
    return with_value(config, STANDARDIZE, True) if may_be_regression(config) and STANDARDIZE not in given else config


def _second(values: Mapping[str, Any]) -> Config:
    values = meant(values)
    config = validate(values)
    for key, value in suiting(config, flatten(values).keys()).items():
        if key not in {UNTIL, "optimizer.lr_max"}:
            config = with_value(config, key, value)
    return _standardized(config, flatten(values).keys())


def _first(values: Mapping[str, Any]) -> Config:
    return from_folder(meant(values))


EARLIER: Final[tuple[Defaults, ...]] = (_third, _second, _first)
"""The defaults of earlier versions, the newest first. A new default that changes a run's identity adds one."""
