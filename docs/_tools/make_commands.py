"""The reference of the commands, made from the Typer app."""

import re
from collections.abc import Iterator
from typing import Any

import typer
from website.entries import Entry, markdown

from structlearn.hpc.runtime.errors import EXIT_STOPPED, ConfigError, RunError
from structlearn.jobs.cli import app
from structlearn.jobs.cli.shared_options import OverrideCommand

_EXIT_CODES = f"""\
## Exit codes

An error is one message on standard error, without a traceback. A command's section lists its other codes.

| code | meaning |
|---|---|
| 0 | Done. A run is also done after early stopping, at the end of pruning, or if its loss is no longer finite. |
| {RunError.exit_code} | Failed. The message says why. |
| {ConfigError.exit_code} | Bad usage or configuration, found before the first step. |
| {EXIT_STOPPED} | A run stopped early, after a signal or a lost rank. The same command resumes it. |
| 130 | Interrupted with Ctrl-C. |"""
_HELP_NOTES = re.compile(r"(?:^|  )\[([^\n]*)\]$")
"""What Typer appends to an option's help: the default, the range, and whether it is required."""


def pages() -> dict[str, list[str | Entry]]:
    """Return the parts of the page, by its path below ``docs/``."""
    program: Any = typer.main.get_command(app)
    groups: dict[str, dict[str, Any]] = {}
    for name, command in program.commands.items():
        groups.setdefault(command.rich_help_panel, {})[name] = command
    parts: list[str | Entry] = [
        "# Commands",
        "`structlearn COMMAND --help` shows the same text. See also the [exit codes](#exit-codes).",
        "\n".join(["| command | what it does |", "|---|---|", *_contents(groups)]),
    ]
    for title, commands in groups.items():
        parts += [f"## {title}", *(text for name, command in commands.items() for text in _command(name, command))]
    parts += ["## Global options", *_entries("structlearn", program), _EXIT_CODES]
    return {"reference/commands.md": parts}


def _contents(groups: dict[str, dict[str, Any]]) -> Iterator[str]:
    for commands in groups.values():
        for name, command in commands.items():
            summary = " ".join(command.help.split("\n\n")[0].split()).partition(". ")[0].rstrip(".")
            yield f"| [`{name}`](#{name}) | {markdown(summary)}. |"


def _command(name: str, command: Any) -> Iterator[str | Entry]:
    """Yield a command's usage, help, options and epilog, and then its subcommands."""
    usage = [piece for piece in command.collect_usage_pieces(typer.Context(command)) if piece != "[OPTIONS]"]
    words = [re.sub(r"[{}]", "", piece).upper() for piece in usage]
    overrides = " [--KEY VALUE]..." if isinstance(command, OverrideCommand) else ""
    yield f"{'#' * (2 + len(name.split()))} `{name}`"
    yield f"```text\n{' '.join(['structlearn', name, *words])} [OPTIONS]{overrides}\n```"
    yield markdown(command.help)
    yield from _entries(name, command)
    yield re.sub(r"(?m)^([A-Z][\w -]{1,30}): ", r"**\1:** ", markdown(command.epilog or ""))
    for subname, subcommand in getattr(command, "commands", {}).items():
        yield from _command(f"{name} {subname}", subcommand)


def _entries(name: str, command: Any) -> Iterator[Entry]:
    """Yield the arguments, then the options."""
    for parameter in sorted(command.params, key=lambda each: each.param_type_name):
        if parameter.hidden:
            continue
        usage, text = parameter.get_help_record(typer.Context(command))
        details = notes[1].split("; ") if (notes := _HELP_NOTES.search(text)) else []
        details = [re.sub(r"^default: (.+)", r"default: `\1`", each).replace("<", r"\<") for each in details]
        if parameter.param_type_name == "argument":
            spellings = parameter.name.upper()
        else:
            spellings = ", ".join(sorted([*parameter.opts, *parameter.secondary_opts], key=len))
            if not parameter.is_flag:
                value = usage.split()[-1] if parameter.metavar else usage.partition("<")[2].rstrip(">")
                choices = ", ".join(f"`{each}`" for each in value.split("|"))
                details.insert(0, choices if "|" in value else value.removesuffix(" range"))
        yield Entry(spellings, " · ".join(details), _HELP_NOTES.sub("", text), owner=name)
