"""Figures of the layer widths of pruned networks, epoch by epoch."""

from itertools import islice

import numpy as np
import pandas as pd
from matplotlib import colormaps
from matplotlib.axes import Axes
from matplotlib.cm import ScalarMappable
from matplotlib.colors import ListedColormap, Normalize, to_hex
from matplotlib.figure import Figure
from numpy.typing import NDArray

from structlearn.analysis.grouping import final_runs, group_runs
from structlearn.analysis.plots.drawing import (
    CHARS_PER_INCH,
    LINE_HEIGHT,
    add_colorbar_axes,
    draw_legend,
    escape_math,
    format_epoch_axes,
    wrap_label,
)
from structlearn.analysis.plots.mean_curves import MAX_DISTINCT_STYLES, LegendStyles, averaged_runs
from structlearn.analysis.plots.panel_layout import add_panel_grid, make_figure
from structlearn.analysis.style import PAGE_WIDTH, LineStyle, figure_style, line_style

MAX_PANELS = 12
"""Maximum number of settings to draw; later ones are omitted."""
_LOG_SCALE_RATIO = 20  # widths that span more than this factor are shown on a logarithmic scale


def layer_widths(structure: pd.DataFrame, runs: pd.DataFrame, *, title: str = "", width: float = PAGE_WIDTH) -> Figure:
    """Plot each layer's width against the epoch, with one panel per setting, averaged over its finished runs.

    If a setting has fewer than two finished runs, its first run is drawn. Layers are distinguished by color: with a
    legend if there are few, otherwise with a color scale by depth.

    Args:
        structure: `Records.structure`, of one or more runs.
        runs: `Records.runs`.
        title: The text above the panels.
        width: Figure width in inches.
    """
    runs = final_runs(runs)
    drawn = group_runs(runs[runs["run"].isin(structure["run"])])
    settings = [(str(group), members) for group, members in islice(drawn.groupby("group", sort=False), MAX_PANELS)]
    columns = min(3 if width > 5 else 2, len(settings))
    width = width if columns > 1 else min(width, 4.2)
    headings = [escape_math(wrap_label(group, int(CHARS_PER_INCH * (width / columns - 0.35)))) for group, _ in settings]
    tables = [mean_widths(structure, members) for _, members in settings]
    with figure_style():
        figure = make_figure(width, 0, title)
        rows = add_panel_grid(
            figure, len(settings), columns, 1.6 + LINE_HEIGHT * max(text.count("\n") for text in headings)
        )
        cells = [axes for row in rows for axes in row]
        for axes, heading, table in zip(cells, headings, tables, strict=True):
            axes.sharey(cells[0])
            _draw_width_panel(axes, table)
            axes.set_title(heading, loc="left", fontsize=7)
        for row in rows:
            row[0].set_ylabel("units")
        _set_width_scale(cells[0], np.concatenate([table.to_numpy().ravel() for table in tables]))  # all share it
        _draw_layer_legend(figure, cells, tables)
        return figure


def mean_widths(structure: pd.DataFrame, members: pd.DataFrame) -> pd.DataFrame:
    """Return the layer widths of one setting, with epochs as rows and layers as columns in model order.

    Args:
        structure: `Records.structure`.
        members: The runs of one setting, from `group_runs`. The result is the mean over the finished ones, up to the
            last epoch that all of them have; if fewer than two have finished, it is the first run.
    """
    together = averaged_runs(members) or members["run"].tolist()[:1]
    rows = structure[structure["run"].isin(together)]
    layers = list(dict.fromkeys(rows["layer"]))
    means = rows.pivot_table(index="epoch", columns="layer", values="width", aggfunc="mean")[layers]
    counts = rows.pivot_table(index="epoch", columns="layer", values="width", aggfunc="count")[layers]
    return means[(counts == len(together)).all(axis=1)]


def _set_width_scale(axes: Axes, widths: NDArray[np.float64]) -> None:
    """Choose a scale that shows all widths. Those of a removed block are 0."""
    if widths.max() <= _LOG_SCALE_RATIO * widths[widths > 0].min(initial=np.inf):
        axes.set_ylim(bottom=0)
    elif widths.all():
        axes.set_yscale("log")
    else:
        axes.set_yscale("symlog", linthresh=1, linscale=0.3)
        axes.set_ylim(bottom=0)


def _layer_styles(count: int) -> list[LineStyle]:
    """Return a line style per layer; with many layers, colors from a scale by depth."""
    if count <= MAX_DISTINCT_STYLES:
        return [line_style(index) for index in range(count)]
    return [LineStyle(to_hex(colormaps["viridis"](0.9 * index / (count - 1)))) for index in range(count)]


def _draw_width_panel(axes: Axes, table: pd.DataFrame) -> None:
    """Draw one setting."""
    epoch = table.index.to_numpy()
    for layer, curve_style in zip(table.columns, _layer_styles(table.shape[1]), strict=True):
        axes.plot(
            epoch,
            table[layer].to_numpy(),
            color=curve_style.colour,
            linestyle=curve_style.dash,
            linewidth=1.3 if curve_style.marker else 0.8,
            marker=curve_style.marker or ("o" if len(epoch) == 1 else ""),
            markevery=max(1, round(len(epoch) / 8)),
            label=escape_math(str(layer)),
        )
    format_epoch_axes(axes, table.reset_index(), [str(layer) for layer in table.columns])


def _draw_layer_legend(figure: Figure, panels: list[Axes], tables: list[pd.DataFrame]) -> None:
    """Draw one legend if all panels have the same layers, else one in each. Many layers have a scale of colours."""
    if max(table.shape[1] for table in tables) > MAX_DISTINCT_STYLES:
        colours = ListedColormap(colormaps["viridis"](np.linspace(0, 0.9, 256)))
        bar = figure.colorbar(
            ScalarMappable(Normalize(0, 1), colours), add_colorbar_axes(panels), label="layer", location="bottom"
        )
        bar.set_ticks([0, 1], labels=["first", "last"])
    elif len({tuple(table.columns) for table in tables}) > 1:
        for axes in panels:
            axes.legend(loc="best")
    else:
        layers = tables[0].columns
        draw_legend(
            figure, None, LegendStyles({}, list(zip(layers, _layer_styles(len(layers)), strict=True)), "layer"), panels
        )
