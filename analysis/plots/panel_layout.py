"""Lay out figures of any width: a heading, full rows of panels, and a panel of confidence intervals."""

from collections.abc import Iterable, Sequence

import numpy as np
from matplotlib.axes import Axes
from matplotlib.figure import Figure
from matplotlib.gridspec import SubplotSpec
from matplotlib.ticker import MaxNLocator

from structlearn.analysis.plots.drawing import CHARS_PER_INCH, LINE_HEIGHT, escape_math, grow_figure, wrap_label
from structlearn.analysis.style import PAGE_WIDTH, PALETTE


def make_figure(width: float, height: float, title: str = "", note: str = "") -> Figure:
    """Return an empty figure with `height` inches of room below a title and an explanatory note."""
    heading = "\n".join(wrap_label(text, int(CHARS_PER_INCH * width), "; ") for text in (title, note) if text)
    figure = Figure(figsize=(width, height + 0.1 + LINE_HEIGHT * len(heading.splitlines())), layout="constrained")
    if heading:
        figure.suptitle(escape_math(heading), x=0.01, ha="left", fontsize=7.5)
    return figure


def placeholder_figure(text: str) -> Figure:
    """Return a figure that only says why there is nothing to draw."""
    figure = Figure(figsize=(PAGE_WIDTH, 1.0))
    figure.text(0.5, 0.5, text, ha="center", va="center", color="#666666")
    return figure


def add_panel_grid(
    figure: Figure, count: int, abreast: int, height: float, place: SubplotSpec | None = None
) -> list[list[Axes]]:
    """Add panels in rows of about equal length. Each row spans the figure, which grows by the rows' height.

    Args:
        figure: A figure from `make_figure`.
        count: The number of panels.
        abreast: The maximum number of panels per row.
        height: The height of a row in inches.
        place: The part of the figure to fill; by default all of it.
    """
    lengths = [len(row) for row in np.array_split(range(count), -(-count // abreast))]
    grow_figure(figure, height * len(lengths))
    rows = figure.add_gridspec(len(lengths)) if place is None else place.subgridspec(len(lengths), 1)
    cells = [rows[row].subgridspec(1, length) for row, length in enumerate(lengths)]
    return [[figure.add_subplot(row[column]) for column in range(row.ncols)] for row in cells]


def draw_intervals(
    axes: Axes, labels: Sequence[str], values: np.ndarray, clear: Iterable[bool], texts: list[str]
) -> float:
    """Draw a point with its interval in each row, and a line at zero; return the height of the rows in inches.

    Args:
        axes: The panel.
        labels: The text to the left of each row.
        values: Estimate, lower bound and upper bound, of shape (rows, 3).
        clear: Which points are filled.
        texts: The text to the right of each row.
    """
    positions = np.arange(len(labels))
    inches = axes.figure.bbox.width / axes.figure.dpi
    wrapped = [escape_math(wrap_label(label, int(0.4 * CHARS_PER_INCH * inches))) for label in labels]
    axes.axvline(0, color="#444444", linewidth=0.7)
    axes.hlines(positions, values[:, 1], values[:, 2], color=PALETTE[0])
    faces = [PALETTE[0] if each else "white" for each in clear]
    axes.scatter(values[:, 0], positions, 20, faces, edgecolors=PALETTE[0], linewidths=1, zorder=3)
    axes.set_yticks(positions, wrapped)
    axes.set_ylim(len(labels) - 0.5, -0.5)
    axes.tick_params(axis="y", length=0)
    axes.xaxis.set_major_locator(MaxNLocator(5, steps=[1, 2, 5, 10]))
    axes.spines["left"].set_visible(False)
    for position, text in enumerate(texts):
        axes.text(1.02, position, text, transform=axes.get_yaxis_transform(), va="center", fontsize=7)
    return len(labels) * (0.07 + LINE_HEIGHT * max(len(label.splitlines()) for label in wrapped))
