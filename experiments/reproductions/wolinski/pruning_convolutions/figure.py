"""Tables and figure of pruned and narrow VGGs: accuracy against size and against inference time."""

from pathlib import Path

import pandas as pd
from matplotlib.figure import Figure

from structlearn.analysis.experiment import parse_figure_folders, publish_results
from structlearn.analysis.plots.drawing import abbreviate_number
from structlearn.analysis.plots.pareto import format_cost_axis, front
from structlearn.analysis.style import LineStyle, figure_style, line_style

METHODS = {  # by name, penalty and scaling: the title, and the row of Wolinski 2020, table 3.1
    "none": ("not pruned", "93.28, 20M"),
    "scala sqrt_log": ("not pruned, scaled 1/(√k log k)", "–"),
    "scalp l2 sqrt_log": ("ScaLP, L2, 1/(√k log k)", "92.69, 2.95M"),
    "scalp group_lasso sqrt_log": ("ScaLP, group Lasso, 1/(√k log k)", "92.11, 855k"),
    "scalp group_lasso uniform": ("ScaLP, group Lasso, uniform", "93.36, 1.44M"),
    "bn_lasso uniform": ("BN-Lasso", "92.28, 783k"),
    "norm l1": ("Lasso", "93.29, 2.39M"),
    "norm group_lasso": ("group Lasso", "92.83, 3.22M"),
}
LOOKS = (LineStyle("black", "-", "*"), LineStyle("black", "none", "x"), *map(line_style, range(6)))
COSTS = {"parameters": "parameters", "inference_batch_ms": "inference time of 256 images, ms"}


def read(results: Path) -> pd.DataFrame:
    """Return all runs, by method and size, with the fronts that validation has chosen."""
    runs = pd.concat([pd.read_csv(results / f"{name}.csv") for name in ("static", "small")], ignore_index=True)
    keys = runs[[f"config.pruning.{key}" for key in ("name", "penalty", "scaling")]]
    runs["method"] = pd.Categorical([" ".join(row.dropna()) for _, row in keys.iterrows()], list(METHODS))
    runs["front"] = "–"
    for among, name in ((runs[runs["config.pruning.strength"].notna()], "of the pruned"), (runs, "of all")):
        runs.loc[among.index[front(among.parameters, among.valid_accuracy)], "front"] = name
    return runs.sort_values(["method", "parameters", "run"])


def table(runs: pd.DataFrame) -> pd.DataFrame:
    return pd.DataFrame(
        {
            "method": [METHODS[method][0] for method in runs.method],
            "λ": runs["config.pruning.strength"].map("{:g}".format, na_action="ignore").fillna("–"),
            "validation, %": (100 * runs.valid_accuracy).map("{:.1f}".format),
            "test, %": (100 * runs.test_accuracy).map("{:.1f}".format),
            "parameters": runs.parameters.map(abbreviate_number),
            "256 images, ms": runs.inference_batch_ms.map("{:.0f}".format),
            "on the front by size": runs.front,
        }
    )


def best_table(runs: pd.DataFrame) -> pd.DataFrame:
    """Return each method's best run by validation, beside the source's."""
    best = runs.loc[runs.groupby("method", observed=True).valid_accuracy.idxmax()]
    made = table(best)[["method", "λ", "test, %", "parameters"]]
    return made.assign(**{"Wolinski's VGG19: test, parameters": [METHODS[method][1] for method in best.method]})


def figure(runs: pd.DataFrame) -> Figure:
    with figure_style():
        made = Figure(figsize=(3.5, 5.2), layout="constrained")
        for axes, (cost, label) in zip(made.subplots(2, sharey=True), COSTS.items(), strict=True):
            for (method, (title, _)), own in zip(METHODS.items(), LOOKS, strict=True):
                mine = runs[runs.method == method]
                line = {"color": own.colour, "marker": own.marker, "linestyle": own.dash if len(mine) > 1 else "none"}
                axes.plot(mine[cost], 100 * mine.test_accuracy, label=title, markersize=4.5, linewidth=1, **line)
            format_cost_axis(axes, label)
            axes.set_ylabel("test accuracy, %")
        made.axes[0].set_title("Pruned or narrow from the start?\nVGG11 on CIFAR-10, 3,120 steps, one seed")
        made.legend(handles=made.axes[0].lines, loc="outside lower center", ncols=2, fontsize=6, columnspacing=0.6)
    return made


def main() -> None:
    results, out = parse_figure_folders(__doc__, Path(__file__).parent)
    runs = read(results)
    publish_results({"table": table(runs), "table-best": best_table(runs)}, {"figure": figure(runs)}, out)


if __name__ == "__main__":
    main()
