"""The table and the figure of this experiment, from its records.

python experiments/reproductions/others/noise_scale/figure.py [--results DIR] [--out DIR]
"""

from pathlib import Path

import numpy as np
import pandas as pd
from matplotlib.figure import Figure
from matplotlib.ticker import NullFormatter, StrMethodFormatter

from structlearn.analysis.experiment import parse_figure_folders, publish_results
from structlearn.analysis.plots.panel_layout import add_panel_grid, make_figure
from structlearn.analysis.style import PAGE_WIDTH, figure_style, line_style

HERE = Path(__file__).parent
OF_A_RANK = 8
CASE = ["momentum", "target"]


def fewest(search: pd.DataFrame) -> pd.DataFrame:
    """Return, for each case and batch, the rate with the fewest steps on average over the seeds, and these steps."""
    means = search.fillna({"steps": np.inf}).groupby([*CASE, "batch", "lr"], as_index=False).steps.mean()
    return means.loc[means.groupby([*CASE, "batch"]).steps.idxmin()]


def fitted(rows: pd.DataFrame) -> tuple[float, float]:
    """Return S and N of steps = S (1 + N / batch), by least squares of the logarithms."""
    scales = np.geomspace(1, 1e5, 2001)
    least = np.log(rows.steps.to_numpy()) - np.log1p(scales[:, None] / rows.batch.to_numpy())
    best = least.var(1).argmin()
    return float(np.exp(least[best].mean())), float(scales[best])


def cell(row: pd.Series) -> str:
    """Return a prediction in ranks, with its interval."""
    if np.isnan(row.noise_scale):
        return "too few steps"
    return "{:.3g} [{:.3g}, {:.3g}]".format(*(row[["noise_scale", "low", "high"]] / OF_A_RANK)).replace("inf", "∞")


def table(best: pd.DataFrame, predicted: pd.DataFrame) -> pd.DataFrame:
    """Return the measured ranks beside those predicted by each run."""
    lowest = predicted.groupby([*CASE, "batch"]).lr.transform("min") == predicted.lr
    predicted = predicted.assign(
        rate=np.where(lowest, "a quarter of the rate", "best rate"), cell=predicted.apply(cell, axis=1)
    )
    cells = predicted.groupby([*CASE, "rate", "batch"]).cell.agg("; ".join).unstack(["rate", "batch"])  # noqa: PD010
    cells = cells.sort_index(axis=1, ascending=[False, True])
    cells.columns = [f"batch {batch}, {rate}" for rate, batch in cells.columns]
    cells.insert(0, "measured", [f"{fitted(rows)[1] / OF_A_RANK:.0f}" for _, rows in best.groupby(CASE)])
    return cells.reset_index().rename(columns={"target": "loss"}).astype(str)


def figure(best: pd.DataFrame, predicted: pd.DataFrame) -> Figure:
    """Draw steps against ranks, with the fitted curve and the predictions of the runs at their best rates."""
    predicted = predicted[predicted.groupby([*CASE, "batch"]).lr.transform("max") == predicted.lr]
    with figure_style():
        note = "points: steps at the best rate; line: the fit; ring: its knee; crosses: knees that single runs predict"
        made = make_figure(PAGE_WIDTH, 0, "A perceptron on Fashion-MNIST, 8 images a rank", note)
        (cells,) = add_panel_grid(made, 2, 2, 2.6)
        for axes, (momentum, own) in zip(cells, best.groupby("momentum"), strict=True):
            for place, (target, rows) in enumerate(own.groupby("target")):
                (steps, scale), colour = fitted(rows), line_style(place).colour
                batches = np.geomspace(rows.batch.min(), 2 * rows.batch.max())
                told = predicted[(predicted.momentum == momentum) & (predicted.target == target)].noise_scale
                axes.plot(
                    rows.batch / OF_A_RANK,
                    rows.steps,
                    line_style(place).marker,
                    color=colour,
                    label=f"to the loss {target}",
                )
                axes.plot(batches / OF_A_RANK, steps * (1 + scale / batches), color=colour, linewidth=0.8)
                axes.plot(scale / OF_A_RANK, 2 * steps, "o", color=colour, fillstyle="none", markersize=9)
                axes.plot(told / OF_A_RANK, [2 * steps] * len(told), "x", color=colour, markersize=5)
            axes.set(xscale="log", yscale="log", xlabel="ranks", ylabel="steps", title=f"SGD, momentum {momentum:g}")
            for axis in (axes.xaxis, axes.yaxis):
                axis.set_major_formatter(StrMethodFormatter("{x:g}"))
                axis.set_minor_formatter(NullFormatter())
            axes.legend()
        return made


def main() -> None:
    results, out = parse_figure_folders(__doc__, HERE)
    search, predicted = (pd.read_csv(results / f"{name}.csv") for name in ("search", "predicted"))
    best = fewest(search)
    publish_results({"table": table(best, predicted)}, {"figure": figure(best, predicted)}, out)


if __name__ == "__main__":
    main()
