"""The tables and figures of this experiment, from what ``run.py`` and ``latency.py`` wrote.

python experiments/methods/pretrained_pruning/figure.py [--results DIR] [--out DIR]
"""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING, Final

import pandas as pd
from matplotlib.figure import Figure
from matplotlib.ticker import NullLocator

from structlearn.analysis.experiment import parse_figure_folders, publish_results
from structlearn.analysis.style import GREY, PAGE_WIDTH, PALETTE, figure_style

if TYPE_CHECKING:
    from matplotlib.axes import Axes

SEEDS: Final = 3
TASKS: Final = {
    "mlp": "MLP, Fashion-MNIST",
    "vgg": "VGG, CIFAR-10",
    "resnet": "ResNet-8, CIFAR-10",
    "resnet18": "Pretrained ResNet-18, Imagenette",
}
BASELINES: Final = {
    "narrow": "narrow, equal steps",
    "narrow_equal_flops": "narrow, equal training FLOPs",
    "torch_pruning": "Torch-Pruning",
}
SOURCES: Final = {name: name for name in ("norm", "bn_lasso", "shrinknets", "scalp")}
SIDES: Final = {"budget": "budget", **BASELINES, **SOURCES}
COLUMNS: Final = SIDES | {"budget_without_teacher": "budget, no teacher"}
MARKERS: Final = dict(zip(SIDES, "osD^vPX*", strict=True))
AXES: Final = {
    "flops": "FLOPs, as a fraction of the uncut model's",
    "latency": "Measured latency, as a fraction of the uncut model's",
}


def read(results: Path) -> pd.DataFrame:
    """Return the runs with their latencies. Of the settings that were tried, the best on validation samples is kept."""
    runs = pd.read_csv(results / "runs.csv").fillna({"recipe": ""})
    tuned = runs[runs.side.isin(["narrow", "budget", "torch_pruning"])].dropna(subset="valid_accuracy")
    chosen = tuned.loc[tuned.groupby(["task", "side"]).valid_accuracy.idxmax(), ["task", "side", "recipe", "lr"]]
    runs = pd.concat([runs.merge(chosen), runs[~runs.side.isin(chosen.side)]])
    return runs.merge(pd.read_csv(results / "latency.csv"), how="left")


def format_seeds(values: pd.Series[float]) -> str:
    """Format the mean and the standard deviation, and the number of seeds if some are missing."""
    if values.empty:
        return ""
    spread = f" ± {values.std():.1f}" if len(values) > 1 else ""
    return f"{values.mean():.1f}{spread}" + ("" if len(values) == SEEDS else f" (n = {len(values)})")


def settings(runs: pd.DataFrame) -> list[tuple[dict[str, str], pd.DataFrame]]:
    """Return the labels and the runs of each task and budget."""
    budgets = sorted(runs.budget[runs.side != "uncut"].unique(), reverse=True)
    return [
        ({"task": title, "FLOPs": f"{budget:g}"}, runs[(runs.task == task) & (runs.budget == budget)])
        for task, title in TASKS.items()
        for budget in budgets
    ]


def accuracy_table(runs: pd.DataFrame) -> pd.DataFrame:
    """Return the test accuracy of each side, and in the last row how far `budget` is ahead on average."""
    rows = [
        labels | {title: format_seeds(found.accuracy[found.side == side]) for side, title in COLUMNS.items()}
        for labels, found in settings(runs)
    ]
    means = runs.pivot_table("accuracy", ["task", "budget"], "side")
    leads = {COLUMNS[side]: f"{(means.budget - means[side]).mean():+.1f}" for side in COLUMNS if side in means}
    return pd.DataFrame([*rows, leads | {"task": "mean lead of budget, pretrained", "budget": ""}]).fillna("")


def cost_table(runs: pd.DataFrame) -> pd.DataFrame:
    """Return the latency and the training FLOPs of the main sides, as fractions of the uncut model's."""
    shown = ("budget", "narrow", "torch_pruning")
    return pd.DataFrame(
        labels
        | {
            f"{title}: {SIDES[side].partition(',')[0]}": f"{found[column][found.side == side].mean():.2f}"
            for column, title in (("latency", "latency"), ("training_flops", "training FLOPs"))
            for side in shown
        }
        for labels, found in settings(runs)
        if (found.side == "budget").any()
    )


def draw(axes: Axes, runs: pd.DataFrame, column: str, sides: list[str]) -> None:
    """Draw the mean accuracy of each side and budget against a measure of size, with the range of the seeds."""
    for side in sides:
        by_budget = runs[runs.side == side].groupby("budget")
        mean, ours = by_budget.accuracy.mean(), side == "budget"
        axes.errorbar(
            by_budget[column].mean(), mean, [mean - by_budget.accuracy.min(), by_budget.accuracy.max() - mean],
            label=SIDES[side], color=PALETTE[list(SIDES).index(side)], marker=MARKERS[side], markersize=3.5,
            linewidth=1.8 if ours else 1, elinewidth=0.6, zorder=3 if ours else 2,
            linestyle="--" if side == "narrow_equal_flops" else "-",
        )  # fmt: skip
    for accuracy in runs.accuracy[runs.side == "uncut"]:
        axes.axhline(accuracy, color=GREY, linewidth=0.8, linestyle=":", label="uncut")
    if column == "flops":
        axes.set_xscale("log")
        axes.set_xticks([0.05, 0.1, 0.25], ["0.05", "0.1", "0.25"])
        axes.xaxis.set_minor_locator(NullLocator())


def figure(runs: pd.DataFrame, sides: list[str]) -> Figure:
    """Return accuracy against FLOPs and against latency, with a column for each task."""
    with figure_style():
        made = Figure(figsize=(PAGE_WIDTH, 4.4), layout="constrained")
        for row, (column, label) in zip(made.subfigures(2, 1), AXES.items(), strict=True):
            panels = row.subplots(1, len(TASKS))
            for axes, (task, title) in zip(panels, TASKS.items(), strict=True):
                draw(axes, runs[runs.task == task], column, sides)
                axes.set_title(title.replace(", ", "\n") if column == "flops" else "", fontsize=8.5)
            panels[0].set_ylabel("Test accuracy, %")
            row.supxlabel(label, fontsize=8.5)
        made.legend(*panels[-1].get_legend_handles_labels(), loc="outside lower center", ncols=5)
    return made


def main() -> None:
    """Write the tables and figures."""
    results, out = parse_figure_folders(__doc__, Path(__file__).parent)
    runs = read(results)
    figures = {"figure": figure(runs, list(SIDES))}
    publish_results({"table": accuracy_table(runs), "table-costs": cost_table(runs)}, figures, out)


if __name__ == "__main__":
    main()
