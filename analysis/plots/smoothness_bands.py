"""The figure of how loss and gradient change along the gradient, over the steps of runs."""

from typing import Final

import numpy as np
import pandas as pd
from matplotlib.figure import Figure
from matplotlib.ticker import LogFormatter

from structlearn.analysis.plots.drawing import draw_legend
from structlearn.analysis.plots.mean_curves import LegendStyles, line_styles
from structlearn.analysis.plots.panel_layout import add_panel_grid, make_figure
from structlearn.analysis.style import PAGE_WIDTH, figure_style

MAX_BANDS: Final = 4
"""Maximum number of settings to draw; later ones are omitted."""
_PANEL_COLUMNS: Final = {
    "loss after a step": ("loss_low", "loss_high"),
    "change of the gradient": ("change_low", "change_high"),
    "that change / length of the step": ("smoothness", "smoothness"),
}


class _PlainLogFormatter(LogFormatter):
    """Label the same ticks as matplotlib's log formatter, but as plain numbers."""

    def __call__(self, x: float, pos: int | None = None) -> str:
        return f"{x:g}" if super().__call__(x, pos) else ""


def smoothness_figure(rows: pd.DataFrame, title: str = "", width: float = PAGE_WIDTH) -> Figure:
    """Draw a band for each setting, from the lowest to the highest value among the rates; the median over seeds.

    Args:
        rows: Rows of `Records.smoothness`, with the name of their setting in a column `group`.
        title: The text above the panels.
        width: In inches.
    """
    looks = dict(list(line_styles(rows).items())[:MAX_BANDS])
    columns = list(dict.fromkeys(name for names in _PANEL_COLUMNS.values() for name in names))
    values = rows[columns].where((rows[columns] > 0) & (rows[columns] < np.inf))
    medians = values.groupby([rows["group"], rows["step"]]).median()
    with figure_style():
        figure = make_figure(
            width, 0, title, "bands: from the lowest to the highest of half to four times the learning rate"
        )
        cells = [
            axes for row in add_panel_grid(figure, len(_PANEL_COLUMNS), 3 if width > 5 else 1, 2.4) for axes in row
        ]
        for axes, (label, (low, high)) in zip(cells, _PANEL_COLUMNS.items(), strict=True):
            for group, curve_style in looks.items():
                part = medians.loc[group]
                axes.fill_between(part.index, part[low], part[high], color=curve_style.colour, alpha=0.25, linewidth=0)
                marker = curve_style.marker if len(part) == 1 else ""
                axes.plot(
                    part.index,
                    part[high],
                    color=curve_style.colour,
                    linestyle=curve_style.dash,
                    marker=marker,
                    linewidth=0.9,
                )
            if medians[high].notna().any():
                axes.set_yscale("log")
                axes.yaxis.set_major_formatter(_PlainLogFormatter())
                axes.yaxis.set_minor_formatter(_PlainLogFormatter(minor_thresholds=(2, 0.5)))
            axes.set(xlabel="step", ylabel=label)
        draw_legend(figure, None, LegendStyles({}, list(looks.items())), cells)
        return figure
