"""The tables and the figure for different starting weights, from the runs that ``run_starts.py`` has finished.

python experiments/methods/auto_optimizer/figure_starts.py [--results DIR] [--out DIR]

The runs are read from the folder ``starts`` in that of the results.
"""

from pathlib import Path
from typing import Final

import pandas as pd
from curves import final_merit
from figure import Result, Results, format_difference, format_score, line_width, summarize_seeds, unit
from matplotlib.axes import Axes
from matplotlib.figure import Figure
from matplotlib.lines import Line2D
from start_tasks import DEVELOPMENT, HEAD_SIZES
from tasks import Workload
from unseen_tasks import STILL_UNSEEN, UNSEEN

from structlearn.analysis.experiment import parse_figure_folders, publish_results
from structlearn.analysis.style import PAGE_WIDTH, PALETTE, figure_style

HERE: Final = Path(__file__).parent
TASKS: Final = DEVELOPMENT | UNSEEN
TITLES: Final = {
    "adamw": "tuned AdamW",
    "auto": "auto",
    "not_pretrained": "auto, pretrained=False",
}
COLORS: Final = {"adamw": "black", "auto": PALETTE[1], "not_pretrained": PALETTE[2]}


def summarize(task: Workload, runs: pd.DataFrame) -> Result:
    """Return the result of the setting that has the most seeds, or during tuning that of the best so far."""
    settings = [rows.to_dict("records") for _, rows in runs.groupby(["lr", "head_lr", "weight_decay"], sort=False)]
    best = max(settings, key=lambda rows: (len(rows), final_merit(task, rows[0])))
    result = summarize_seeds(task, best, len(settings))
    if best[0]["head_lr"]:
        return result._replace(lr=f"{result.lr} (head: {best[0]['head_lr']})")
    return result


def read_results(folder: Path) -> Results:
    workloads: dict[str, Workload] = {**TASKS, **HEAD_SIZES}
    results: Results = {name: {} for name in workloads}
    for side in TITLES:
        if (folder / f"{side}.csv").exists():
            for name, runs in pd.read_csv(folder / f"{side}.csv", dtype=str, na_filter=False).groupby("task"):
                results[str(name)][side] = summarize(workloads[str(name)], runs)
    return results


def task_title(name: str) -> str:
    return TASKS[name].title + (" (unseen)" if name in STILL_UNSEEN else "")


def score_table(results: Results) -> pd.DataFrame:
    rows = []
    for name, task in TASKS.items():
        sides = results[name]
        row = {"task": task_title(name), "score": unit(task)} | dict.fromkeys(TITLES.values(), "")
        for side, result in sides.items():
            row[TITLES[side]] = format_score(result)
            if side != "adamw" and "adamw" in sides and result.finals.notna().all():
                row[TITLES[side]] += f" ({format_difference(task, result, sides['adamw'])})"
        rows.append(row)
    return pd.DataFrame(rows)


def settings_table(results: Results) -> pd.DataFrame:
    return pd.DataFrame(
        {
            "task": task_title(name),
            "side": TITLES[side],
            "rate": result.lr,
            "weight decay": result.weight_decay,
            "settings tried": str(result.settings_tried),
            "seconds a run": f"{result.curve.train_seconds.max():.1f}",
        }
        for name in TASKS
        for side, result in results[name].items()
    )


def head_size_table(results: Results) -> pd.DataFrame:
    rows = []
    for name, task in HEAD_SIZES.items():
        row = {"head's size / backbone's": task.title}
        row[f"auto: {unit(task)}"] = format_score(results[name].get("auto"))
        rows.append(row)
    return pd.DataFrame(rows)


def draw_task(axes: Axes, name: str, sides: dict[str, Result]) -> None:
    """Draw each side's mean curve."""
    task = TASKS[name]
    axes.set_title(task.title + ("*" if name in STILL_UNSEEN else ""))
    axes.set(ylabel=unit(task), xlim=(0, 1.05 * task.steps))
    axes.locator_params(nbins=4)
    curves = {side: result.curve for side, result in sides.items() if len(result.curve)}
    for side, curve in curves.items():
        steps, scores = curve.step.to_numpy(), curve.test.to_numpy()
        axes.plot(steps, scores, "o-", color=COLORS[side], linewidth=line_width(side), markersize=2.5)
    if curves:
        # The first scores are far off, and would flatten the part in which the sides differ.
        shown = pd.concat([curve.test.iloc[len(curve) // 5 :] for curve in curves.values()])
        margin = 0.12 * (shown.max() - shown.min()) + 0.001 * abs(shown.max())
        axes.set_ylim(shown.min() - margin, shown.max() + margin)


def figure(results: Results) -> Figure:
    with figure_style():
        made = Figure(figsize=(1.45 * PAGE_WIDTH, 3.9), layout="constrained")
        for axes, name in zip(made.subplots(2, 5).flat, TASKS, strict=True):
            draw_task(axes, name, results[name])
        lines = [Line2D([], [], color=COLORS[side], linewidth=line_width(side), label=TITLES[side]) for side in TITLES]
        made.legend(handles=lines, loc="outside upper center", ncols=len(lines), fontsize=8.5)
        made.supxlabel("Steps. Test scores, means of three seeds. *Unseen task.", fontsize=8)
    return made


def main() -> None:
    folder, out = parse_figure_folders(__doc__, HERE)
    results = read_results(folder / "starts")
    tables = {
        "table-starts": score_table(results),
        "table-starts-settings": settings_table(results),
        "table-head-sizes": head_size_table(results),
    }
    publish_results(tables, {"figure-starts": figure(results)}, out)


if __name__ == "__main__":
    main()
