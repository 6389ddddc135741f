"""Expand ``~`` and environment variables in the path arguments of every command."""

from collections.abc import Callable
from functools import wraps
from pathlib import Path
from typing import Any, TypeVar

import typer

from structlearn.hpc.config.paths import expanded

_Command = TypeVar("_Command", bound=Callable[..., Any])


class Group(typer.Typer):
    """A Typer application that expands all path arguments before it calls a command."""

    def command(self, *args: Any, **options: Any) -> Callable[[_Command], _Command]:
        """Return the decorator that registers a function as a command."""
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
    is_path = isinstance(value, Path) and not str(value).startswith("--")  # Typer may take an override for a file
    return expanded(value) if is_path else value
