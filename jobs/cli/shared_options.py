"""Options that several commands share, and ``--KEY VALUE`` overrides of the configuration."""

from collections.abc import Sequence
from difflib import get_close_matches
from typing import Annotated, Any, Literal

import typer

from structlearn.hpc.runtime.errors import ConfigError

# Copies of ClusterName (jobs/clusters/backends.py) and ProgressMode (hpc/config/run_config.py). Importing those would
# load the whole configuration schema, and --help would take a second.
Cluster = Literal["slurm", "local", "debug"]
Progress = Literal["auto", "bar", "plain", "none"]

# The base class of Typer's errors for a wrong command line. It is click's class, or that of the copy of click that
# newer versions of Typer include; no public name works for both.
UsageError: Any = typer.BadParameter.__bases__[0]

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
