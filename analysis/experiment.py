"""Helpers for the scripts in `experiments/`: parse options, save measurements, and publish tables and figures."""

import argparse
from collections.abc import Mapping
from pathlib import Path
from typing import TYPE_CHECKING

import pandas as pd

from structlearn.analysis.table_writers import write_table

if TYPE_CHECKING:
    from matplotlib.figure import Figure


def make_run_parser(doc: str | None, here: Path) -> argparse.ArgumentParser:
    """Return the argument parser of a script that trains: its FILE.yaml, and the output folder (``--results``).

    Args:
        doc: The script's docstring, for ``--help``.
        here: The experiment's folder; ``small.yaml`` and ``results`` in it are the defaults.
    """
    arguments = _make_parser(doc)
    arguments.add_argument("file", type=Path, nargs="?", default=here / "small.yaml")
    arguments.add_argument("--results", type=Path, default=here / "results")
    return arguments


def parse_figure_folders(doc: str | None, here: Path) -> tuple[Path, Path]:
    """Parse a figure script's command line; return its input (``--results``) and output (``--out``) folders.

    Args:
        doc: The script's docstring, for ``--help``.
        here: The experiment's folder; ``results`` in it is the default for both.
    """
    arguments = _make_parser(doc)
    arguments.add_argument("--results", type=Path, default=here / "results")
    arguments.add_argument("--out", type=Path, default=here / "results")
    parsed = arguments.parse_args()
    return parsed.results, parsed.out


def save_measurements(frames: Mapping[str, pd.DataFrame], results: Path) -> None:
    """Write each frame to `NAME.csv`, with six significant digits."""
    results.mkdir(parents=True, exist_ok=True)
    for name, frame in frames.items():
        frame.to_csv(results / f"{name}.csv", index=False, float_format="%.6g", lineterminator="\n")


def publish_results(tables: Mapping[str, pd.DataFrame], figures: "Mapping[str, Figure]", out: Path) -> None:
    """Write each table as `NAME.md` and each figure as `NAME.png`; print the tables."""
    for name, table in tables.items():
        write_table(table, out, name, formats=["md"])
        print((out / f"{name}.md").read_text(encoding="utf-8"))  # noqa: T201 - what a script shows
    from structlearn.analysis.style import render_figure  # here, so that training scripts do not wait for matplotlib

    out.mkdir(parents=True, exist_ok=True)
    for name, figure in figures.items():
        (out / f"{name}.png").write_bytes(render_figure(figure, "png"))


def publish(tables: Mapping[str, pd.DataFrame], figures: "Mapping[str, Figure]", out: Path) -> None:
    """Like :func:`publish_results`, but also write each table as CSV and TeX, and each figure as PDF."""
    for name, table in tables.items():
        write_table(table, out, name)
        print((out / f"{name}.md").read_text(encoding="utf-8"))  # noqa: T201 - what a script shows
    from structlearn.analysis.style import save  # here, so that training scripts do not wait for matplotlib

    for name, figure in figures.items():
        save(figure, out, name)


def _make_parser(doc: str | None) -> argparse.ArgumentParser:
    return argparse.ArgumentParser(description=doc, formatter_class=argparse.RawDescriptionHelpFormatter)
