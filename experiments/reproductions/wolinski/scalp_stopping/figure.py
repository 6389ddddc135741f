"""Make the tables and the figure of this experiment from what ``run.py`` wrote.

python experiments/reproductions/wolinski/scalp_stopping/figure.py [--results DIR] [--out DIR]
"""

from pathlib import Path

import pandas as pd
from matplotlib.figure import Figure

from structlearn.analysis.experiment import parse_figure_folders, publish_results
from structlearn.analysis.style import PAGE_WIDTH, figure_style, line_style

HERE = Path(__file__).parent
METHODS = {"dense": "not pruned", "narrow": "narrow", "scalp": "ScaLP", "bn_lasso": "BN-Lasso"}
INPUTS, CLASSES = 14 * 14, 10
SETTING = ["method", "first", "second", "strength", "rate"]


def read(path: Path) -> pd.DataFrame:
    """Return the runs, with accuracies in percent. `chosen` marks the settings that were repeated with more seeds."""
    runs = pd.read_csv(path)
    runs[["valid_accuracy", "test_accuracy"]] *= 100
    first, second = runs.final_first, runs.final_second
    runs = runs.assign(
        parameters=(INPUTS + 1) * first + (first + 1) * second + (second + 1) * CLASSES,
        chosen=runs.groupby(SETTING).seed.transform("max") > 0,
        method=pd.Categorical(runs.method.map(METHODS), list(METHODS.values())),
    )
    return runs.sort_values([*SETTING, "seed"])


def table(runs: pd.DataFrame) -> pd.DataFrame:
    """Return the chosen settings: means over the seeds, and the final widths of each."""
    return pd.DataFrame(
        {
            "method": method,
            "initial widths": f"{first} + {second}",
            "final widths": ", ".join(part.final_first.astype(str) + " + " + part.final_second.astype(str)),
            "parameters": f"{part.parameters.mean():,.0f}",
            "test accuracy, %": f"{part.test_accuracy.mean():.1f} ± {part.test_accuracy.std():.1f}",
            "epochs of phase 1": f"{part.pruning_epochs.mean():.0f}",
            "epochs in all": f"{part.epochs.mean():.0f}",
        }
        for (method, first, second), part in runs[runs.chosen].groupby(SETTING[:3], observed=True)
    )


def search_table(runs: pd.DataFrame) -> pd.DataFrame:
    """Return every run of seed 0."""
    return pd.DataFrame(
        {
            "method": run["method"],
            "initial widths": f"{run['first']} + {run['second']}",
            "strength or weight decay": f"{run['strength']:g}",
            "learning rate": f"{run['rate']:g}",
            "final widths": f"{run['final_first']} + {run['final_second']}",
            "validation accuracy, %": f"{run['valid_accuracy']:.1f}",
            "chosen": "yes" if run["chosen"] else "",
        }
        for run in runs[runs.seed == 0].to_dict("records")
    )


def figure(runs: pd.DataFrame) -> Figure:
    """Draw accuracy against size, and the number of units during pruning, for each run of the chosen settings."""
    with figure_style():
        made = Figure(figsize=(PAGE_WIDTH, 3.2), layout="constrained")
        left, right = made.subplots(1, 2)
        for index, (method, part) in enumerate(runs[runs.chosen].groupby("method", observed=True)):
            style = line_style(index)
            left.plot(part.parameters, part.test_accuracy, style.marker, color=style.colour, markersize=5, label=method)
            for text in part.units.dropna():
                right.plot([int(each) for each in text.split()], color=style.colour, linewidth=0.9)
        left.set(xlim=(0, None), xlabel="parameters", ylabel="test accuracy, %")
        right.set(ylim=(0, None), xlabel="epoch of the pruning phase", ylabel="hidden units")
        made.legend(loc="outside lower center", ncols=4)
    return made


def main() -> None:
    results, out = parse_figure_folders(__doc__, HERE)
    runs = read(results / "runs.csv")
    publish_results({"table": table(runs), "table-search": search_table(runs)}, {"figure": figure(runs)}, out)


if __name__ == "__main__":
    main()
