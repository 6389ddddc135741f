"""Make the tables and the figure of this experiment from what ``run.py`` wrote.

python experiments/reproductions/hayou/swish_relu/figure.py [--results DIR] [--out DIR]
"""

from pathlib import Path

import numpy as np
import pandas as pd
from matplotlib.figure import Figure

from structlearn.analysis.experiment import parse_figure_folders, publish_results
from structlearn.analysis.style import PAGE_WIDTH, figure_style, line_style

HERE = Path(__file__).parent
SIDES = {
    "relu edge": "ReLU, edge",
    "silu edge": "Swish, edge",
    "silu unstable_edge": "Swish, unstable edge",
    "silu he": "Swish, he",
}


def read(path: Path) -> pd.DataFrame:
    """Return the runs, with accuracies in percent. `chosen` marks the rates with the best mean validation accuracy."""
    runs = pd.read_csv(path)
    runs[["valid_accuracy", "test_accuracy"]] *= 100
    runs["side"] = pd.Categorical((runs.activation + " " + runs.init).map(SIDES), list(SIDES.values()))
    runs["mean_valid"] = runs.groupby(["layers", "activation", "init", "rate"]).valid_accuracy.transform("mean")
    best = runs.groupby(["layers", "activation", "init"]).mean_valid.transform("max")
    return runs.assign(chosen=runs.mean_valid == best).sort_values("seed", kind="stable")


def table(runs: pd.DataFrame) -> pd.DataFrame:
    """Return the chosen settings. The growth of the squared gradient over all layers is a geometric mean."""
    return pd.DataFrame(
        {
            "layers": layers,
            "side": side,
            "learning rate": f"{part.rate.iloc[0]:g}",
            "test accuracy, %": f"{part.test_accuracy.mean():.1f} ± {part.test_accuracy.std():.1f}",
            "seeds": ", ".join(f"{each:.1f}" if each else "diverged" for each in part.test_accuracy),
            "initial gradient growth": f"{np.exp(np.log(part.gradient_growth).mean()):.2g}",
        }
        for (layers, side), part in runs[runs.chosen].groupby(["layers", "side"], observed=True)
    )


def search_table(runs: pd.DataFrame) -> pd.DataFrame:
    """Return the mean validation accuracy at every rate that was tried; the chosen one is bold."""
    rows = []
    for (layers, side), part in runs[runs.seed == 0].sort_values("rate").groupby(["layers", "side"], observed=True):
        cells = []
        for rate, valid, chosen in zip(part.rate, part.mean_valid, part.chosen, strict=True):
            cell = f"{rate:g}: {valid:.1f}" if valid else f"{rate:g}: diverged"
            cells.append(f"**{cell}**" if chosen else cell)
        rows.append({"layers": layers, "side": side, "learning rate: validation accuracy, %": "; ".join(cells)})
    return pd.DataFrame(rows)


def figure(runs: pd.DataFrame) -> Figure:
    """Draw the test accuracy of each seed, and their mean as a bar. Each depth has its own scale."""
    with figure_style():
        made = Figure(figsize=(PAGE_WIDTH, 2.0), layout="constrained")
        panels = made.subplots(1, runs.layers.nunique(), sharey=True)
        for axes, (layers, part) in zip(panels, runs[runs.chosen].groupby("layers"), strict=True):
            for index, side in enumerate(SIDES.values()):
                values, color = part[part.side == side].test_accuracy, line_style(index).colour
                axes.plot(values, [index] * len(values), "o", color=color, alpha=0.6, markersize=4)
                axes.plot(values.mean(), index, "|", color=color, markersize=13, markeredgewidth=2)
            axes.set(title=f"{layers} layers", xlabel="test accuracy, %")
        panels[0].set_yticks(range(len(SIDES)), list(SIDES.values()))
        panels[0].set_ylim(len(SIDES) - 0.5, -0.5)
    return made


def main() -> None:
    results, out = parse_figure_folders(__doc__, HERE)
    runs = read(results / "runs.csv")
    publish_results({"table": table(runs), "table-search": search_table(runs)}, {"figure": figure(runs)}, out)


if __name__ == "__main__":
    main()
