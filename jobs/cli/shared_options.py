"""The handling of arguments that several commands share.

Besides common options, these are ``--KEY VALUE`` overrides of the configuration, before or after its file, and the
expansion of ``~`` and environment variables in every path.
"""

from collections.abc import Callable, Mapping, Sequence
from difflib import get_close_matches
from functools import wraps
from pathlib import Path
from typing import Annotated, Any, Literal

import typer
from typer.core import TyperCommand, TyperGroup

from structlearn.arguments.user_paths import expand_user_path
from structlearn.hpc.runtime.errors import ConfigError

# Copies of ClusterName (jobs/clusters/backends.py) and ProgressMode (hpc/config/run_config.py). Importing those would
# load the whole configuration schema, and --help would take a second.
Cluster = Literal["slurm", "local", "debug"]
Progress = Literal["auto", "bar", "plain", "none"]

# The base class of Typer's errors for a wrong command line. It is click's class, or that of the copy of click that
# newer versions of Typer include; no public name works for both.
UsageError: Any = typer.BadParameter.__bases__[0]

OnlyRuns = Annotated[
    list[str] | None,
    typer.Option(metavar="KEY=VALUE", help="Take only these runs of a sweep, such as stage=tuning. As for paper."),
]
JsonFlag = Annotated[bool, typer.Option("--json", help="Print one JSON object.")]


def override_args(context: typer.Context, words: Sequence[str], *keys: str) -> list[str]:
    """Return the command-line arguments that override configuration keys, after checking them for mistyped options.

    Args:
        context: the command's context.
        words: the arguments that the command's own options did not consume.
        *keys: the sections that may be overridden; if none is given, the whole run configuration.

    Raises:
        ConfigError: an argument is closer to one of the command's options than to any key.
    """
    from structlearn.hpc.config.run_config import Config

    options = {name for option in context.command.params for name in option.opts if name.startswith("--")}
    known = {f"--{key}".replace("_", "-") for key in keys or Config.__dataclass_fields__}
    for word in words:
        name = word.partition("=")[0].partition(".")[0].replace("_", "-")
        near = get_close_matches(name, options | known, n=1) if name.startswith("--") else []
        if near and near[0] in options - known:
            raise ConfigError(f"{name}: no such option; did you mean {near[0]}? (see {context.command_path} --help)")
    return list(words)


class FlagHelpGroup(TyperGroup):
    """A group of commands whose help shows no type beside a flag. Typer's ``<bool>`` suggests that a value follows."""

    def parse_args(self, ctx: Any, args: list[str]) -> list[str]:
        """Clear the flags' placeholders before any help is printed."""
        for command in (self, *self.commands.values()):
            for option in command.get_params(ctx):
                if getattr(option, "is_flag", False):
                    option.metavar = ""
        return super().parse_args(ctx, args)


class OverrideCommand(TyperCommand):
    """Leaves every unknown long option, with its value, in ``context.args``.

    Click alone would take the first such word for the file, because it cannot know that a value follows.
    """

    allow_extra_args = True
    ignore_unknown_options = True

    def parse_args(self, ctx: Any, args: list[str]) -> list[str]:
        """Parse the command's own options and arguments, and set the overrides aside."""
        options = [each for each in self.get_params(ctx) if each.param_type_name == "option"]
        takes_value = {name: not getattr(option, "is_flag", False) for option in options for name in option.opts}
        own, overrides = split_overrides(args, takes_value)
        try:
            super().parse_args(ctx, own)
        except UsageError:
            override_args(ctx, overrides)  # a mistyped flag may have taken the file as its value
            raise
        ctx.args = [*ctx.args, *overrides]
        return list(ctx.args)


def split_overrides(words: Sequence[str], takes_value: Mapping[str, bool]) -> tuple[list[str], list[str]]:
    """Split a command line into (the command's own options and arguments, the overrides).

    Args:
        words: the words after the command's name.
        takes_value: whether each of the command's options is followed by a value. After ``--``, none is recognized.
    """
    own, overrides, rest = list[str](), list[str](), list(words)
    while rest:
        word = rest.pop(0)
        name, equals, _ = word.replace("_", "-").partition("=")
        if word == "--":
            takes_value = {}
            own.append(word)
        elif name in takes_value:
            own += [word, rest.pop(0)] if takes_value[name] and rest and not equals else [word]
        elif word.startswith("--"):
            overrides += [word, rest.pop(0)] if rest and not equals and not rest[0].startswith("--") else [word]
        else:
            own.append(word)
    return own, overrides


class PathExpandingTyper(typer.Typer):
    """A Typer application that expands all path arguments before it calls a command."""

    def command[CommandT: Callable[..., Any]](self, *args: Any, **options: Any) -> Callable[[CommandT], CommandT]:
        """Return the decorator that registers a function as a command."""
        register = super().command(*args, **options)

        def add(function: CommandT) -> CommandT:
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
