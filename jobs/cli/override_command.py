"""A command that takes ``--KEY VALUE`` overrides of the configuration, before or after its file."""

from collections.abc import Mapping, Sequence
from typing import Any

from typer.core import TyperCommand

from structlearn.jobs.cli.shared_options import UsageError, override_args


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
