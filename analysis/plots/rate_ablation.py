"""The figure of pruning by learning rate (Wolinski 2020, figure 2.4), from the rows of ``structlearn ablate``."""

from collections.abc import Mapping, Sequence
from itertools import pairwise
from typing import Any, Final

import pandas as pd
from matplotlib.axes import Axes
from matplotlib.cm import ScalarMappable
from matplotlib.colors import BoundaryNorm, ListedColormap
from matplotlib.figure import Figure
from matplotlib.lines import Line2D
from matplotlib.patches import Patch
from matplotlib.ticker import LogLocator, NullLocator

from structlearn.analysis.style import PAGE_WIDTH, PALETTE, figure_style

FILLING_TITLES: Final = {"zero": "zero", "noise": "Gaussian noise", "initial": "initial values"}
_POINTS: Final = (0, 1, 2, 5, 10, 20, 40)
_COLOURS: Final = ("#F3F0F7", "#DCD3EA", "#BFAEDA", "#A088C6", "#8161B0", "#613A94", "#3F1269")
"""White to purple, as in the source. The lightness falls evenly, so that a gray print shows the same."""
_BOX: Final[dict[str, Any]] = {"facecolor": "none", "edgecolor": PALETTE[1], "linewidth": 0.9}
_CROSS: Final[dict[str, Any]] = {"marker": "x", "color": PALETTE[1], "markersize": 4, "linestyle": "none"}


def ablation_figure(rows: Sequence[Mapping[str, Any]]) -> Figure:
    """Draw a panel for each filling, with a bar over the learning rates for each layer."""
    frame = pd.DataFrame(rows)
    places = sorted(set(frame["place"]))
    with figure_style():
        figure = Figure(figsize=(PAGE_WIDTH, max(3.35, 0.15 * len(places))), layout="constrained")
        panels = figure.subplots(1, len(FILLING_TITLES), sharey=True, sharex=True)
        colours = ScalarMappable(BoundaryNorm(_POINTS, len(_COLOURS), extend="max"), ListedColormap(_COLOURS))
        for axes, (filling, title) in zip(panels, FILLING_TITLES.items(), strict=True):
            for place in places:
                steps = [row for row in rows if row["filling"] == filling and row["place"] == place]
                _draw_layer(axes, place, steps, colours)
            axes.set(xscale="log", title=title, xlabel="learning rate of the units")
            axes.set_xlim(frame["low"].min(), frame["high"].max())
            axes.xaxis.set_major_locator(LogLocator(numticks=10))
            axes.xaxis.set_minor_locator(NullLocator())
            axes.grid(visible=False)
            axes.tick_params(axis="y", length=0)
            axes.spines["left"].set_visible(False)
        panels[0].set(ylabel="layer", yticks=places, ylim=(0.4, places[-1] + 0.6))
        bar = figure.colorbar(colours, ax=panels, label="accuracy lost, points", ticks=_POINTS, pad=0.015, aspect=30)
        bar.ax.spines["outline"].set_visible(False)
        signs = {"less than 1 point lost with the fewest units": Patch(**_BOX), "with none": Line2D([], [], **_CROSS)}
        figure.legend(signs.values(), signs.keys(), loc="outside lower center", ncols=2)
    return figure


def _draw_layer(axes: Axes, place: int, steps: Sequence[Mapping[str, Any]], colours: ScalarMappable) -> None:
    """Draw what each step cuts off in the color of the accuracy that is lost from then on."""
    for before, after in pairwise(steps):
        if after["low"] > before["low"]:
            low, high = before["low"], min(after["low"], before["high"])
        else:
            low, high = max(after["high"], before["low"]), before["high"]
        axes.barh(place, high - low, left=low, height=0.8, color=colours.to_rgba(after["lost"]), linewidth=0)
    harmless = [step for step in steps if step["lost"] < 1]
    if not harmless:  # frozen units lie outside even the whole interval
        return
    narrowest = harmless[-1]
    if narrowest["units"]:
        axes.barh(place, narrowest["high"] - narrowest["low"], left=narrowest["low"], height=0.8, **_BOX)
    else:
        axes.plot((steps[0]["low"] * steps[0]["high"]) ** 0.5, place, **_CROSS)
