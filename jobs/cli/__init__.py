"""The ``structlearn`` command: registers the subcommands, and turns errors into messages and exit codes."""

import sys
from typing import Annotated, Any

import typer

from structlearn import __version__
from structlearn.hpc.config.launcher import promise
from structlearn.hpc.errors import ConfigError, RunError
from structlearn.hpc.output import lead_nowhere, say
from structlearn.hpc.resource_errors import explain_disk, explain_memory
from structlearn.jobs.cli import results, runs, sweeps
from structlearn.jobs.cli.datasets import data, data_info, data_pack, data_sets, data_verify
from structlearn.jobs.cli.shared import Cluster, Progress
from structlearn.jobs.cli.spectrum import spectrum as _spectrum
from structlearn.jobs.commands.group import Group

__all__ = ["Cluster", "Progress", "app", "data", "data_info", "data_pack", "data_sets", "data_verify", "main"]

# The base class of Typer's errors for a wrong command line. It is click's class, or that of the copy of click that
# newer versions of Typer include; no public name works for both.
_UsageError: Any = typer.BadParameter.__bases__[0]

app = Group(
    name="structlearn",
    help="Train PyTorch models on MPI ranks and in SLURM sweeps.",
    pretty_exceptions_enable=False,
    context_settings={
        "help_option_names": ["--help", "-h"],
        "token_normalize_func": lambda word: word.replace("_", "-"),  # accept --dry_run for --dry-run
    },
)

_UNNAMED = "a file or the output"
_OVERRIDES = {"allow_extra_args": True, "ignore_unknown_options": True}

train = app.command(context_settings=_OVERRIDES)(runs.train)
submit = app.command(context_settings=_OVERRIDES)(sweeps.submit)
status = app.command()(sweeps.status)
retry = app.command()(sweeps.retry)
cancel = app.command()(sweeps.cancel)
logs = app.command()(sweeps.logs)
collect = app.command()(sweeps.collect)
clean = app.command()(sweeps.clean)
report = app.command()(results.report)
export = app.command()(runs.export)
evaluate = app.command(context_settings=_OVERRIDES)(runs.evaluate)
predict = app.command()(runs.predict)
models = app.command()(runs.models)
signal = app.command(context_settings=_OVERRIDES)(results.signal)
landscape = app.command()(results.landscape)
app.command()(_spectrum)  # under no name here: `spectrum` is its module
doctor = app.command(context_settings=_OVERRIDES)(sweeps.doctor)
forecast = app.command()(results.forecast)
app.add_typer(data, name="data")


def _tell_version(wanted: bool) -> None:
    if wanted:
        typer.echo(f"structlearn {__version__}")
        raise typer.Exit


@app.callback()
def _all(
    version: Annotated[
        bool, typer.Option("--version", help="Print the version and leave.", callback=_tell_version, is_eager=True)
    ] = False,
) -> None:
    """Declare the options that belong to no subcommand."""


def main() -> None:
    """Run the console script: print one message for an error, no traceback, and exit with the documented code."""
    arguments = sys.argv[1:]
    try:
        # A command's typer.Exit comes back as its code.
        code = app(arguments or ["--help"], prog_name="structlearn", standalone_mode=False)
        if sys.stdout is not None:
            sys.stdout.flush()
        sys.exit(code if arguments else 2)
    except typer.Abort:
        sys.exit(130)
    except _UsageError as error:
        where = error.ctx.command_path if error.ctx else "structlearn"
        message = " ".join(error.format_message().replace("Value error, ", "").split())
        _say(f"{message.rstrip('.')} (see {where} --help)")
        sys.exit(2)
    except RunError as error:
        _say(str(explain_memory(error) or explain_disk(error, _UNNAMED) or error))
        sys.exit(error.exit_code)
    except OSError as error:  # a broken pipe, for example; training itself does not stop for that
        if full := explain_disk(error, _UNNAMED):
            _say(str(full))
        elif error.filename is None:
            _say(f"the output cannot be written ({error.strerror}); send it elsewhere")
        else:
            _say(f"{error.filename}: {error.strerror}; see that the disk has room, and that you may use it")
        lead_nowhere(sys.stdout)
        sys.exit(1)
    except (MemoryError, RuntimeError, ValueError) as error:
        if (no_memory := explain_memory(error)) is None:
            raise
        _say(str(no_memory))
        sys.exit(1)


def _say(message: str) -> None:
    """Print one message on standard error. Under a launcher, only rank 0 prints."""
    try:
        made = promise()
    except ConfigError:  # the launcher's variables are invalid, and the message says so
        made = None
    if made is None or not made.rank:
        say(f"structlearn: {message}", sys.stderr)
