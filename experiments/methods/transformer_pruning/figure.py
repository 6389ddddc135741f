"""The tables and the figure of this experiment, from what ``run.py`` wrote.

python experiments/methods/transformer_pruning/figure.py [--results DIR] [--out DIR]
"""

from pathlib import Path
from typing import Final

import pandas as pd
from matplotlib.axes import Axes
from matplotlib.figure import Figure

from structlearn.analysis.experiment import parse_figure_folders, publish_results
from structlearn.analysis.style import GREY, PAGE_WIDTH, PALETTE, figure_style

TASKS: Final = {"minilm": "MiniLM, WordNet", "distilgpt2": "distilgpt2, Shakespeare"}
QUALITIES: Final = {"minilm": "Test accuracy, %", "distilgpt2": "Test perplexity (lower is better)"}
SIDES: Final = {
    "budget": "budget",
    "budget_uniform": "budget, uniform",
    "budget_without_teacher": "budget, no teacher",
    "drop_layers": "dropping layers",
    "torch_pruning": "Torch-Pruning",
}
MARKERS: Final = dict(zip(SIDES, "osD^v", strict=True))
AXES: Final = {
    "flops": "FLOPs, as a fraction of the full model's",
    "latency": "Measured latency, as a fraction of the full model's",
}
SETTINGS: Final = ["task", "side", "recipe", "lr"]


def chosen_runs(runs: pd.DataFrame) -> pd.DataFrame:
    """Return the runs with the settings that are best on the validation samples; of equal ones, the most used."""
    tuned = runs.assign(
        error=runs.valid.where(runs.task == "distilgpt2", -runs.valid),
        uses=runs.groupby(SETTINGS).seed.transform("size"),
    ).dropna(subset="valid")
    chosen = tuned.sort_values(["error", "uses"], ascending=[True, False]).drop_duplicates(["task", "side"])[SETTINGS]
    return pd.concat([runs.merge(chosen), runs[~runs.side.isin(chosen.side)]])


def table(runs: pd.DataFrame) -> pd.DataFrame:
    """Return the test quality and the costs of each side and size, as means over the seeds."""
    return pd.DataFrame(
        {
            "task": title,
            "side": label + (f", {layers} left" if layers else ""),
            "accuracy or perplexity": f"{found.test.mean():.1f}" + f" ± {found.test.std():.1f}" * (len(found) > 1),
            "seeds": len(found),
            "FLOPs": f"{found.flops.mean():.2f}",
            "latency": f"{found.latency.mean():.2f}",
            "parameters, millions": f"{found.parameters.mean() / 1e6:.1f}",
            "training FLOPs": "" if side == "full" else f"{found.training_flops.mean():.2f}",
            "CPU seconds": "" if side == "full" else f"{found.cpu_seconds.mean():.0f}",
        }
        for task, title in TASKS.items()
        for budget in sorted(runs.budget.unique(), reverse=True)
        for side, label in {"full": "full model", **SIDES}.items()
        for layers, found in runs[(runs.task == task) & (runs.budget == budget) & (runs.side == side)].groupby("layers")
    )


def tuning_table(runs: pd.DataFrame) -> pd.DataFrame:
    """Return the validation quality of all settings that were tried."""
    tried = runs[runs.side != "full"].dropna(subset="valid").sort_values(SETTINGS)
    return tried[SETTINGS].assign(lr=tried.lr.map("{:g}".format), validation=tried.valid.map("{:.1f}".format))


def draw(axes: Axes, runs: pd.DataFrame, column: str) -> None:
    """Draw the mean quality of each side against a measure of size, with the range of the seeds."""
    for (side, label), color in zip(SIDES.items(), PALETTE, strict=False):
        by_size = runs[runs.side == side].groupby(["budget", "layers"])
        mean, ours = by_size.test.mean(), side == "budget"
        axes.errorbar(
            by_size[column].mean(), mean, [(mean - by_size.test.min()).abs(), (by_size.test.max() - mean).abs()],
            label=label, color=color, marker=MARKERS[side], markersize=3.5, linewidth=1.8 if ours else 1,
            elinewidth=0.6, zorder=3 if ours else 2,
        )  # fmt: skip
    for quality in runs.test[runs.side == "full"]:
        axes.axhline(quality, color=GREY, linewidth=0.8, linestyle=":", label="full model")


def figure(runs: pd.DataFrame) -> Figure:
    """Return quality against FLOPs and against latency, with a column for each task."""
    with figure_style():
        made = Figure(figsize=(PAGE_WIDTH, 4.8), layout="constrained")
        for row, (column, label) in zip(made.subfigures(2, 1), AXES.items(), strict=True):
            panels = row.subplots(1, len(TASKS))
            for axes, (task, title) in zip(panels, TASKS.items(), strict=True):
                draw(axes, runs[runs.task == task], column)
                axes.set_title(title if column == "flops" else "", fontsize=8.5)
                axes.set_ylabel(QUALITIES[task])
            row.supxlabel(label, fontsize=8.5)
        made.legend(*panels[0].get_legend_handles_labels(), loc="outside lower center", ncols=3)
    return made


def main() -> None:
    """Write the tables and the figure."""
    results, out = parse_figure_folders(__doc__, Path(__file__).parent)
    runs = pd.read_csv(results / "runs.csv").fillna({"recipe": ""})
    chosen = chosen_runs(runs)
    publish_results({"table": table(chosen), "table-tuning": tuning_table(runs)}, {"figure": figure(chosen)}, out)


if __name__ == "__main__":
    main()
