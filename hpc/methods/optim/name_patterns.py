"""Shell patterns on the names of a model's parameters, as in ``optimizer.groups`` and ``model.freeze``."""

from collections.abc import Collection, Iterable, Iterator
from difflib import get_close_matches
from fnmatch import fnmatchcase
from typing import Final

from torch import nn

from structlearn.hpc.runtime.errors import ConfigError

_MAX_SHOWN: Final = 6


def names_by_parameter(model: nn.Module) -> dict[nn.Parameter, list[str]]:
    """Return the names of each parameter; a tied one has several."""
    found: dict[nn.Parameter, list[str]] = {}
    for name, parameter in model.named_parameters(remove_duplicate=False):
        found.setdefault(parameter, []).append(name)
    return found


def matches_any(names: Iterable[str], patterns: Collection[str]) -> bool:
    """Return whether a pattern matches one of the names, or the name of a module around it."""
    return any(fnmatchcase(path, pattern) for name in names for path in _paths_to(name) for pattern in patterns)


def check_patterns_match(key: str, patterns: Iterable[str], names: Collection[str]) -> None:
    """Raise ConfigError, with similar names, for the first pattern that matches none of the names."""
    for pattern in patterns:
        if not matches_any(names, [pattern]):
            raise ConfigError(
                f"{key}: {pattern!r} matches no parameter of the model; {_describe_similar(pattern, names)}. Give the "
                f"name of a module or parameter as in model.named_parameters(), in which * stands for any text"
            )


def _paths_to(name: str) -> Iterator[str]:
    """Yield a dotted name, and then those of the modules around it."""
    while name:
        yield name
        name = name.rpartition(".")[0]


def _describe_similar(pattern: str, names: Collection[str]) -> str:
    """Return the names that end like a pattern or are spelled like it, and those at the top of the model."""
    paths = list(dict.fromkeys(path for name in names for path in _paths_to(name)))
    word = pattern.strip("*.")
    similar = [path for path in paths if fnmatchcase(path, f"*.{word}")] or get_close_matches(word, paths, _MAX_SHOWN)
    top = f"the model has {_shorten([path for path in paths if '.' not in path])}"
    return f"similar names are {_shorten(similar)}, and {top}" if similar else top


def _shorten(names: list[str]) -> str:
    return ", ".join(names[:_MAX_SHOWN]) + (", ..." if len(names) > _MAX_SHOWN else "")
