"""Options that several commands share, and ``--KEY VALUE`` overrides of the configuration."""

from collections.abc import Sequence
from difflib import get_close_matches
from pathlib import Path
from typing import Annotated, Literal

import typer

from structlearn.hpc.errors import ConfigError

# Copies of ClusterName (jobs/clusters/backends.py) and ProgressMode (hpc/config/run_config.py). Importing those would
# load the whole configuration schema, and --help would take a second.
Cluster = Literal["slurm", "local", "debug"]
Progress = Literal["auto", "bar", "plain", "none"]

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


def config_and_overrides(context: typer.Context, config: Path | None) -> tuple[Path | None, list[str]]:
    """Return the configuration file (None if it was omitted) and the arguments that override its keys."""
    if config is not None and str(config).startswith("--"):  # no file: Typer took the first override for one
        return None, override_args(context, [str(config), *context.args])
    return config, override_args(context, context.args)
