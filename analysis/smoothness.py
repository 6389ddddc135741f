"""The figure of how loss and gradient change along the gradient, over the steps of runs."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

import numpy as np
from matplotlib.ticker import LogFormatter

from structlearn.analysis.curves import Looks
from structlearn.analysis.draw import legend
from structlearn.analysis.panels import grid, sheet
from structlearn.analysis.style import WIDTH, look, style

if TYPE_CHECKING:
    import pandas as pd
    from matplotlib.figure import Figure

BANDS: Final = 4
"""Maximum number of settings to draw; later ones are omitted."""
_PANELS: Final = {
    "loss after a step": ("loss_low", "loss_high"),
    "change of the gradient": ("change_low", "change_high"),
    "that change / length of the step": ("smoothness", "smoothness"),
}


class _Numbers(LogFormatter):
    """Label the same ticks as matplotlib's log formatter, but as plain numbers."""

    def __call__(self, x: float, pos: int | None = None) -> str:
        return f"{x:g}" if super().__call__(x, pos) else ""


def smoothness_figure(rows: pd.DataFrame, title: str = "", width: float = WIDTH) -> Figure:
    """Draw a band for each setting, from the lowest to the highest value among the rates; the median over seeds.

    Args:
        rows: Rows of `Records.smoothness`, with the name of their setting in a column `group`.
        title: The text above the panels.
        width: In inches.
    """
    looks = {group: look(place) for place, group in enumerate(rows["group"].unique()[:BANDS])}
    columns = list(dict.fromkeys(name for names in _PANELS.values() for name in names))
    values = rows[columns].where(np.isfinite(rows[columns]) & (rows[columns] > 0))
    medians = values.groupby([rows["group"], rows["step"]]).median()
    with style():
        figure = sheet(width, 0, title, "bands: from the lowest to the highest of half to four times the learning rate")
        cells = [axes for row in grid(figure, len(_PANELS), 3 if width > 5 else 1, 2.4) for axes in row]
        for axes, (label, (low, high)) in zip(cells, _PANELS.items(), strict=True):
            for group, own in looks.items():
                part = medians.loc[group]
                axes.fill_between(part.index, part[low], part[high], color=own.colour, alpha=0.25, linewidth=0)
                marker = own.marker if len(part) == 1 else ""
                axes.plot(part.index, part[high], color=own.colour, linestyle=own.dash, marker=marker, linewidth=0.9)
            if medians[high].notna().any():
                axes.set_yscale("log")
                axes.yaxis.set_major_formatter(_Numbers())
                axes.yaxis.set_minor_formatter(_Numbers(minor_thresholds=(2, 0.5)))
            axes.set(xlabel="step", ylabel=label)
        legend(figure, None, Looks({}, list(looks.items())), cells)
        return figure
