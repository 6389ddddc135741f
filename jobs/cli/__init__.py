"""The ``structlearn`` command: registers the subcommands, and turns errors into messages and exit codes."""

import sys
from functools import partial
from typing import Annotated

import typer

from structlearn import __version__
from structlearn.hpc.machine.launcher import detect_launch
from structlearn.hpc.machine.thread_binding import unset_binding_variables
from structlearn.hpc.recovery.resource_errors import explain_disk_error, explain_memory_error
from structlearn.hpc.runtime.console import print_notice, redirect_to_devnull
from structlearn.hpc.runtime.errors import ConfigError, RunError
from structlearn.jobs.cli import analysis_commands, epilogs, run_commands, sweep_commands
from structlearn.jobs.cli.data_commands import data, data_info, data_pack, data_sets, data_verify
from structlearn.jobs.cli.shared_options import (
    Cluster,
    FlagHelpGroup,
    OverrideCommand,
    PathExpandingTyper,
    Progress,
    UsageError,
)

__all__ = ["Cluster", "Progress", "app", "data", "data_info", "data_pack", "data_sets", "data_verify", "main"]

app = PathExpandingTyper(
    name="structlearn",
    cls=FlagHelpGroup,
    help=(
        "structlearn is a PyTorch package for researchers who compare training methods, on one machine or with MPI on "
        "a SLURM cluster. It provides published methods such as Alrao, ScaLP, SHADE and gossip SGD, and adds an "
        "automatic learning rate and pruning to a given size."
    ),
    pretty_exceptions_enable=False,
    context_settings={
        "help_option_names": ["--help", "-h"],
        "token_normalize_func": lambda word: word.replace("_", "-"),  # accept --dry_run for --dry-run
    },
)

_UNKNOWN_FILE = "a file or the output"

# The groups of --help, and the commands in each, appear in this order.
_start = partial(app.command, rich_help_panel="Get started")
_runs = partial(app.command, rich_help_panel="Train and watch")
_results = partial(app.command, rich_help_panel="Use the results")
_diagnostics = partial(app.command, rich_help_panel="Diagnostics")

init = _start(cls=OverrideCommand, epilog=epilogs.INIT)(run_commands.init)
doctor = _start(cls=OverrideCommand, epilog=epilogs.DOCTOR)(sweep_commands.doctor)
models = _start()(run_commands.models)
studies = _start()(run_commands.studies)
app.add_typer(data, name="data", rich_help_panel="Get started")
train = _runs(cls=OverrideCommand, epilog=epilogs.TRAIN)(run_commands.train)
submit = _runs(cls=OverrideCommand, epilog=epilogs.SUBMIT)(sweep_commands.submit)
status = _runs(epilog=epilogs.STATUS)(sweep_commands.status)
logs = _runs(epilog=epilogs.LOGS)(sweep_commands.logs)
retry = _runs(epilog=epilogs.RETRY)(sweep_commands.retry)
cancel = _runs(epilog=epilogs.CANCEL)(sweep_commands.cancel)
clean = _runs(epilog=epilogs.CLEAN)(sweep_commands.clean)
report = _results(epilog=epilogs.REPORT)(analysis_commands.report)
paper = _results(epilog=epilogs.PAPER)(analysis_commands.paper)
collect = _results(epilog=epilogs.COLLECT)(sweep_commands.collect)
evaluate = _results(cls=OverrideCommand, epilog=epilogs.EVALUATE)(run_commands.evaluate)
predict = _results(epilog=epilogs.PREDICT)(run_commands.predict)
export = _results(epilog=epilogs.EXPORT)(run_commands.export)
signal = _diagnostics(cls=OverrideCommand, epilog=epilogs.SIGNAL)(analysis_commands.signal)
landscape = _diagnostics(epilog=epilogs.LANDSCAPE)(analysis_commands.landscape)
spectrum = _diagnostics(epilog=epilogs.SPECTRUM)(analysis_commands.spectrum)
ablate = _diagnostics(epilog=epilogs.ABLATE)(analysis_commands.ablate)
forecast = _diagnostics(epilog=epilogs.FORECAST)(analysis_commands.forecast)


def _print_version(wanted: bool) -> None:
    if wanted:
        typer.echo(f"structlearn {__version__}")
        raise typer.Exit


@app.callback()
def _global_options(
    version: Annotated[
        bool, typer.Option("--version", help="Print the version and exit.", callback=_print_version, is_eager=True)
    ] = False,
) -> None:
    """Declare the options that belong to no subcommand."""


def main() -> None:
    """Run the console script: print one message for an error, no traceback, and exit with the documented code."""
    unset_binding_variables()
    arguments = sys.argv[1:]
    try:
        # A command's typer.Exit comes back as its code.
        code = app(arguments or ["--help"], prog_name="structlearn", standalone_mode=False)
        if sys.stdout is not None:
            sys.stdout.flush()
        sys.exit(code if arguments else 2)
    except typer.Abort:
        sys.exit(130)
    except UsageError as error:
        where = error.ctx.command_path if error.ctx else "structlearn"
        message = " ".join(error.format_message().replace("Value error, ", "").split())  # pydantic adds it in typer
        _print_error(f"{message.rstrip('.')} (see {where} --help)")
        sys.exit(2)
    except RunError as error:
        _print_error(str(explain_memory_error(error) or explain_disk_error(error, _UNKNOWN_FILE) or error))
        sys.exit(error.exit_code)
    except OSError as error:  # a broken pipe, for example; training itself does not stop for that
        if full := explain_disk_error(error, _UNKNOWN_FILE):
            _print_error(str(full))
        elif error.filename is None:
            _print_error(f"the output cannot be written ({error.strerror}); send it elsewhere")
        else:
            _print_error(f"{error.filename}: {error.strerror}; check the free disk space and your permissions")
        redirect_to_devnull(sys.stdout)
        sys.exit(1)
    except (MemoryError, RuntimeError, ValueError) as error:
        if (no_memory := explain_memory_error(error)) is None:
            raise
        _print_error(str(no_memory))
        sys.exit(1)


def _print_error(message: str) -> None:
    """Print one message on standard error. Under a launcher, only rank 0 prints."""
    try:
        launcher = detect_launch()
    except ConfigError:  # the launcher's variables are invalid, and the message says so
        launcher = None
    if launcher is None or not launcher.rank:
        print_notice(message)
