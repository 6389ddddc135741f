"""The tables and the figure of this experiment, from what ``run.py`` wrote.

python experiments/methods/own_script/figure.py
"""

from pathlib import Path

import matplotlib.pyplot as plt
import pandas as pd
from matplotlib.figure import Figure

from structlearn.analysis.experiment import parse_figure_folders, publish_results

SWEEPS = {
    "plain-preempted": "structlearn, plain.py",
    "with_lightning-preempted": "structlearn, with_lightning.py",
    "hydra": "Hydra",
    "hydra-resuming": "Hydra, checkpoints by hand",
}
ENDS = {"stopped": ("x", "black", "preempted"), "paused": ("|", "black", "paused at a rung")}


def costs_table(starts: pd.DataFrame, lines: pd.DataFrame) -> pd.DataFrame:
    """Return the lines written for each preempted sweep, and the epochs that it trained."""
    rows = []
    for part, name in SWEEPS.items():
        own, written = starts[starts.part == part], lines.set_index("part").loc[part]
        rows.append({
            "sweep": name,
            "lines in the script": written.script,
            "lines of YAML": written.sweep_file,
            "runs hit in training": ((own.how == "stopped") & (own.trained > 0)).sum(),
            "starts": len(own),
            "epochs trained": own.trained.sum(),
            "of them repeated": own.trained.sum() - own.groupby("setting")["last"].max().sum(),
        })  # fmt: skip
    return pd.DataFrame(rows)


def submit_table(submits: pd.DataFrame) -> pd.DataFrame:
    """Return the median and the range of the times until sbatch has accepted the array."""

    def summarize(seconds: pd.Series) -> str:
        return f"{seconds.median():.2f} ({seconds.min():.2f} to {seconds.max():.2f})"

    table = submits.groupby("tool", sort=False)[["cpu_s", "wall_s"]].agg(summarize)
    return table.rename(columns={"cpu_s": "CPU seconds", "wall_s": "wall seconds"}).reset_index()


def starts_figure(starts: pd.DataFrame) -> Figure:
    """Draw the epochs that each start has trained. A start that repeats epochs gets a line of its own."""
    figure, panels = plt.subplots(2, 2, figsize=(9, 5.5), sharey=True, layout="constrained")
    settings = sorted(starts.setting.unique())
    for axes, (part, name) in zip(panels.flat, SWEEPS.items(), strict=True):
        for row, setting in enumerate(settings):
            height, reached = float(row), 0
            for start in starts[
                (starts.part == part) & (starts.setting == setting) & (starts.trained > 0)
            ].itertuples():
                if start.first <= reached:
                    height += 0.25
                axes.barh(height, start.trained, left=start.first - 1, height=0.2, color="tab:blue")
                axes.barh(
                    height, max(min(reached, start.last) - start.first + 1, 0), 0.2, start.first - 1, color="tab:red"
                )
                if start.how in ENDS:
                    axes.plot(start.last, height, marker=ENDS[start.how][0], color=ENDS[start.how][1], markersize=8)
                reached = max(reached, start.last)
        axes.set(title=name, xlabel="epoch", yticks=range(len(settings)), yticklabels=settings)
        axes.set(xlim=(0, None), ylim=(len(settings) - 0.2, -0.5))
        axes.spines[["top", "right"]].set_visible(False)
    handles = [
        plt.Rectangle((0, 0), 1, 1, color="tab:blue", label="trained"),
        plt.Rectangle((0, 0), 1, 1, color="tab:red", label="trained again"),
        *(
            plt.Line2D([], [], marker=m, color=c, label=label, linestyle="", markersize=8)
            for m, c, label in ENDS.values()
        ),
    ]
    figure.legend(handles=handles, loc="outside lower center", ncols=4, frameon=False)
    return figure


def main() -> None:
    results, out = parse_figure_folders(__doc__, Path(__file__).parent)
    starts, lines, submits = (pd.read_csv(results / f"{name}.csv") for name in ("starts", "lines", "submits"))
    tables = {"costs": costs_table(starts, lines), "submit": submit_table(submits)}
    publish_results(tables, {"epochs": starts_figure(starts)}, out)


if __name__ == "__main__":
    main()
