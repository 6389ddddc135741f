"""Translate between the settings of a nested search space and the flat parameters that a sampler chooses.

A parameter is named by its path in the space. The path includes the option of each choice above it, so the rates of
two optimizers in a choice are two parameters, and a setting has only one of them.
"""

from collections.abc import Callable, Mapping
from typing import Any, NamedTuple

from structlearn.jobs.sweep.random_search import parse_distribution, round_draw


class Parameter(NamedTuple):
    """A distribution in a search space. The value of a choice is the index of its option."""

    name: str
    kind: str
    low: float
    high: float


def build_setting(space: Mapping[str, Any], choose: Callable[[Parameter], float]) -> dict[str, Any]:
    """Return the setting whose parameters have the values that `choose` returns, rounded as in random search."""
    return _build_section(space, "", choose)


def _build_section(section: Mapping[Any, Any], path: str, choose: Callable[[Parameter], float]) -> dict[str, Any]:
    # Parameters are chosen in sorted order, so that the order of keys in the file does not matter.
    keys = sorted(section, key=lambda key: _child_path(path, key))
    values = {key: _build_value(section[key], _child_path(path, key), choose) for key in keys}
    return {key: values[key] for key in section}


def _build_value(template: Any, path: str, choose: Callable[[Parameter], float]) -> Any:
    match parse_distribution(template):
        case ("choice", options):
            index = int(choose(Parameter(path, "choice", 0, len(options) - 1)))
            return _build_value(options[index], _child_path(path, index), choose)
        case (kind, (low, high)):
            return round_draw(kind, low, high, choose(Parameter(path, kind, low, high)))
    if isinstance(template, Mapping):
        return _build_section(template, path, choose)
    if isinstance(template, list):
        return [_build_value(each, _child_path(path, index), choose) for index, each in enumerate(template)]
    return template


def find_parameters(space: Mapping[str, Any], setting: Mapping[str, Any]) -> dict[Parameter, float] | None:
    """Return the values of the parameters that give a setting; None if the space does not contain it."""
    return _match_section(space, setting, "")


def _match_section(section: Mapping[Any, Any], value: Any, path: str) -> dict[Parameter, float] | None:
    if not isinstance(value, Mapping) or value.keys() != section.keys():
        return None
    found: dict[Parameter, float] = {}
    for key, template in section.items():
        if (inner := _match_value(template, value[key], _child_path(path, key))) is None:
            return None
        found |= inner
    return found


def _match_value(template: Any, value: Any, path: str) -> dict[Parameter, float] | None:
    match parse_distribution(template):
        case ("choice", options):
            return _match_choice(options, value, path)
        case (kind, (low, high)):
            fits = type(value) in ({int} if kind.endswith("integer") else {int, float}) and low <= value <= high
            return {Parameter(path, kind, low, high): value} if fits else None
    if isinstance(template, Mapping):
        return _match_section(template, value, path)
    if isinstance(template, list) and isinstance(value, list):
        return _match_section(dict(enumerate(template)), dict(enumerate(value)), path)
    return {} if repr(template) == repr(value) else None  # 1 is not true, and NaN is itself


def _match_choice(options: list[Any], value: Any, path: str) -> dict[Parameter, float] | None:
    for index, option in enumerate(options):
        if (inner := _match_value(option, value, _child_path(path, index))) is not None:
            return {Parameter(path, "choice", 0, len(options) - 1): index} | inner
    return None


def _child_path(path: str, key: Any) -> str:
    return f"{path}/{key}"
