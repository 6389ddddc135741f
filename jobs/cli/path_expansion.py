"""Expand ``~`` and environment variables in the path arguments of every command."""

from collections.abc import Callable
from functools import wraps
from pathlib import Path
from typing import Any, TypeVar

import typer

from structlearn.hpc.config.user_paths import expand_user_path

_Command = TypeVar("_Command", bound=Callable[..., Any])


class PathExpandingTyper(typer.Typer):
    """A Typer application that expands all path arguments before it calls a command."""

    def command(self, *args: Any, **options: Any) -> Callable[[_Command], _Command]:
        """Return the decorator that registers a function as a command."""
        register = super().command(*args, **options)

        def add(function: _Command) -> _Command:
            @wraps(function)
            def run(**given: Any) -> Any:
                return function(**{name: _expand_paths(value) for name, value in given.items()})

            register(run)
            return function

        return add


def _expand_paths(value: Any) -> Any:
    if isinstance(value, list):
        return [_expand_paths(each) for each in value]
    return expand_user_path(value) if isinstance(value, Path) else value
