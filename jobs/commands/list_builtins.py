"""``structlearn models``, ``data`` and ``studies``: list the built-in models, datasets and studies."""

import json
import sys
from collections.abc import Sequence
from dataclasses import asdict

from rich.console import Console
from rich.table import Table
from rich.text import Text

from structlearn.hpc.config.catalog import DatasetEntry, list_datasets, list_models
from structlearn.hpc.runtime.console import SafeOutput, print_line
from structlearn.jobs.studies.catalog import describe_study, study_files


def print_models(*, as_json: bool) -> int:
    """Print the built-in models; return 0."""
    found = list(list_models())
    if as_json:
        print_line(json.dumps({"models": [asdict(each) for each in found]}), sys.stdout)
        return 0
    _print_table(("model.name", "what it is", "takes"), [(each.name, each.about, each.takes) for each in found])
    print_line("structlearn train --model.name NAME --print-config   shows the keys of one", sys.stdout)
    return 0


def print_datasets(*, as_json: bool) -> int:
    """Print the datasets, with the location of their files or the folders that were searched; return 0."""
    found = list(list_datasets())
    if as_json:
        print_line(json.dumps({"data": [asdict(each) for each in found]}), sys.stdout)
        return 0
    _print_table(
        ("data.name", "what it is", "files"), [(each.name, each.about, _file_location(each)) for each in found]
    )
    for each in found:
        if each.found is False:
            places = f" in {' or '.join(each.looked_in)}" if each.looked_in else ""
            print_line(f"{each.name} needs {each.needs}, not found{places}; {each.advice}", sys.stdout)
    return 0


def print_studies(*, as_json: bool) -> int:
    """Print the sources' studies; return 0."""
    studies = [describe_study(path) for path in study_files().values()]
    if as_json:
        print_line(json.dumps([asdict(study) for study in studies]), sys.stdout)
        return 0
    rows = [
        (
            study.name,
            study.source,
            study.table,
            study.data,
            f"up to {study.runs}" if study.climbs else str(study.runs),
            f"{study.hours:,g} {study.device}",
        )
        for study in studies
    ]
    _print_table(("name", "source", "table", "data", "runs", "hours"), rows)
    print_line(
        "GPU hours are estimated for an A100, from FLOPs and guessed stopping epochs, and may be off threefold or more",
        sys.stdout,
    )
    print_line("structlearn init --study NAME   writes the sweep file of one, and its published values", sys.stdout)
    return 0


def _file_location(data_set: DatasetEntry) -> str:
    """Return the location of a dataset's files, for the table."""
    if data_set.found is None:
        return f"yours: {data_set.needs.partition(':')[0]}"
    return (data_set.folder or data_set.needs) if data_set.found else "not found"


def _print_table(head: Sequence[str], rows: Sequence[Sequence[str]]) -> None:
    if sys.stdout is None:
        return
    table = Table(box=None, pad_edge=False, header_style="bold")
    for number, title in enumerate(head):
        table.add_column(title, overflow="fold", no_wrap=not number)
    for row in rows:
        table.add_row(*map(Text, row))
    width = None if sys.stdout.isatty() else 120
    Console(file=SafeOutput(sys.stdout), width=width, highlight=False).print(table)  # type: ignore[arg-type]
