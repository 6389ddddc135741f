"""``structlearn evaluate``: score the trained network of a run on samples."""

import json
import sys
from collections.abc import Sequence
from pathlib import Path
from typing import Any, Final

from rich import box
from rich.console import Console
from rich.table import Table

from structlearn.hpc.config.read import parse_overrides
from structlearn.hpc.errors import ConfigError
from structlearn.hpc.output import Unfailing, say
from structlearn.jobs.commands.export import check_trained

PARTS: Final = {"valid": "validation", "test": "test"}


def evaluate(run_dir: Path, overrides: Sequence[str], *, as_json: bool) -> int:
    """Print the scores; return 0.

    Args:
        run_dir: the run's folder.
        overrides: ``--data PATH`` or ``--data.KEY VALUE`` for other data than the run's.
        as_json: print one JSON object.

    Raises:
        ConfigError: there is no such folder, or a key is not one of the data.
        RunError: torch is missing, or :func:`structlearn.hpc.scores.evaluate` fails.
    """
    check_trained(run_dir, "evaluate", "train")
    given = dict(parse_overrides(overrides))
    if "data" in given:
        data = given.pop("data")
        section = data if isinstance(data, dict) else {"root": data}
        given = {f"data.{key}": value for key, value in section.items()} | given
    if others := [key for key in given if not key.startswith("data.")]:
        raise ConfigError(f"--{others[0]}: only the data can be others than the run's: --data.KEY VALUE")
    from structlearn.hpc.scores import evaluate as score

    found = score(run_dir, {key.removeprefix("data."): value for key, value in given.items()})
    if as_json:
        say(json.dumps(found), sys.stdout)
    elif sys.stdout is not None:
        console = Console(file=Unfailing(sys.stdout), highlight=False)  # type: ignore[arg-type]
        console.print(table(found))
    return 0


def table(found: dict[str, Any]) -> Table:
    """Return the scores as a table, with a row for each part; columns without a value are left out."""
    forms = {"samples": "{:,}", "loss": "{:.4g}", "accuracy": "{:.2%}", "top5_accuracy": "{:.2%}"}
    shown = {key: form for key, form in forms.items() if any(found.get(f"{part}_{key}") is not None for part in PARTS)}
    made = Table("", *(key.replace("top5_accuracy", "top 5") for key in shown), box=box.SIMPLE, pad_edge=False)
    for part, name in PARTS.items():
        if f"{part}_samples" in found:
            cells = [(form, found[f"{part}_{key}"]) for key, form in shown.items()]
            made.add_row(name, *("" if value is None else form.format(value) for form, value in cells))
    return made
