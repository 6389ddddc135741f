"""The tables and the figure of this experiment, from what ``run.py`` wrote.

python experiments/methods/slow_link/figure.py [--results DIR] [--out DIR]
"""

from pathlib import Path
from typing import Final

import pandas as pd
from matplotlib.axes import Axes
from matplotlib.figure import Figure

from structlearn.analysis.experiment import parse_figure_folders, publish_results
from structlearn.analysis.style import GREY, PAGE_WIDTH, PALETTE, figure_style

TASKS: Final = {"gpt": "GPT, Shakespeare", "cnn": "CNN, CIFAR-10"}
OURS: Final = "exchange: auto"
PEERS: Final = {"ddp": "DDP", "powersgd": "DDP, PowerSGD", "post_local": "post-local SGD", "single": "one rank"}
COLORS: Final = dict(zip([OURS, *PEERS.values()], [*PALETTE[:4], GREY], strict=True))


def labeled(runs: pd.DataFrame) -> pd.DataFrame:
    """Return the runs with a label each, and with those of one rank repeated for every link of their task."""
    single = runs.side == "single"
    repeated = runs[single].drop(columns="mbit").merge(runs[["task", "mbit"]].drop_duplicates())
    runs = pd.concat([runs[~single], repeated], ignore_index=True)
    return runs.assign(label=runs.side.map(PEERS).fillna(runs.setting.replace("{name: auto}", OURS)))


def link_table(runs: pd.DataFrame) -> pd.DataFrame:
    """Return the rows of one task and link. The time of a side that missed the target is a lower bound."""
    sides = runs.groupby("label")
    seconds, step_ms = sides.seconds.mean(), 1000 * (sides.seconds.sum() - sides.measuring_s.sum()) / sides.steps.sum()
    best_peer = seconds.reindex(PEERS.values()).min()
    return pd.DataFrame(
        {
            "side": label,
            "setting": "; ".join(sorted(set(rows.exchange if label == OURS else rows.setting))),
            "lr": "; ".join(f"{lr:g}" for lr in sorted(set(rows.lr))),
            "time, s": ("" if rows.reached.all() else "> ") + f"{seconds[label]:.2f} ± {rows.seconds.std():.2f}",
            "measuring, s": f"{rows.measuring_s.mean():.2f}" if label == OURS else "",
            "speedup over DDP": f"{seconds.get('DDP', float('nan')) / seconds[label]:.2f}",
            "time over the best peer's": f"{seconds[label] / best_peer:.2f}",
            "steps": f"{rows.steps.mean():.0f}",
            "ms a step": f"{step_ms[label]:.1f}",
            "waiting, %": f"{100 * (1 - step_ms.get('one rank', float('nan')) / step_ms[label]):.0f}",
            "kB a step": f"{1000 * rows.megabytes.sum() / rows.steps.sum():.0f}",
            "seeds": len(rows),
        }
        for label in dict.fromkeys([*COLORS, *seconds.index])
        if label in seconds
        for rows in [sides.get_group(label)]
    )


def table(runs: pd.DataFrame) -> pd.DataFrame:
    """Return the means over the seeds for each task, link and side."""
    parts = {
        (title, mbit): link_table(rows)
        for task, title in TASKS.items()
        for mbit, rows in reversed(list(runs[runs.task == task].groupby("mbit")))
    }
    return pd.concat(parts, names=["task", "Mbit/s"]).reset_index(level=[0, 1]).reset_index(drop=True)


def tuning_table(runs: pd.DataFrame) -> pd.DataFrame:
    """Return what each setting that was tried needed, or DDP's loss in the runs that fix the target."""
    runs = runs.sort_values(["task", "side", "setting", "lr"])
    return runs[["task", "side", "setting"]].assign(
        lr=runs.lr.map("{:g}".format),
        steps=runs.steps.map("{:.0f}".format),
        loss=runs.loss.map("{:.3f}".format),
        MB=runs.megabytes.map("{:.1f}".format),
    )


def draw(axes: Axes, runs: pd.DataFrame) -> None:
    """Draw a bar for each link and side, and a dot for each seed."""
    links = sorted(runs.mbit.unique(), reverse=True)
    for number, (label, color) in enumerate(COLORS.items()):
        rows = runs[runs.label == label]
        positions = rows.mbit.map(links.index) + 0.17 * (number - len(COLORS) // 2)
        means = rows.seconds.groupby(positions).mean()
        axes.bar(means.index, means, 0.16, color=color, label=label)
        axes.plot(positions, rows.seconds, ".", color="black", markersize=2)
        for position, top in rows.seconds.groupby(positions).max().items():
            text = ("" if rows.reached[positions == position].all() else ">") + f"{means[position]:.1f}"
            axes.annotate(text, (position, top), (0, 2), textcoords="offset points", ha="center", fontsize=5.5)
    axes.set_xticks(range(len(links)), [f"{mbit:,} Mbit/s" for mbit in links])


def figure(runs: pd.DataFrame) -> Figure:
    """Return the time to the target, with a panel for each task."""
    with figure_style():
        made = Figure(figsize=(PAGE_WIDTH, 2.8), layout="constrained")
        panels = made.subplots(1, len(TASKS))
        for axes, (task, title) in zip(panels, TASKS.items(), strict=True):
            draw(axes, rows := runs[runs.task == task])
            axes.set(title=title, ylabel=f"Seconds to a validation loss of {rows.target.max():g}")
        made.legend(*panels[0].get_legend_handles_labels(), loc="outside lower center", ncols=len(COLORS))
    return made


def main() -> None:
    """Write the tables and the figure."""
    results, out = parse_figure_folders(__doc__, Path(__file__).parent)
    runs, tuning = (
        pd.read_csv(results / name, dtype={"setting": str, "exchange": str}).fillna({"setting": "", "exchange": ""})
        for name in ("runs.csv", "tuning.csv")
    )
    runs = labeled(runs)
    publish_results({"table": table(runs), "table-tuning": tuning_table(tuning)}, {"figure": figure(runs)}, out)


if __name__ == "__main__":
    main()
