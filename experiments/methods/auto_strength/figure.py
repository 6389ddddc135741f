"""The tables and the figure of this experiment, from what ``run.py`` wrote.

python experiments/methods/auto_strength/figure.py [--results DIR] [--out DIR]
"""

from itertools import product
from pathlib import Path
from typing import Final

import pandas as pd
from matplotlib.figure import Figure

from structlearn.analysis.experiment import parse_figure_folders, publish_results
from structlearn.analysis.style import GREY, PAGE_WIDTH, PALETTE, figure_style

GROUPS: Final = {
    "development": {
        "clutter": "250 cluttered images", "noisy": "noisy labels", "text": "8,000 characters",
        "images": "50,000 images", "cifar": "1,000 photographs", "table": "table, 500 rows",
        "fine_tuning": "fine-tuning MiniLM", "corpus": "a million characters", "few": "100 images",
        "noisy_cifar": "noisy photographs", "words": "1,000 definitions", "cut": "table, 300 rows",
        "large_table": "table, 40,000 rows", "hundreds": "300 images", "census": "census, 400 rows",
    },
    "held out": {
        "questions": "800 questions", "small_cifar": "500 photographs", "deep": "600 images",
    },
}  # fmt: skip
TASKS: Final = {task: (title, group) for group, tasks in GROUPS.items() for task, title in tasks.items()}
REGULARIZERS: Final = {
    "shade": "SHADE", "reve": "REVE", "dropout": "dropout", "weight_decay": "weight decay", "l2": "L2", "l1": "L1",
}  # fmt: skip
DEFAULTS: Final = {"shade": "0.001", "reve": "0.0001", "dropout": "0.5", "l2": "0.1", "l1": "0.1"}
LOWEST_SHOWN: Final = -5


def gains(file: Path) -> pd.DataFrame:
    """Return a row for each task and regularizer, with each side's mean gain in test accuracy over no regularizer.

    "last" compares the last models of `auto` and of no regularizer. All other sides compare best models.
    """
    runs = pd.read_csv(file, dtype={"strength": str})
    runs = runs.merge(runs[runs.regularizer == "none"], on=["task", "seed"], suffixes=("", "_none"))
    runs["gain"] = runs.test_accuracy - runs.test_accuracy_none
    runs["last_gain"] = runs.last_test_accuracy - runs.last_test_accuracy_none
    rows = []
    for name, task in product(REGULARIZERS, TASKS):
        own = runs[(runs.task == task) & runs.regularizer.isin([name, "none"])]  # none is the strength 0
        auto, fixed = own[own.strength == "auto"], own[own.strength != "auto"].groupby("strength")
        if auto.empty:
            continue
        row = {
            "task": task, "regularizer": name,
            "none": auto.test_accuracy_none.mean(), "none_last": auto.last_test_accuracy_none.mean(),
            "auto": auto.gain.mean(), "auto_error": auto.gain.sem(),
            "last": auto.last_gain.mean(), "last_error": auto.last_gain.sem(),
        }  # fmt: skip
        if fixed.ngroups > 1:
            best, means = fixed.valid_accuracy.mean().idxmax(), fixed.gain.mean()
            row |= {
                "strength": f"{best} (of {fixed.ngroups - 1})", "default": means.get(DEFAULTS.get(name, ""), 0.0),
                "tuned": means[best], "tuned_error": fixed.gain.sem()[best],
            }  # fmt: skip
        rows.append(row)
    return pd.DataFrame(rows).fillna({"strength": ""})


def points(gain: float, error: float | None = None) -> str:
    """Format a gain; one that was not measured is empty."""
    if pd.isna(gain):
        return ""
    return f"{gain:+.2f}" if error is None else f"{gain:+.1f} ± {error:.1f}"


def by_task(table: pd.DataFrame) -> pd.DataFrame:
    """Return all sides of each task and regularizer."""
    return pd.DataFrame([
        {
            "regularizer": REGULARIZERS[row["regularizer"]], "task": TASKS[row["task"]][0],
            "set": TASKS[row["task"]][1], "none, %": f"{row['none']:.1f}", "default": points(row["default"]),
            "tuned": points(row["tuned"], row["tuned_error"]), "strength": row["strength"],
            "auto": points(row["auto"], row["auto_error"]), "last model: none, %": f"{row['none_last']:.1f}",
            "last model: auto": points(row["last"], row["last_error"]),
        }
        for _, row in table.iterrows()
    ])  # fmt: skip


def summary(table: pd.DataFrame) -> pd.DataFrame:
    """Return the mean and the worst gains over the tasks with a search, the held-out ones, and all."""
    parts = {
        "with a search": table[table.tuned.notna()],
        "held out": table[table.task.isin(GROUPS["held out"])],
        "all": table[table.regularizer != "reve"],
    }
    rows = []
    for label, part in parts.items():
        for name, own in part.groupby("regularizer", sort=False):
            rows.append({
                "tasks": f"{label} ({len(own)})", "regularizer": REGULARIZERS[str(name)],
                **{side: points(own[side].mean(skipna=False)) for side in ("default", "tuned", "auto")},
                "auto's worst": points(own.auto.min()),
                "last model: auto": points(own["last"].mean()), "last model: worst": points(own["last"].min()),
            })  # fmt: skip
    return pd.DataFrame(rows)


def draw(table: pd.DataFrame) -> Figure:
    """Plot the gains, with a panel for each regularizer."""
    with figure_style():
        figure = Figure(figsize=(PAGE_WIDTH, 8), layout="constrained")
        panels = figure.subplots(2, 3, sharey=True, sharex=True).ravel().tolist()
        place = pd.Series(range(len(TASKS)), index=list(TASKS))
        decay = table[table.regularizer == "weight_decay"].set_index("task")
        for axes, (name, title) in zip(panels, REGULARIZERS.items(), strict=True):
            own = table[table.regularizer == name].set_index("task")
            axes.axvline(0, color=GREY, linewidth=0.8)
            axes.plot(decay.tuned, place[decay.index], "|", color="black", markersize=9, label="tuned weight decay")
            default = own.default.clip(lower=LOWEST_SHOWN)
            axes.plot(default, place[own.index], "x", color=GREY, label=f"default (cut off at {LOWEST_SHOWN})")
            for side, label, shift, color in (
                ("tuned", "best of a search", -0.25, 1),
                ("auto", "auto, one run", 0.0, 0),
                ("last", "auto, last model", 0.25, 2),
            ):
                if own[side].isna().all():
                    continue
                axes.errorbar(
                    own[side], place[own.index] + shift, xerr=own[f"{side}_error"], fmt="o", markersize=3,
                    color=PALETTE[color], linewidth=0.8, label=label,
                )  # fmt: skip
            for group, tasks in GROUPS.items():
                first = place[next(iter(tasks))] - 0.5
                axes.axhline(first, color=GREY, linewidth=0.4)
                if axes in panels[2::3]:
                    axes.text(
                        0.98, first + 0.1, group, transform=axes.get_yaxis_transform(), ha="right", va="top", size=6
                    )
            axes.set_title(title, loc="left")
        panels[0].set_yticks(place, [title for title, _ in TASKS.values()])
        panels[0].set_ylim(len(TASKS) - 0.5, -0.5)
        panels[4].set_xlabel("points of test accuracy above no regularizer (mean and standard error of three seeds)")
        figure.legend(*panels[0].get_legend_handles_labels(), loc="outside upper center", ncols=3)
        return figure


def main() -> None:
    """Write the tables and the figure."""
    results, out = parse_figure_folders(__doc__, Path(__file__).parent)
    table = gains(results / "runs.csv")
    tables = {"table": summary(table), "table-tasks": by_task(table)}
    publish_results(tables, {"figure": draw(table)}, out)


if __name__ == "__main__":
    main()
