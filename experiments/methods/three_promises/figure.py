"""The tables and the figure of this experiment, from what ``run.py`` wrote.

python experiments/methods/three_promises/figure.py [--results DIR] [--out DIR]
"""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING, Final

import pandas as pd
from matplotlib.figure import Figure

from structlearn.analysis.experiment import parse_figure_folders, publish_results
from structlearn.analysis.style import GREY, PAGE_WIDTH, PALETTE, figure_style

if TYPE_CHECKING:
    from matplotlib.axes import Axes

LABELS: Final = {
    "ours": "structlearn: one run, killed once\nauto, budget, exchange: auto",
    "usual": "The usual way: five learning rates\nnarrow model, DDP, AdamW",
}
COLORS: Final = {"ours": PALETTE[0], "usual": GREY}


def totals(runs: pd.DataFrame) -> pd.DataFrame:
    """Return a row for each side and seed. The usual runs that were not timed count as much as the timed ones."""
    usual = runs[runs.side == "usual"]
    tried, timed = usual[usual.mbit == 0], usual[usual.mbit > 0].groupby("seed")
    best = tried.loc[tried.groupby("seed").valid.idxmax()].set_index("seed")
    count = tried.groupby("seed").size()
    best = best.assign(runs=count, seconds=count * timed.seconds.mean(), megabytes=count * timed.megabytes.mean())
    ours = runs[(runs.side == "ours") & (runs.setting == "")].assign(runs=1)
    return pd.concat([ours, best.dropna(subset="seconds").reset_index()])


def table(found: pd.DataFrame) -> pd.DataFrame:
    """Return the mean and the standard deviation over the seeds."""
    return pd.DataFrame(
        {
            "side": label.partition("\n")[0],
            "test accuracy, %": f"{rows.test.mean():.1f} ± {rows.test.std():.1f}",
            "total seconds": f"{rows.seconds.mean():.0f} ± {rows.seconds.std():.0f}",
            "seconds a run": f"{(rows.seconds / rows.runs).mean():.0f}",
            "MB on the link": f"{rows.megabytes.mean():.0f}",
            "parameters": f"{rows.parameters.mean():,.0f}",
            "seeds": len(rows),
        }
        for side, label in LABELS.items()
        for rows in [found[found.side == side]]
    )


def rates_table(runs: pd.DataFrame) -> pd.DataFrame:
    """Return the usual way's mean accuracies at each learning rate."""
    means = runs[(runs.side == "usual") & (runs.mbit == 0)].groupby("lr")[["valid", "test"]].mean()
    return means.map("{:.1f}".format).rename(index="{:g}".format).reset_index()


def draw_time(axes: Axes, rows: pd.DataFrame, height: int, color: str) -> None:
    """Draw a side's mean time as a bar, divided at the kill or between its runs."""
    seconds, count = rows.seconds.mean(), int(rows.runs.max())
    axes.barh(height, seconds, 0.55, color=color)
    breaks = [seconds * run / count for run in range(1, count)] or [rows.killed_after_s.mean()]
    axes.vlines(breaks, height - 0.3, height + 0.3, color="white", linewidth=1.2)
    axes.annotate(f"{seconds:.0f} s", (seconds, height), (4, 0), textcoords="offset points", va="center", weight="bold")


def figure(found: pd.DataFrame, mbit: int) -> Figure:
    """Return the total time and the accuracy of both sides."""
    with figure_style():
        made = Figure(figsize=(PAGE_WIDTH, 1.7), layout="constrained")
        times, accuracies = made.subplots(1, 2, sharey=True, width_ratios=(2, 1))
        for height, (side, color) in enumerate(COLORS.items()):
            rows = found[found.side == side]
            draw_time(times, rows, height, color)
            accuracies.plot(rows.test, [height] * len(rows), "o", color=color, alpha=0.6, markersize=4)
            accuracies.plot(mean := rows.test.mean(), height, "|", color=color, markersize=12, markeredgewidth=2)
            accuracies.text(mean, height - 0.22, f"{mean:.1f} %", ha="center", weight="bold")
        times.set(xlabel=f"Total seconds, on two ranks over a link of {mbit} Mbit/s", ylim=(1.5, -0.6))
        times.set_yticks(range(len(LABELS)), LABELS.values())
        accuracies.set_xlabel("Test accuracy at equal FLOPs, %")
        for axes in (times, accuracies):
            axes.grid(visible=False)
            axes.margins(x=0.2)
            axes.tick_params(axis="y", length=0)
    return made


def main() -> None:
    """Write the tables and the figure."""
    results, out = parse_figure_folders(__doc__, Path(__file__).parent)
    runs = pd.read_csv(results / "runs.csv", dtype={"setting": str}).fillna({"setting": ""})
    (mbit,) = set(runs.mbit) - {0}
    found = totals(runs)
    publish_results({"table": table(found), "table-rates": rates_table(runs)}, {"figure": figure(found, mbit)}, out)


if __name__ == "__main__":
    main()
