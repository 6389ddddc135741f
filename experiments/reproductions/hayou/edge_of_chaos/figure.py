"""Make the tables and figures of the edge of chaos and of residual scales from the kept results.

python experiments/reproductions/hayou/edge_of_chaos/figure.py
"""

from pathlib import Path

import numpy as np
import pandas as pd
from matplotlib.colors import LogNorm
from matplotlib.figure import Figure
from matplotlib.ticker import NullLocator

from structlearn.analysis.experiment import parse_figure_folders, publish_results
from structlearn.analysis.style import GREY, PAGE_WIDTH, figure_style, line_style

STARTS = {"edge": "edge", "ordered": "10 % below", "chaotic": "10 % above", "he": "he"}
SHOWN = 1e-3
"""Least growth that is drawn where it is."""


def geometric(values: pd.Series) -> float:
    return float(np.exp(np.log(values).mean()))


def growth_table(growth: pd.DataFrame) -> pd.DataFrame:
    """Return a row for each activation."""
    rows = []
    for name, mine in growth.groupby("activation", sort=False):
        he, edge = (mine[mine.start == start] for start in ("he", "edge"))
        rows.append(
            {
                "activation": name,
                "he: chi at q = 1": f"{he.chi.iloc[0]:.2f}",
                "expected from it": f"{he.chi.iloc[0] ** he.layers.iloc[0]:.3g}",
                "he, measured": f"{geometric(he.growth):.3g}",
                "edge, measured": f"{geometric(edge.growth):.2f}",
            }
        )
    return pd.DataFrame(rows)


def growth_figure(growth: pd.DataFrame) -> Figure:
    """Draw each seed's growth, a row for each activation."""
    names = list(growth.activation.unique())
    with figure_style():
        made = Figure(figsize=(PAGE_WIDTH * 0.7, 2.7), layout="constrained")
        axes = made.subplots()
        axes.axvline(1, color=GREY, linewidth=0.6)
        for place, start in enumerate(("edge", "he")):
            mine, line = growth[growth.start == start], line_style(place)
            heights = mine.activation.map(names.index) + 0.15 - 0.3 * place
            axes.plot(mine.growth.clip(lower=SHOWN), heights, line.marker, c=line.colour, alpha=0.7, label=start)
            for name, far in mine[mine.growth < SHOWN].groupby("activation"):
                text = f"far to the left: {geometric(far.growth):.0e}"
                axes.text(1.4 * SHOWN, names.index(name) - 0.15, text, c=line.colour, va="center", fontsize=6.5)
        axes.set(xscale="log", xlabel=f"factor on the squared gradient over {growth.layers.iloc[0]} layers")
        axes.set_yticks(range(len(names)), names)
        axes.invert_yaxis()
        axes.legend(loc="upper right")
    return made


def edge_figure(plane: pd.DataFrame, edges: pd.DataFrame, correlations: pd.DataFrame) -> Figure:
    """Draw chi with the edge in the upper row, and 1 - c against depth in the lower one."""
    with figure_style():
        made = Figure(figsize=(PAGE_WIDTH, 4.6), layout="constrained")
        upper, lower = made.subfigures(2)
        panels = upper.subplots(1, plane.activation.nunique(), sharey=True, squeeze=False)[0]
        for axes, (name, mine) in zip(panels, plane.groupby("activation", sort=False), strict=True):
            chi = mine.pivot_table(index="weight", columns="bias", values="chi")
            mesh = axes.pcolormesh(chi.columns, chi.index, chi, norm=LogNorm(0.5, 2), cmap="RdBu_r", rasterized=True)
            edge = edges[edges.activation == name]
            axes.plot(edge.bias, edge.weight.where(edge.slope < 1), "k-", label="edge, stable")
            axes.plot(edge.bias, edge.weight.where(edge.slope >= 1), "k:", label="edge, unstable")
            axes.set(title=name, xlabel="deviation of biases", ylim=(chi.index[0], chi.index[-1]))
            axes.grid(visible=False)
        panels[0].set_ylabel("deviation of weights × √fan_in")
        panels[-1].legend(loc="lower right", frameon=True)
        bar = upper.colorbar(mesh, ax=panels, label="chi in deep layers", ticks=[0.5, 0.7, 1, 1.4, 2], format="{x:g}")
        bar.ax.yaxis.set_minor_locator(NullLocator())
        panels = lower.subplots(1, correlations.activation.nunique(), sharey=True, squeeze=False)[0]
        for axes, (name, mine) in zip(panels, correlations.groupby("activation", sort=False), strict=True):
            law = "9π² / 2l²" if name == "relu" else f"{mine.closed.iloc[0]:.2f} / l"
            axes.plot(mine.layer, mine.infinite, c=line_style(0).colour, label="infinite width")
            axes.plot(mine.layer, mine.closed, c="k", ls=line_style(1).dash, linewidth=0.8, label=law)
            axes.plot(mine.layer, mine.drawn, "o", c=line_style(1).colour, ms=2.2, label="drawn networks")
            axes.set(title=f"{name} on the edge", xscale="log", yscale="log", xlabel="layer l", ylim=(5e-6, 2))
            axes.legend(loc="lower left")
        panels[0].set_ylabel("1 − correlation of two inputs")
    return made


def chosen(runs: pd.DataFrame) -> pd.DataFrame:
    """Return the runs of all seeds at the rates that validate best with seed 0."""
    keys, first = ["activation", "layers", "start"], runs[runs.seed == 0]
    return runs.merge(first.loc[first.groupby(keys).valid.idxmax(), [*keys, "rate"]])


def accuracy_table(runs: pd.DataFrame, *, rates: bool) -> pd.DataFrame:
    """Return the mean test accuracy in % with half its range: a row for each depth, a column for each start."""
    rows = []
    for (name, layers), both in chosen(runs).groupby(["activation", "layers"]):
        row = {"activation": name, "layers": str(layers)}
        for start in runs.start.unique():
            mine = both[both.start == start]
            rate = f" ({mine.rate.iloc[0]:g})" if rates else ""
            spread = (mine.test.max() - mine.test.min()) / 2
            row[STARTS.get(start, start)] = f"{100 * mine.test.mean():.1f} ± {100 * spread:.1f}{rate}"
        rows.append(row)
    return pd.DataFrame(rows)


def depth_figure(runs: pd.DataFrame) -> Figure:
    """Draw the test accuracy against depth, with bars from the lowest seed to the highest."""
    groups = chosen(runs).groupby("activation")
    with figure_style():
        made = Figure(figsize=(PAGE_WIDTH / 2 * len(groups), 2.6), layout="constrained")
        for axes, (name, both) in zip(made.subplots(1, len(groups), squeeze=False)[0], groups, strict=True):
            for place, (start, label) in enumerate(STARTS.items()):
                test, line = (100 * both.test[both.start == start]).groupby(both.layers), line_style(place)
                mean, at = test.mean(), test.mean().index * 1.02 ** (place - 1.5)
                axes.plot(at, mean, c=line.colour, ls=line.dash, marker=line.marker, label=label)
                axes.vlines(at, test.min(), test.max(), color=line.colour, linewidth=0.8)
            axes.set(xscale="log", xlabel=f"hidden layers of {name}", ylabel="test accuracy, %", ylim=(0, 90))
            axes.set_xticks(mean.index, map(str, mean.index))
            axes.xaxis.set_minor_locator(NullLocator())
            axes.legend(loc="lower left")
    return made


def residual_figure(residual: pd.DataFrame) -> Figure:
    """Draw the first layer's gradient against the number of blocks, without and with BatchNorm."""
    with figure_style():
        made = Figure(figsize=(PAGE_WIDTH, 2.5), layout="constrained")
        for axes, (normalised, both) in zip(made.subplots(1, 2), residual.groupby("normalised"), strict=True):
            for place, (scale, mine) in enumerate(both.groupby("scale", sort=False)):
                mean, line = mine.groupby("blocks").gradient.agg(geometric), line_style(place)
                axes.plot(mean.index, mean, c=line.colour, ls=line.dash, marker=line.marker, label=scale)
            title = "y + a W relu(BatchNorm(y))" if normalised else "y + a W relu(y)"
            axes.set(title=title, xscale="log", yscale="log", xlabel="blocks", ylabel="norm of the first gradient")
            axes.set_xticks(mean.index, map(str, mean.index))
            axes.xaxis.set_minor_locator(NullLocator())
            axes.set_ylim(bottom=1 if normalised else None)
            axes.legend(title="residual_scale", loc="upper left")
    return made


def residual_table(residual: pd.DataFrame) -> pd.DataFrame:
    """Return the first layer's gradient for each kind and number of blocks."""
    means = residual.pivot_table("gradient", ["normalised", "blocks"], "scale", geometric, sort=False)
    return means.map("{:.3g}".format).reset_index().rename_axis(columns=None).astype(str)


def main() -> None:
    results, out = parse_figure_folders(__doc__, Path(__file__).parent)
    growth, plane, edges, correlations, residual, depths, defaults = (
        pd.read_csv(results / f"{name}.csv")
        for name in ("growth", "plane", "edges", "correlations", "residual", "depths", "defaults")
    )
    tables = {
        "table-growth": growth_table(growth),
        "table-depths": accuracy_table(depths, rates=True),
        "table-defaults": accuracy_table(defaults, rates=False),
        "table-residual": residual_table(residual),
    }
    figures = {
        "growth": growth_figure(growth),
        "edge": edge_figure(plane, edges, correlations),
        "depths": depth_figure(depths),
        "residual": residual_figure(residual),
    }
    publish_results(tables, figures, out)


if __name__ == "__main__":
    main()
