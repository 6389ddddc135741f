"""Make the tables and the figure of this experiment from what ``run.py`` wrote.

python experiments/reproductions/blot/shade_reve/figure.py [--results DIR] [--out DIR]
"""

from pathlib import Path

import pandas as pd
from matplotlib.figure import Figure

from structlearn.analysis.experiment import parse_figure_folders, publish_results
from structlearn.analysis.style import GREY, PAGE_WIDTH, figure_style, line_style

HERE = Path(__file__).parent
NETWORKS = {"mlp": "MLP", "alexnet": "CNN"}
METHODS = {
    "none": "none",
    "weight_decay": "weight decay",
    "dropout": "dropout",
    "shade": "SHADE",
    "reve": "REVE",
    "reve_on_y": "REVE on Y",
    "reve_one_gaussian": "REVE, one Gaussian",
}
SETTING = ["network", "method", "rate", "strength", "base_decay"]


def read(path: Path) -> pd.DataFrame:
    """Return the runs, with accuracies in percent. `chosen` marks the settings that were repeated with more seeds."""
    runs = pd.read_csv(path)
    runs[runs.columns[runs.columns.str.endswith("_accuracy")]] *= 100
    return runs.assign(chosen=runs.groupby(SETTING).seed.transform("max") > 0)


def mean_and_std(values: pd.Series, sign: str = "") -> str:
    """Return the mean and the standard deviation as text."""
    return f"{values.mean():{sign}.1f} ± {values.std():.1f}"


def table(runs: pd.DataFrame) -> pd.DataFrame:
    """Return the chosen settings, with differences in test accuracy taken within each seed."""
    rows = []
    for network, title in NETWORKS.items():
        chosen = runs[runs.chosen & (runs.network == network)]
        test = chosen.pivot_table(index="seed", columns="method", values="test_accuracy")
        for method in (each for each in METHODS if each in test):
            own = chosen[chosen.method == method]
            row = {
                "network": title,
                "method": METHODS[method],
                "learning rate": f"{own.rate.iloc[0]:g}",
                "strength": "–" if method == "none" else f"{own.strength.iloc[0]:g}",
                "training accuracy, %": f"{own.train_accuracy.mean():.1f}",
                "test accuracy, %": mean_and_std(test[method]),
            }
            for other in ("none", "weight_decay"):
                gain = mean_and_std(test[method] - test[other], "+")
                row[f"minus {METHODS[other]}"] = "–" if method == other else gain
            rows.append(row | {"test loss": f"{own.test_loss.mean():.2f}"})
    return pd.DataFrame(rows)


def search_table(runs: pd.DataFrame) -> pd.DataFrame:
    """Return the validation accuracy of every setting that seed 0 tried; the chosen one is bold."""
    rows = []
    for network, title in NETWORKS.items():
        for method, name in (METHODS | {"shade_hidden": "SHADE, not on the logits"}).items():
            tried = runs[(runs.seed == 0) & (runs.network == network) & (runs.method == method)]
            for rate, part in tried.sort_values("strength").groupby("rate"):
                cells = []
                for run in part.to_dict("records"):
                    score = f"{run['valid_accuracy']:.1f}" if run["valid_accuracy"] else "diverged"
                    cell = score if method == "none" else f"{run['strength']:g}: {score}"
                    cells.append(f"**{cell}**" if run["chosen"] else cell)
                row = {"network": title, "method": name, "learning rate": f"{rate:g}"}
                rows.append(row | {"strength: validation accuracy, %": "; ".join(cells)})
    return pd.DataFrame(rows)


def figure(runs: pd.DataFrame) -> Figure:
    """Draw the test accuracy of each seed, and their mean as a bar."""
    with figure_style():
        made = Figure(figsize=(PAGE_WIDTH, 2.8), layout="constrained")
        panels = made.subplots(1, len(NETWORKS), sharey=True)
        for axes, (network, title) in zip(panels, NETWORKS.items(), strict=True):
            chosen = runs[runs.chosen & (runs.network == network)]
            axes.axvline(chosen[chosen.method == "none"].test_accuracy.mean(), color=GREY, linewidth=0.9)
            for index, method in enumerate(METHODS):
                values, color = chosen[chosen.method == method].test_accuracy, line_style(index).colour
                axes.plot(values, [index] * len(values), "o", color=color, alpha=0.6, markersize=4)
                axes.plot(values.mean(), index, "|", color=color, markersize=13, markeredgewidth=2)
            axes.set(title=title, xlabel="test accuracy, %")
        panels[0].set_yticks(range(len(METHODS)), list(METHODS.values()))
        panels[0].invert_yaxis()
    return made


def main() -> None:
    results, out = parse_figure_folders(__doc__, HERE)
    runs = read(results / "runs.csv")
    publish_results({"table": table(runs), "table-search": search_table(runs)}, {"figure": figure(runs)}, out)


if __name__ == "__main__":
    main()
