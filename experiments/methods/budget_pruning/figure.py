"""The tables and the figure of this experiment, from what ``run.py`` wrote.

python experiments/methods/budget_pruning/figure.py [--results DIR] [--out DIR]
"""

from pathlib import Path
from typing import Final

import pandas as pd
from matplotlib.figure import Figure

from structlearn.analysis.experiment import parse_figure_folders, publish_results
from structlearn.analysis.style import GREY, PAGE_WIDTH, PALETTE, figure_style

TASKS: Final = {
    "mlp": "MLP",
    "vgg": "VGG",
    "resnet": "ResNet-8",
    "gpt": "GPT",
    "mobilenet": "MobileNet (unseen)",
    "vit": "ViT (unseen)",
}
BASELINES: Final = {
    "torch_pruning": "Torch-Pruning",
    "narrow": "narrow, equal steps",
    "narrow_equal_time": "narrow, equal time",
}
SIDES: Final = {"budget": "budget", **BASELINES}


def read(results: Path) -> dict[str, pd.DataFrame]:
    """Return the runs of each task and budget. Of Torch-Pruning's recipes, only the chosen one has further seeds."""
    settings = {}
    for name, title in TASKS.items():
        runs = pd.read_csv(results / f"{name}.csv").fillna({"recipe": ""})
        runs = runs[runs.recipe.isin(runs.recipe[runs.seed > 0])]
        if runs.accuracy.isna().any():
            raise ValueError(f"a run on {name} has not reached its budget, so means would have other seeds")
        for budget in sorted(runs.budget.unique(), reverse=True):
            settings[f"{title}, {budget:g}"] = runs[runs.budget == budget]
    return settings


def leads(runs: pd.DataFrame, side: str) -> pd.Series[float]:
    """Return how far `budget` is ahead of a side, for each seed."""
    accuracies = runs.pivot_table("accuracy", "seed", "side")
    return accuracies["budget"] - accuracies[side]


def accuracy_table(settings: dict[str, pd.DataFrame]) -> pd.DataFrame:
    """Return the test accuracy of each side, and in the last rows how far `budget` is ahead on average."""
    rows = []
    for label, runs in settings.items():
        row = {"task, FLOPs": label}
        for side, title in SIDES.items():
            accuracies = runs.accuracy[runs.side == side]
            row[title] = f"{accuracies.mean():.1f} ± {accuracies.std():.1f}"
        rows.append(row)
    unseen = [runs for label, runs in settings.items() if "unseen" in label]
    for label, chosen in (("mean lead of budget", list(settings.values())), ("on the unseen tasks", unseen)):
        row = {"task, FLOPs": label, "budget": ""}
        for side, title in BASELINES.items():
            row[title] = f"{pd.concat([leads(runs, side) for runs in chosen]).mean():+.2f}"
        rows.append(row)
    return pd.DataFrame(rows)


def cost_table(settings: dict[str, pd.DataFrame]) -> pd.DataFrame:
    """Return the FLOPs that each side ends with, the narrow model's steps in equal time, and Torch-Pruning's recipe."""
    rows = []
    for label, runs in settings.items():
        means = runs.groupby("side")[["flops", "steps"]].mean()
        rows.append(
            {
                "task, FLOPs": label,
                "FLOPs: budget": f"{means.flops['budget']:.3f}",
                "FLOPs: Torch-Pruning": f"{means.flops['torch_pruning']:.3f}",
                "FLOPs: narrow": f"{means.flops['narrow']:.3f}",
                "narrow's steps, relative": f"{means.steps['narrow_equal_time'] / means.steps['budget']:.2f}",
                "Torch-Pruning's recipe": runs.recipe.max(),
            }
        )
    return pd.DataFrame(rows)


def figure(settings: dict[str, pd.DataFrame]) -> Figure:
    """Return the lead of `budget` over each baseline: a bar for the mean, and a dot for each seed."""
    with figure_style():
        made = Figure(figsize=(PAGE_WIDTH, 3.6), layout="constrained")
        panels = made.subplots(1, len(BASELINES), sharex=True, sharey=True)
        for axes, (side, title) in zip(panels, BASELINES.items(), strict=True):
            for label, runs in settings.items():
                by_seed = leads(runs, side)
                axes.barh(label, by_seed.mean(), color=PALETTE[0], alpha=0.6)
                axes.plot(by_seed, [label] * len(by_seed), ".", color="black", markersize=3)
            axes.axvline(0, color=GREY, linewidth=0.8)
            axes.set_title(f"over {title}", fontsize=8.5)
        panels[0].invert_yaxis()
        made.supxlabel("Lead of budget, in points of test accuracy", fontsize=8.5)
    return made


def main() -> None:
    """Write the tables and the figure."""
    results, out = parse_figure_folders(__doc__, Path(__file__).parent)
    settings = read(results)
    tables = {"table": accuracy_table(settings), "table-costs": cost_table(settings)}
    publish_results(tables, {"figure": figure(settings)}, out)


if __name__ == "__main__":
    main()
