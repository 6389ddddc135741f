"""The tables and the figure of this experiment, from the runs that ``run.py`` has finished.

python experiments/methods/auto_optimizer/figure.py [--results DIR] [--out DIR]
"""

from __future__ import annotations

import math
from pathlib import Path
from statistics import median
from typing import TYPE_CHECKING, Any, Final, NamedTuple

import pandas as pd
from curves import final_score, merit, read_curve, sign
from matplotlib.figure import Figure
from matplotlib.lines import Line2D
from tasks import CHANGED_BY_RULE_3, SEEDS, TASKS, UNSEEN, Task, Workload

from structlearn.analysis.experiment import parse_figure_folders, publish_results
from structlearn.analysis.style import GREY, PAGE_WIDTH, PALETTE, figure_style

if TYPE_CHECKING:
    from matplotlib.axes import Axes

HERE: Final = Path(__file__).parent
TITLES: Final = {"recipe": "tuned recipe", "muon": "tuned Muon", "rule2": "auto, rule 2", "auto": "auto"}
COLORS: Final = {"recipe": "black", "muon": PALETTE[2], "rule2": PALETTE[1]}
TIMED: Final = {side: TITLES[side] for side in COLORS}
"""The sides whose runs are all from one machine."""
UNITS: Final = {"accuracy": "accuracy, %", "PSNR": "PSNR, dB"}


class Result(NamedTuple):
    """The runs of one side on one task, at its best setting."""

    lr: str
    weight_decay: str
    settings_tried: int
    finals: pd.Series[float]
    """The final score of each seed; nan if it has diverged."""
    curve: pd.DataFrame
    """The mean over the seeds, as far as all of them came."""


Results = dict[str, dict[str, Result]]
"""The results by task and side. Sides without runs are missing."""


def summarize(task: Task, runs: pd.DataFrame) -> Result:
    """Return the result of the setting that has the most seeds, or during tuning that of the best so far."""
    settings = [rows.to_dict("records") for _, rows in runs.groupby(["lr", "weight_decay"], sort=False)]
    best = max(settings, key=lambda rows: (len(rows), merit(task, rows[0])))
    return summarize_seeds(task, best, len(settings))


def summarize_seeds(task: Workload, rows: list[dict[Any, str]], settings_tried: int) -> Result:
    """Return the result of the runs of one setting."""
    curves = [read_curve(task, row) for row in rows]
    finals = pd.Series([final_score(task, curve) for curve in curves])
    mean = sum(curves[1:], curves[0]) / len(curves)
    return Result(rows[0]["lr"], rows[0]["weight_decay"], settings_tried, finals, mean.dropna(subset="test"))


def read_results(folder: Path) -> Results:
    results: Results = {name: {} for name in TASKS}
    for side in ("published", *TITLES):
        if (folder / f"{side}.csv").exists():
            for name, runs in pd.read_csv(folder / f"{side}.csv", dtype=str, na_filter=False).groupby("task"):
                results[str(name)][side] = summarize(TASKS[str(name)], runs)
    for name, sides in results.items():
        if name not in CHANGED_BY_RULE_3 and "rule2" in sides:
            sides["auto"] = sides["rule2"]
    return results


def task_title(name: str) -> str:
    return TASKS[name].title + (" (unseen)" if name in UNSEEN else "")


def unit(task: Workload) -> str:
    return UNITS.get(task.metric, task.metric)


def seed_note(result: Result) -> str:
    return "" if len(result.finals) == len(SEEDS) else f" (n = {len(result.finals)})"


def format_score(result: Result | None) -> str:
    """Format the mean and the standard deviation of the final scores."""
    if result is None:
        return "not run"
    finals = result.finals
    if finals.isna().any():
        return f"{finals.isna().sum()} of {len(finals)} diverged"
    digits = 1 if abs(finals.mean()) > 10 else 3
    spread = f" ± {finals.std():.{digits}f}" if len(finals) > 1 else ""
    return f"{finals.mean():.{digits}f}{spread}{seed_note(result)}"


def format_difference(task: Workload, result: Result, recipe: Result) -> str:
    """Format how much better than the tuned recipe a side ends."""
    gain = sign(task) * (result.finals.mean() - recipe.finals.mean())
    if task.metric == "accuracy":
        return f"{gain:+.1f} points"
    if task.metric == "PSNR":
        return f"{gain:+.1f} dB"
    return f"{100 * gain / abs(recipe.finals.mean()):+.1f} %"


def published_table(results: Results) -> pd.DataFrame:
    return pd.DataFrame(
        {
            "task": task.title,
            "score": unit(task),
            "published": task.published_score,
            "reproduced": format_score(results[name].get("published")),
            "tuned recipe": format_score(results[name].get("recipe")),
            "auto": format_score(results[name].get("auto")),
        }
        for name, task in TASKS.items()
        if task.published
    )


def score_table(results: Results) -> pd.DataFrame:
    rows = []
    for name, sides in results.items():
        row = {"task": task_title(name), "score": unit(TASKS[name])}
        for side, title in TITLES.items():
            row[title] = format_score(sides.get(side))
            if side != "recipe" and {side, "recipe"} <= sides.keys() and sides[side].finals.notna().all():
                row[title] += f" ({format_difference(TASKS[name], sides[side], sides['recipe'])})"
        rows.append(row)
    return pd.DataFrame(rows)


def share_to_reach(task: Task, result: Result, recipe: Result, column: str) -> float:
    """Return the share of the recipe's steps or seconds after which a side first has the recipe's final score."""
    end = recipe.curve.iloc[-1]
    leads = (sign(task) * (result.curve.test - end.test)).round(9).to_numpy()
    shares = (result.curve[column] / end[column]).to_numpy()
    if not (leads >= 0).any():
        return math.inf
    first = int((leads >= 0).argmax())
    if first == 0:
        return float(shares[0])
    overshoot = leads[first] / (leads[first] - leads[first - 1])
    return float(shares[first] - overshoot * (shares[first] - shares[first - 1]))


def format_share(share: float) -> str:
    return f"{share:.2f}" if math.isfinite(share) else "never"


def speed_table(results: Results) -> pd.DataFrame:
    rows = {name: {"task": task_title(name)} for name in TASKS}
    medians = {"task": "median, from scratch"}
    for side, title in TIMED.items():
        for column, heading in (("step", f"{title}: steps"), ("train_seconds", f"{title}: time")):
            from_scratch = []
            for name, sides in results.items():
                rows[name][heading] = ""
                if {side, "recipe"} <= sides.keys():
                    share = share_to_reach(TASKS[name], sides[side], sides["recipe"], column)
                    rows[name][heading] = format_share(share) + seed_note(sides[side])
                    if TASKS[name].head_factor is None:
                        from_scratch.append(share)
            if from_scratch:
                medians[heading] = f"{format_share(median(from_scratch))} ({len(from_scratch)} tasks)"
    return pd.DataFrame([*rows.values(), medians]).fillna("")


def settings_table(results: Results) -> pd.DataFrame:
    return pd.DataFrame(
        {
            "task": task_title(name),
            "side": TITLES.get(side, side),
            "rate": result.lr,
            "weight decay": result.weight_decay,
            "settings tried": str(result.settings_tried),
            "seeds": str(len(result.finals)),
            "seconds a run": f"{result.curve.train_seconds.max():.1f}",
            "core's GFLOP/s": f"{result.curve.gflops.mean():.0f}",
        }
        for name, sides in results.items()
        for side, result in sides.items()
        if side != "auto" or name in CHANGED_BY_RULE_3
    )


def line_width(side: str) -> float:
    return 1.9 if side in {"auto", "rule2"} else 1.0


def draw_task(axes: Axes, name: str, sides: dict[str, Result]) -> None:
    """Draw each side's mean curve, and the recipe's final score."""
    axes.set_title(TASKS[name].title + ("*" if name in UNSEEN else ""))
    axes.set_ylabel(unit(TASKS[name]))
    curves = {side: sides[side].curve for side in TIMED if side in sides and len(sides[side].curve)}
    if not curves:
        axes.text(0.5, 0.5, "not run", ha="center", color=GREY)
        axes.set(xticks=[], yticks=[])
        return
    for side, curve in curves.items():
        seconds, scores = curve.train_seconds.to_numpy(), curve.test.to_numpy()
        axes.plot(seconds, scores, "o-", color=COLORS[side], linewidth=line_width(side), markersize=3, markevery=[-1])
        if seed_note(sides[side]):
            axes.text(seconds[-1], scores[-1], seed_note(sides[side]), color=COLORS[side], ha="right", va="bottom")
        if side == "recipe":
            axes.axhline(scores[-1], color=GREY, linestyle="--", linewidth=0.7, zorder=1)
    # The first scores are far off, and would flatten the part in which the sides differ.
    shown = pd.concat([curve.test.iloc[len(curve) // 6 :] for curve in curves.values()])
    margin = 0.12 * (shown.max() - shown.min()) + 0.001 * abs(shown.max())
    axes.set_ylim(shown.min() - margin, shown.max() + margin)
    axes.set_xlim(left=0)
    axes.locator_params(nbins=4)


def figure(results: Results) -> Figure:
    with figure_style():
        made = Figure(figsize=(1.45 * PAGE_WIDTH, 5.4), layout="constrained")
        for axes, (name, sides) in zip(made.subplots(3, 5).flat, results.items(), strict=True):
            draw_task(axes, name, sides)
        lines = [Line2D([], [], color=COLORS[side], linewidth=line_width(side), label=TITLES[side]) for side in TIMED]
        target = Line2D([], [], color=GREY, linestyle="--", linewidth=0.7, label="the recipe's final score")
        made.legend(handles=[*reversed(lines), target], loc="outside upper center", ncols=5, fontsize=8.5)
        made.supxlabel(
            "Seconds of training on one CPU core. Test scores, means of three seeds; all sides take the same number of "
            "steps. *Unseen task.",
            fontsize=8,
        )
    return made


def main() -> None:
    folder, out = parse_figure_folders(__doc__, HERE)
    results = read_results(folder)
    tables = {
        "table": score_table(results),
        "table-speed": speed_table(results),
        "table-published": published_table(results),
        "table-settings": settings_table(results),
    }
    publish_results(tables, {"figure": figure(results)}, out)


if __name__ == "__main__":
    main()
