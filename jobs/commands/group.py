"""A group of commands whose paths may hold ``~`` and variables."""

from collections.abc import Callable
from functools import wraps
from pathlib import Path
from typing import Any, TypeVar

import typer

from structlearn.hpc.config.paths import expanded

_Command = TypeVar("_Command", bound=Callable[..., Any])


class Group(typer.Typer):
    """Typer's group, which expands all paths before a command gets them."""

    def command(self, *args: Any, **options: Any) -> Callable[[_Command], _Command]:
        """Return the decorator that makes a function a command."""
        register = super().command(*args, **options)

        def add(function: _Command) -> _Command:
            @wraps(function)
            def run(**given: Any) -> Any:
                return function(**{name: _expanded(value) for name, value in given.items()})

            register(run)
            return function

        return add


def _expanded(value: Any) -> Any:
    if isinstance(value, list):
        return [_expanded(each) for each in value]
    is_path = isinstance(value, Path) and not str(value).startswith("--")  # an override may stand in a file's place
    return expanded(value) if is_path else value
