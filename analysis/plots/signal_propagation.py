"""The figure of signal propagation at initialization: activations, correlations and gradients, layer by layer."""

from collections.abc import Mapping
from textwrap import fill
from typing import Any, Final

import numpy as np
from matplotlib.figure import Figure
from matplotlib.ticker import MaxNLocator

from structlearn.analysis.style import GREY, PAGE_WIDTH, PALETTE, figure_style

PANEL_TITLES: Final = {
    "q": "q: mean square of the outputs",
    "correlation": "correlation of two inputs",
    "chi": "chi: squared gradient over that of the next layer",
    "gradient": "norm of the weights' gradient",
}


def propagation_figure(report: Mapping[str, Any], title: str) -> Figure:
    """Draw a panel for each measurement, with the warnings below; a ring marks the output layer.

    Args:
        report: A report as plain values: `layers` and `warnings`.
        title: The text above the panels.
    """
    positions = np.arange(1, len(report["layers"]) + 1)
    note = "\n".join(fill(text, 140) for text in report["warnings"])
    with figure_style():
        figure = Figure(figsize=(PAGE_WIDTH, 4.2 + 0.12 * len(note.splitlines())), layout="constrained")
        for axes, (key, name) in zip(figure.subplots(2, 2, sharex=True).flat, PANEL_TITLES.items(), strict=True):
            values = np.array([row[key] for row in report["layers"]], dtype=float)
            if key == "correlation":
                axes.set_ylim(min([0.0, *values[values < 0]]) - 0.05, 1.05)
            else:
                values[values <= 0] = np.nan
                known = [*values[np.isfinite(values)], *[1.0] * (key == "chi")] or [1.0]
                axes.set(yscale="log", ylim=(min(known) / 4, max(known) * 4))  # a flat line looks flat
            if key == "chi":
                axes.axhline(1, color=GREY, linewidth=0.6)
            last = -2 if key == "chi" else -1  # the last chi is a ratio to the output layer
            axes.plot(positions[:last], values[:last], color=PALETTE[0], marker="o" if len(positions) <= 60 else "")
            axes.plot(positions[last:], values[last:], "o", color=PALETTE[0], fillstyle="none", markersize=5)
            axes.set_title(name, loc="left")
            axes.xaxis.set_major_locator(MaxNLocator(integer=True))
        for axes in figure.axes[2:]:
            axes.set_xlabel("layer (ring: decided by the output layer)")
        figure.suptitle(f"At the start: {title}", fontsize=8, parse_math=False)
        if note:
            figure.supxlabel(note, fontsize=6.5, color=PALETTE[1], parse_math=False)
        return figure
