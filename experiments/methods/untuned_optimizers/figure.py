"""The tables and the figure of this experiment, from what ``run.py`` and ``alrao.py`` wrote.

python experiments/methods/untuned_optimizers/figure.py [--results DIR] [--out DIR]
"""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING, Final

import numpy as np
import pandas as pd
from matplotlib.figure import Figure
from tasks import DEVELOPMENT, HELD_OUT, TASKS

from structlearn.analysis.experiment import parse_figure_folders, publish_results
from structlearn.analysis.style import GREY, PAGE_WIDTH, PALETTE, figure_style

if TYPE_CHECKING:
    from matplotlib.axes import Axes

HERE: Final = Path(__file__).parent
SEEDS: Final = 3
SIDES: Final = {
    "auto": "auto",
    "schedule_free": "Schedule-Free",
    "prodigy": "Prodigy",
    "alrao": "Alrao-Adam",
    "adam": "default Adam",
}
COLUMNS: Final = {"adamw": "tuned AdamW", **SIDES}
GROUPS: Final = {"development": DEVELOPMENT, "held-out": HELD_OUT}
LIMIT: Final = 6.0
"""The figure cuts off differences beyond this."""
COUNTS: Final = [f"⁽{digit}⁾" for digit in "⁰¹²³⁴"]
"""Marks on a mean of fewer seeds or tasks than planned."""


def is_regression(task: str) -> bool:
    return TASKS[task].kind == "regression"


def read(path: Path) -> pd.DataFrame:
    """Return the runs with their `score`: accuracy, or a regression's loss. Of AdamW only the best rate is kept."""
    runs = pd.read_csv(path)
    runs["loss"] = runs.loss.fillna(np.inf)
    runs["score"] = runs.loss.where(runs.task.map(is_regression), runs.accuracy)
    kept = [runs[runs.side != "adamw"]]
    for task, tried in runs[runs.side == "adamw"].groupby("task"):
        scores = tried.groupby("lr").score.agg(["mean", "size"]).query(f"size == {SEEDS}")["mean"]
        if len(scores):
            best = scores.index[int(scores.argmin() if is_regression(str(task)) else scores.argmax())]
            assert tried.lr.min() < best < tried.lr.max(), f"{task}: AdamW's best rate, {best}, is at an edge"
            kept.append(tried[tried.lr == best])
    return pd.concat(kept)


def select(runs: pd.DataFrame, task: str, side: str) -> pd.DataFrame:
    return runs[(runs.task == task) & (runs.side == side)]


def differences(runs: pd.DataFrame, task: str, side: str) -> pd.Series[float]:
    """Return how much better each seed is than tuned AdamW's mean: in points, or in % of a regression's loss."""
    scores, tuned = select(runs, task, side).score, select(runs, task, "adamw").score.mean()
    return (100 * (1 - scores / tuned) if is_regression(task) else scores - tuned).dropna()


def task_differences(runs: pd.DataFrame, group: str, side: str) -> pd.Series[float]:
    """Return the mean difference on each task of a group that has an accuracy, and has been run."""
    means = [differences(runs, task, side).mean() for task in GROUPS[group] if not is_regression(task)]
    return pd.Series(means, dtype=float).dropna()


def format_seeds(values: pd.Series[float], digits: int) -> str:
    """Format the mean and the standard deviation, and the number of seeds if some are missing."""
    if values.empty:
        return ""
    if failed := int(np.isinf(values).sum()):
        return f"{failed} of {len(values)} diverged"
    spread = f" ± {values.std():.{digits}f}" if len(values) > 1 else ""
    return f"{values.mean():.{digits}f}{spread}" + ("" if len(values) == SEEDS else f" (n = {len(values)})")


def format_range(rates: pd.Series[float]) -> str:
    return " to ".join(dict.fromkeys(f"{each:.2g}" for each in (rates.min(), rates.max()))) if len(rates) else ""


def score_table(runs: pd.DataFrame) -> pd.DataFrame:
    """Return the test score of each task and side, the rates, and each group's average difference in accuracy."""
    rows = []
    for group, tasks in GROUPS.items():
        for name, task in tasks.items():
            digits, unit = (5, "loss") if is_regression(name) else (1, "%")
            row = {"tasks": group, "task": f"{task.title} ({unit})"}
            row |= {title: format_seeds(select(runs, name, side).score, digits) for side, title in COLUMNS.items()}
            row["AdamW's rate"] = format_range(select(runs, name, "adamw").lr)
            rows.append(row | {"auto's rate": format_range(select(runs, name, "auto").chosen_lr)})
        row = {"tasks": group, "task": "average difference in accuracy (points)"}
        for side, title in SIDES.items():
            if len(found := task_differences(runs, group, side)):
                row[title] = f"{found.mean():+.2f} (n = {len(found)})"
        rows.append(row)
    return pd.DataFrame(rows).fillna("")


def loss_table(runs: pd.DataFrame) -> pd.DataFrame:
    """Return the test loss of each task and side."""
    return pd.DataFrame(
        {"tasks": group, "task": task.title}
        | {
            title: format_seeds(select(runs, name, side).loss, 5 if is_regression(name) else 3)
            for side, title in COLUMNS.items()
        }
        for group, tasks in GROUPS.items()
        for name, task in tasks.items()
    )


def alrao_table(variants: pd.DataFrame, runs: pd.DataFrame) -> pd.DataFrame:
    """Return the test scores of `alrao.py`, above those of plain `auto` and tuned AdamW with the same seeds."""
    references = runs[runs.side.isin(["auto", "adamw"])].merge(variants[["task", "seed"]].drop_duplicates())
    references = references.assign(variant=references.side.map(COLUMNS)).sort_values("variant")
    rows: dict[str, dict[str, str]] = {}
    for (variant, task), found in pd.concat([variants, references]).groupby(["variant", "task"], sort=False):
        name = str(task)
        cell = format_seeds(found.loss, 5) if is_regression(name) else format_seeds(found.accuracy, 1)
        heading = f"{TASKS[name].title} ({'loss' if is_regression(name) else '%'})"
        rows.setdefault(str(variant), {"variant": str(variant)})[heading] = cell
    return pd.DataFrame(list(rows.values())).fillna("")


def draw_bar(axes: Axes, y: float, values: pd.Series[float], note: str, *, average: bool = False) -> None:
    """Draw the mean of some differences as a labelled bar. Seeds are dots; a bar that is cut off ends in an arrow."""
    if values.empty:
        axes.text(-0.3, y, "not run", ha="right", va="center", color=GREY)
        return
    mean = float(values.mean())
    color, end = PALETTE[0 if mean >= 0 else 1], float(np.clip(mean, -LIMIT, LIMIT))
    axes.barh(y, end, height=0.62, color=color, linewidth=0)
    if end != mean:
        axes.plot(end, y, marker="<" if mean < 0 else ">", markersize=8, color=color, markeredgewidth=0, clip_on=False)
    if not average:
        shown = values[values.abs() < LIMIT]
        axes.plot(shown, [y] * len(shown), "o", color="black", markersize=1.8, markeredgewidth=0)
    # The label goes on the side of zero that the bar leaves free, beyond the dots.
    free = 0.0 if average else float(np.clip(values.max() if mean < 0 else values.min(), -LIMIT / 3, LIMIT / 3))
    x, align = (max(free, 0) + 0.4, "left") if mean < 0 else (min(free, 0) - 0.4, "right")
    label = f"{mean:+.1f}{note}".replace("-", "−") if np.isfinite(mean) else "diverged"
    axes.text(x, y, label, ha=align, va="center", fontweight="bold" if average else "normal")


def draw_side(axes: Axes, runs: pd.DataFrame, side: str) -> dict[float, str]:
    """Draw one side's differences on all tasks, and return the labels of the rows by position."""
    labels, y = {}, 0.0
    for group, tasks in GROUPS.items():
        labels[y] = f"{group.capitalize()} tasks"
        for name in sorted(tasks, key=is_regression):
            y += 1
            values = differences(runs, name, side)
            note = " %" * is_regression(name) + COUNTS[len(values)] * (len(values) < SEEDS)
            draw_bar(axes, y, values, note)
            labels[y] = tasks[name].title + " (loss)" * is_regression(name)
        y += 1
        means = task_differences(runs, group, side)
        missing = len(means) < sum(not is_regression(name) for name in tasks)
        draw_bar(axes, y, means, COUNTS[len(means)] if missing else "", average=True)
        labels[y] = "Average of the accuracies"
        axes.axhspan(y - 0.5, y + 0.5, color="#EEEEEE", linewidth=0, zorder=0)
        axes.vlines(0, y - len(tasks) - 0.5, y + 0.5, color="black", linewidth=0.7)
        y += 1.3
    axes.set(xlim=(-LIMIT - 0.6, LIMIT + 0.6), ylim=(y - 0.7, -0.5), xticks=(-5, 0, 5))
    axes.set_title(SIDES[side], fontsize=9.5, fontweight="bold" if side == "auto" else "normal")
    axes.grid(visible=False)
    axes.spines["left"].set_visible(False)
    axes.tick_params(axis="y", length=0, labelsize=8)
    return labels


def figure(runs: pd.DataFrame) -> Figure:
    """Return a panel for each side, with its difference to tuned AdamW on each task."""
    with figure_style():
        made = Figure(figsize=(PAGE_WIDTH, 3.9), layout="constrained")
        panels = made.subplots(1, len(SIDES), sharey=True, squeeze=False)[0]
        for axes, side in zip(panels, SIDES, strict=True):
            labels = draw_side(axes, runs, side)
        panels[0].set_yticks(list(labels), list(labels.values()))
        for label in panels[0].get_yticklabels():
            label.set_fontweight("bold" if label.get_text().endswith(" tasks") else "normal")
        panels[0].tick_params(axis="y", pad=6)
        made.suptitle("Without tuning: difference to AdamW at its best learning rate", fontsize=10)
        incomplete = any(text.get_text().endswith(tuple(COUNTS)) for axes in panels for text in axes.texts)
        made.supxlabel(
            "Points of test accuracy (regression: % of the test loss); right of zero is better than tuned AdamW.\n"
            f"Bars are means, dots are seeds; arrows mark bars that are cut off at {LIMIT:g}."
            + " ⁽ⁿ⁾: only n seeds or tasks."
            * incomplete,
            fontsize=7.5,
        )
    return made


def main() -> None:
    results, out = parse_figure_folders(__doc__, HERE)
    runs = read(results / "runs.csv")
    tables = {"table": score_table(runs), "table-losses": loss_table(runs)}
    if (results / "alrao.csv").exists():
        tables["table-alrao"] = alrao_table(pd.read_csv(results / "alrao.csv"), runs)
    publish_results(tables, {"figure": figure(runs)}, out)


if __name__ == "__main__":
    main()
