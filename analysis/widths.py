"""Figures of the layer widths of pruned networks, epoch by epoch."""

from __future__ import annotations

from itertools import islice
from typing import TYPE_CHECKING

import numpy as np
from matplotlib import colormaps
from matplotlib.cm import ScalarMappable
from matplotlib.colors import ListedColormap, Normalize, to_hex

from structlearn.analysis.curves import FEW, Looks, averaged
from structlearn.analysis.draw import LETTERS, LINE, finish, legend, plain, strip, wrap
from structlearn.analysis.groups import grouped
from structlearn.analysis.panels import grid, sheet
from structlearn.analysis.style import WIDTH, Look, look, style

if TYPE_CHECKING:
    import pandas as pd
    from matplotlib.axes import Axes
    from matplotlib.figure import Figure

PANELS = 12
"""Maximum number of settings to draw; later ones are omitted."""
_STEEP = 20  # widths that span more than this factor are shown on a logarithmic scale


def layer_widths(structure: pd.DataFrame, runs: pd.DataFrame, *, title: str = "", width: float = WIDTH) -> Figure:
    """Plot each layer's width against the epoch, with one panel per setting, averaged over its finished runs.

    If a setting has fewer than two finished runs, its first run is drawn. Layers are distinguished by color: with a
    legend if there are few, otherwise with a color scale by depth.

    Args:
        structure: `Records.structure`, of one or more runs.
        runs: `Records.runs`.
        title: The text above the panels.
        width: Figure width in inches.
    """
    drawn = grouped(runs[runs["run"].isin(structure["run"])])
    settings = [(str(group), members) for group, members in islice(drawn.groupby("group", sort=False), PANELS)]
    columns = min(3 if width > 5 else 2, len(settings))
    width = width if columns > 1 else min(width, 4.2)
    headings = [plain(wrap(group, int(LETTERS * (width / columns - 0.35)))) for group, _ in settings]
    tables = [widths(structure, members) for _, members in settings]
    with style():
        figure = sheet(width, 0, title)
        rows = grid(figure, len(settings), columns, 1.6 + LINE * max(text.count("\n") for text in headings))
        cells = [axes for row in rows for axes in row]
        for axes, heading, table in zip(cells, headings, tables, strict=True):
            axes.sharey(cells[0])
            _panel(axes, table)
            axes.set_title(heading, loc="left", fontsize=7)
        for row in rows:
            row[0].set_ylabel("units")
        if max(table.to_numpy().max() for table in tables) > _STEEP * min(table.to_numpy().min() for table in tables):
            cells[0].set_yscale("log")  # of all panels: they share it
        else:
            cells[0].set_ylim(bottom=0)
        _legend(figure, cells, tables)
        return figure


def widths(structure: pd.DataFrame, members: pd.DataFrame) -> pd.DataFrame:
    """Return the layer widths of one setting, with epochs as rows and layers as columns in model order.

    Args:
        structure: `Records.structure`.
        members: The runs of one setting, from `group_runs`. The result is the mean over the finished ones, up to the
            last epoch that all of them have; if fewer than two have finished, it is the first run.
    """
    together = averaged(members) or members["run"].tolist()[:1]
    own = structure[structure["run"].isin(together)]
    layers = list(dict.fromkeys(own["layer"]))
    means = own.pivot_table(index="epoch", columns="layer", values="width", aggfunc="mean")[layers]
    counts = own.pivot_table(index="epoch", columns="layer", values="width", aggfunc="count")[layers]
    return means[(counts == len(together)).all(axis=1)]


def _looks(count: int) -> list[Look]:
    """Return a line style per layer; with many layers, colors from a scale by depth."""
    if count <= FEW:
        return [look(place) for place in range(count)]
    return [Look(to_hex(colormaps["viridis"](0.9 * place / (count - 1)))) for place in range(count)]


def _panel(axes: Axes, table: pd.DataFrame) -> None:
    """Draw one setting."""
    epoch = table.index.to_numpy()
    for layer, own in zip(table.columns, _looks(table.shape[1]), strict=True):
        axes.plot(
            epoch,
            table[layer].to_numpy(),
            color=own.colour,
            linestyle=own.dash,
            linewidth=1.3 if own.marker else 0.8,
            marker=own.marker or ("o" if len(epoch) == 1 else ""),
            markevery=max(1, round(len(epoch) / 8)),
            label=plain(str(layer)),
        )
    finish(axes, table.reset_index(), [str(layer) for layer in table.columns])


def _legend(figure: Figure, panels: list[Axes], tables: list[pd.DataFrame]) -> None:
    """Draw one legend if all panels have the same layers, else one in each. Many layers have a scale of colours."""
    if max(table.shape[1] for table in tables) > FEW:
        colours = ListedColormap(colormaps["viridis"](np.linspace(0, 0.9, 256)))
        bar = figure.colorbar(ScalarMappable(Normalize(0, 1), colours), strip(panels), label="layer", location="bottom")
        bar.set_ticks([0, 1], labels=["first", "last"])
    elif len({tuple(table.columns) for table in tables}) > 1:
        for axes in panels:
            axes.legend(loc="best")
    else:
        layers = tables[0].columns
        legend(figure, None, Looks({}, list(zip(layers, _looks(len(layers)), strict=True)), "layer"), panels)
