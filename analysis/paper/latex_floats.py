"""The files of a table or a figure: a LaTeX float with its caption and label, and what stands beside it."""

import re
from collections.abc import Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Final, Literal

import pandas as pd

from structlearn.analysis.paper.private_paths import hide_folders
from structlearn.analysis.report_options import OptionError
from structlearn.analysis.style import render_figure
from structlearn.analysis.table_writers import csv_text, escape_tex

if TYPE_CHECKING:
    from matplotlib.figure import Figure

WIDE_INCHES: Final = 5
"""A wider figure spans both columns of a page, and has its panels side by side."""


def figure_files(file: Path, figure: "Figure", caption: str, numbers: pd.DataFrame | None) -> dict[str, bytes]:
    """Return the float, the PDF `file` and the numbers of a figure, by their names. Raises OptionError."""
    included = f"{file.parent.name}/{file.name}" if file.is_absolute() else file.as_posix()
    if re.search(r'[%#{}\\^"]', included) or not included.isprintable():
        raise OptionError(f'--out: LaTeX cannot include {included!r}; give a path without % # {{ }} \\ ^ and "')
    body = [rf"\includegraphics[width=\linewidth]{{{included}}}"]
    text = float_text(file, "figure", body, caption, wide=figure.get_figwidth() > WIDE_INCHES)
    files = {f"{file.stem}.tex": text.encode(), file.name: render_figure(figure, "pdf")}
    if numbers is not None:
        files[f"{file.stem}.csv"] = csv_text(numbers).encode()
    return files


def float_text(file: Path, kind: Literal["table", "figure"], body: Sequence[str], caption: str, *, wide: bool) -> str:
    """Return a float, whose label is made of its folder and its name. A `wide` one spans both columns of a page."""
    environment = f"{kind}*" if wide else kind
    described = [rf"\caption{{{escape_tex(caption)}}}", rf"\label{{{kind[:3]}:{label_name(file)}}}"]
    content = [*described, r"\smallskip", *body] if kind == "table" else [*body, *described]
    lines = [rf"\begin{{{environment}}}[tbp]", r"\centering", *content, rf"\end{{{environment}}}"]
    return "\n".join(lines) + "\n"


def label_name(file: Path) -> str:
    """Return what a file's label has after its prefix."""
    return re.sub(r"[^A-Za-z0-9]+", "-", f"{file.parent.name}-{file.stem}").strip("-")


def comment_lines(sentences: Sequence[str]) -> str:
    """Return sentences that LaTeX does not print, and that the author can copy into the text."""
    return "".join(f"% {escape_tex(hide_folders(sentence))}\n" for sentence in sentences)


def capitalize_first(text: str) -> str:
    """Begin a heading or a sentence with a capital, and keep the other letters, as in FLOPs."""
    return text[:1].upper() + text[1:]
