"""Tables and figure of three random searches of equal training time: static networks, ShrinkNets and ScaLP."""

from pathlib import Path
from typing import NamedTuple

import numpy as np
import pandas as pd
from matplotlib.figure import Figure

from structlearn.analysis.experiment import parse_figure_folders, publish_results
from structlearn.analysis.plots.pareto import draw_front, format_cost_axis, front
from structlearn.analysis.style import figure_style, line_style

SIDES = {"static": "static", "shrinknets": "ShrinkNets", "scalp": "ScaLP"}
COSTS = {"parameters": "parameters", "inference_batch_ms": "inference time of 256 images, ms"}
PARTS = 3


class Case(NamedTuple):
    """A data set, the limits on time in its table, and the accuracies that its figure shows."""

    data: str
    times: tuple[float, ...]
    low: float
    high: float


CASES = {"": Case("Fashion-MNIST", (0.3, 0.6), 80, 86.3), "vgg-": Case("CIFAR-10", (25, 40), 25, 60)}
"""The cases, by how the names of their files begin."""


def read(results: Path, prefix: str) -> dict[str, pd.DataFrame]:
    """Return each side's runs that fit into the training time of the quickest side, in `PARTS` parts of equal time.

    Runs are taken in the order of their hashes, which does not depend on their results.
    """
    sides = {title: pd.read_csv(results / f"{prefix}{name}.csv").sort_values("run_id") for name, title in SIDES.items()}
    spent = {title: runs.seconds.cumsum() for title, runs in sides.items()}
    budget = min(seconds.max() for seconds in spent.values())
    return {
        title: runs.assign(part=np.ceil(spent[title] / budget * PARTS))[spent[title] <= budget]
        for title, runs in sides.items()
    }


def best(runs: pd.DataFrame, cost: str, limit: float) -> float:
    """Return the test accuracy, in percent, of the best run by validation within a limit; NaN if there is none."""
    within = runs[runs[cost] <= limit].sort_values(cost, kind="stable")  # of equal ones, the cheapest
    return 100 * within.test_accuracy[within.valid_accuracy.idxmax()] if len(within) else np.nan


def found(runs: pd.DataFrame, cost: str, limit: float) -> str:
    """Return the result of a whole search and, in brackets, that of each of its parts."""
    parts = ", ".join(f"{best(part, cost, limit):.1f}" for _, part in runs.groupby("part"))
    return f"{best(runs, cost, limit):.1f} ({parts})".replace("nan", "–")


def table(sides: dict[str, pd.DataFrame], case: Case) -> pd.DataFrame:
    limits = {
        **{f"{size}k parameters": ("parameters", 1000 * size) for size in (10, 20, 50)},
        **{f"{time} ms for 256 images": ("inference_batch_ms", time) for time in case.times},
        "no limit": ("parameters", np.inf),
    }
    columns = {title: [found(runs, *limit) for limit in limits.values()] for title, runs in sides.items()}
    return pd.DataFrame({"at most": list(limits), **columns})


def summary(title: str, runs: pd.DataFrame) -> dict[str, str | int]:
    """Return what a search has cost, and how far its runs lie below its own front in validation accuracy."""
    accuracy = 100 * runs.sort_values(["parameters", "run_id"]).valid_accuracy
    below = accuracy.cummax() - accuracy
    return {
        "side": title,
        "runs": len(runs),
        "training, s": f"{runs.seconds.sum():.0f}",
        "points below its front: median": f"{below.median():.2f}",
        "most": f"{below.max():.2f}",
        "one image, median µs": f"{1000 * runs.inference_ms.median():.0f}",
    }


def figure(sides: dict[str, pd.DataFrame], case: Case) -> Figure:
    with figure_style():
        made = Figure(figsize=(3.5, 5.0), layout="constrained")
        for axes, (cost, label) in zip(made.subplots(2, sharey=True), COSTS.items(), strict=True):
            for place, (title, runs) in enumerate(sides.items()):
                chosen = front(runs[cost], runs.valid_accuracy)
                name = f"{title}, {len(runs)} runs"
                draw_front(axes, runs[cost], 100 * runs.test_accuracy, chosen, line_style(place), name)
            format_cost_axis(axes, label)
            axes.set_ylabel("test accuracy, %")
        hidden = [
            f"{title} at {accuracy:.0f} %"
            for title, runs in sides.items()
            for accuracy in 100 * runs.test_accuracy
            if accuracy < case.low
        ]
        if hidden:
            made.axes[1].annotate("below: " + ", ".join(hidden), (1, 0.03), xycoords="axes fraction", ha="right")
        made.axes[0].set_ylim(case.low, case.high)
        made.axes[0].set_title(f"Three searches of equal training time, {case.data}")
        made.axes[0].legend(loc="lower right", title="fronts by validation")
    return made


def main() -> None:
    results, out = parse_figure_folders(__doc__, Path(__file__).parent)
    for prefix, case in CASES.items():
        sides = read(results, prefix)
        searches = pd.DataFrame([summary(title, runs) for title, runs in sides.items()])
        tables = {f"{prefix}table": table(sides, case), f"{prefix}table-searches": searches}
        publish_results(tables, {f"{prefix}figure": figure(sides, case)}, out)


if __name__ == "__main__":
    main()
