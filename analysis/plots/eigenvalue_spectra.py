"""The figure of eigenvalue spectra: each layer's sample eigenvalues and their cleaned estimates."""

from collections.abc import Mapping
from typing import Any, Final

import numpy as np
from matplotlib.axes import Axes
from matplotlib.figure import Figure

from structlearn.analysis.style import GREY, PAGE_WIDTH, PALETTE, figure_style

MAX_COLUMNS: Final = 3


def spectra_figure(found: Mapping[str, Any]) -> Figure:
    """Draw a panel for each layer; one alone is as wide as a column of a paper. Eigenvalues of 0 are left out.

    Args:
        found: What ``structlearn spectrum --json`` prints.
    """
    layers = found["layers"]
    columns = 2 if len(layers) == 4 else min(MAX_COLUMNS, len(layers))
    rows = -(-len(layers) // columns)
    with figure_style():
        figure = Figure(figsize=(PAGE_WIDTH if columns > 1 else PAGE_WIDTH / 2, 0.5 + 2.1 * rows), layout="constrained")
        for index, layer in enumerate(layers):
            axes = figure.add_subplot(rows, columns, index + 1)
            _draw_spectrum(axes, layer, found["estimator"])
            axes.set(xlabel="index", ylabel="" if index % columns else "eigenvalue")
        if figure.axes[0].lines:
            figure.axes[0].legend(loc="lower left")
        title = f"{found['title']}\n{found['of']} of {found['samples']:,} samples ({found['part']})"
        figure.suptitle(title, fontsize=8, parse_math=False)
        return figure


def _draw_spectrum(axes: Axes, layer: Mapping[str, Any], estimator: str) -> None:
    dead = f", {layer['dead']:,} dead" if layer["dead"] else ""
    axes.set_title(f"{layer['layer']}: {layer['features']:,} features{dead}", loc="left", parse_math=False)
    if not layer["rank"]:
        axes.text(0.5, 0.5, "all eigenvalues are 0", ha="center", transform=axes.transAxes)
        return
    last = np.cumsum(layer["count"])
    positions = np.stack([last - layer["count"] + 1, last], 1).ravel()  # equal eigenvalues are a level line
    lines = {"sample": ("sample", GREY, 2.8)} | {estimator: ("estimate", PALETTE[0], 1.1)}
    for label, (key, colour, width) in lines.items():
        values = np.repeat(layer[key], 2)
        marker = "o" if layer["rank"] <= 30 else ""
        axes.plot(positions[values > 0], values[values > 0], color=colour, linewidth=width, marker=marker, label=label)
    axes.set(xscale="log", yscale="log")
