"""The defaults of a sweep: those that it began with, so that an upgrade makes none of its runs again."""

from collections.abc import Callable, Mapping
from typing import Any, Final

from structlearn.hpc.config.read import flatten, from_folder, validate
from structlearn.hpc.config.root import Config
from structlearn.hpc.config.suited import UNTIL, suiting, with_value
from structlearn.hpc.config.typed import meant

Defaults = Callable[[Mapping[str, Any]], Config]
"""Makes a whole configuration of the values that a user gave."""


def _second(values: Mapping[str, Any]) -> Config:
    values = meant(values)
    config = validate(values)
    for key, value in suiting(config, flatten(values).keys()).items():
        if key not in {UNTIL, "optimizer.lr_max"}:
            config = with_value(config, key, value)
    return config


def _first(values: Mapping[str, Any]) -> Config:
    return from_folder(meant(values))


EARLIER: Final[tuple[Defaults, ...]] = (_second, _first)
"""The defaults of earlier versions, the newest first. A new default that changes a run's identity adds one."""
