"""The tables and the figures of this experiment, from the runs that ``run.py`` and ``run_timing.py`` have finished.

python experiments/methods/auto_optimizer/figure.py [--results DIR] [--out DIR]
"""

import math
from pathlib import Path
from statistics import median
from typing import Any, Final, NamedTuple

import numpy as np
import pandas as pd
from curves import final_score, merit, read_curve, sign
from matplotlib.axes import Axes
from matplotlib.figure import Figure
from matplotlib.lines import Line2D
from tasks import SEEDS, STILL_UNSEEN, TASKS, Task, Workload
from timing import seconds_after

from structlearn.analysis.experiment import parse_figure_folders, publish_results
from structlearn.analysis.style import GREY, PAGE_WIDTH, PALETTE, figure_style

HERE: Final = Path(__file__).parent
TITLES: Final = {"recipe": "tuned recipe", "muon": "tuned Muon", "auto": "auto"}
COLORS: Final = {"recipe": "black", "muon": PALETTE[2], "auto": PALETTE[1]}
FROM_SCRATCH: Final = [name for name, task in TASKS.items() if task.head_factor is None]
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
    return results


def read_timings(folder: Path) -> dict[str, pd.DataFrame]:
    """Return the timed runs of the tasks that have any."""
    files = {name: folder / "timing" / f"{name}.csv" for name in TASKS}
    timings = {name: pd.read_csv(file) for name, file in files.items() if file.exists()}
    return {name: runs for name, runs in timings.items() if len(runs)}


def add_times(sides: dict[str, Result], timed: pd.DataFrame | None) -> None:
    """Give the curves the column `time`: a share of the recipe's whole run on the machine that timed that side."""
    if "recipe" not in sides:
        return
    if "muon" in sides:
        curve = sides["muon"].curve
        sides["muon"] = sides["muon"]._replace(
            curve=curve.assign(time=curve.train_seconds / sides["recipe"].curve.train_seconds.iloc[-1])
        )
    if timed is not None:
        seconds = {
            side: seconds_after(sides[side].curve.step.to_numpy(), timed[timed.side == side]).mean(0)
            for side in sides.keys() & {"recipe", "auto"}
        }
        for side, times in seconds.items():
            sides[side] = sides[side]._replace(curve=sides[side].curve.assign(time=times / seconds["recipe"][-1]))


def task_title(name: str) -> str:
    return TASKS[name].title + (" (unseen)" if name in STILL_UNSEEN else "")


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
    """Return the share of the recipe's steps or time after which a side first has the recipe's final score."""
    end = recipe.curve.iloc[-1]
    leads = (sign(task) * (result.curve.test - end.test)).round(9).to_numpy()
    shares = (result.curve.step / end.step if column == "step" else result.curve.time).to_numpy()
    if not (leads >= 0).any():
        return math.inf
    first = int((leads >= 0).argmax())
    if first == 0:
        return float(shares[0])
    overshoot = leads[first] / (leads[first] - leads[first - 1])
    return float(shares[first] - overshoot * (shares[first] - shares[first - 1]))


def format_share(share: float) -> str:
    return f"{share:.2f}" if math.isfinite(share) else "never"


def fine_tuning_table(results: Results) -> pd.DataFrame:
    return pd.DataFrame(
        {"task": task.title} | {title: format_score(results[name].get(side)) for side, title in TITLES.items()}
        for name, task in TASKS.items()
        if name not in FROM_SCRATCH
    )


def speed_table(results: Results) -> pd.DataFrame:
    """Compare when the sides first have the recipe's final score, which the recipe itself may have before its end."""
    rows = {name: {"task": task_title(name)} for name in TASKS}
    medians = {"task": "median, from scratch"}
    for side, title in TITLES.items():
        baseline = "its whole run" if side == "recipe" else "the recipe's"
        for column, quantity in (("step", "steps"), ("time", "time")):
            heading = f"{title}: {quantity} / {baseline}"
            from_scratch = []
            for name, sides in results.items():
                rows[name][heading] = ""
                if {side, "recipe"} <= sides.keys() and column in sides[side].curve:
                    share = share_to_reach(TASKS[name], sides[side], sides["recipe"], column)
                    if side != "recipe":
                        share /= share_to_reach(TASKS[name], sides["recipe"], sides["recipe"], column)
                    rows[name][heading] = format_share(share) + seed_note(sides[side])
                    if name in FROM_SCRATCH:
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
        if side != "auto"
    )


def timing_table(timings: dict[str, pd.DataFrame]) -> pd.DataFrame:
    rows = []
    for name, task in TASKS.items():
        row = {"task": task_title(name), "steps timed": "none"}
        if name in timings:
            runs = dict(list(timings[name].sort_values("seed").groupby("side")))
            recipe, auto = (seconds_after(np.array([task.steps]), runs[side])[:, 0] for side in ("recipe", "auto"))
            scores = runs["auto"].score
            row |= {
                "steps timed": f"{int(runs['auto'].step.iloc[0].split()[-1]):,} of {task.steps:,}",
                "recipe, ms a step": f"{1e3 * recipe.mean() / task.steps:.2f}",
                "auto, ms a step": f"{1e3 * auto.mean() / task.steps:.2f}",
                "ratio": f"{auto.mean() / recipe.mean():.2f}",
                "ratio of each seed": ", ".join(f"{ratio:.2f}" for ratio in auto / recipe),
                "auto's score in these runs": f"{scores.mean():.4g}" if scores.notna().all() else "",
            }
        rows.append(row)
    return pd.DataFrame(rows).fillna("")


def line_width(side: str) -> float:
    return 1.9 if side == "auto" else 1.0


def draw_task(axes: Axes, name: str, sides: dict[str, Result]) -> None:
    """Draw each side's mean curve, and the recipe's final score."""
    axes.set_title(TASKS[name].title + ("*" if name in STILL_UNSEEN else ""))
    axes.set_ylabel(unit(TASKS[name]))
    curves = {side: sides[side].curve for side in TITLES if side in sides}
    curves = {side: curve for side, curve in curves.items() if len(curve) and "time" in curve}
    if not curves:
        axes.text(0.5, 0.5, "not run", ha="center", color=GREY)
        axes.set(xticks=[], yticks=[])
        return
    for side, curve in curves.items():
        times, scores = curve.time.to_numpy(), curve.test.to_numpy()
        axes.plot(times, scores, "o-", color=COLORS[side], linewidth=line_width(side), markersize=3, markevery=[-1])
        if seed_note(sides[side]):
            axes.text(times[-1], scores[-1], seed_note(sides[side]), color=COLORS[side], ha="right", va="bottom")
        if side == "recipe":
            axes.axhline(scores[-1], color=GREY, linestyle="--", linewidth=0.7, zorder=1)
    # The first scores are far off, and would flatten the part in which the sides differ.
    shown = pd.concat([curve.test.iloc[len(curve) // 6 :] for curve in curves.values()])
    margin = 0.12 * (shown.max() - shown.min()) + 0.001 * abs(shown.max())
    axes.set_ylim(shown.min() - margin, shown.max() + margin)
    axes.set_xlim(left=0)
    axes.locator_params(nbins=4)


def add_legend(made: Figure, sides: list[str]) -> None:
    lines = [Line2D([], [], color=COLORS[side], linewidth=line_width(side), label=TITLES[side]) for side in sides]
    target = Line2D([], [], color=GREY, linestyle="--", linewidth=0.7, label="the recipe's final score")
    made.legend(handles=[*lines, target], loc="outside upper center", ncols=5, fontsize=8.5)


def figure(results: Results) -> Figure:
    with figure_style():
        made = Figure(figsize=(1.45 * PAGE_WIDTH, 5.4), layout="constrained")
        for axes, (name, sides) in zip(made.subplots(3, 5).flat, results.items(), strict=True):
            draw_task(axes, name, sides)
        add_legend(made, list(reversed(TITLES)))
        made.supxlabel(
            "Training time on one CPU core, as a share of the tuned recipe's. Test scores, means of three seeds; all "
            "sides take the same number of steps. *Unseen task.",
            fontsize=8,
        )
    return made


def main() -> None:
    folder, out = parse_figure_folders(__doc__, HERE)
    results, timings = read_results(folder), read_timings(folder)
    for name, sides in results.items():
        add_times(sides, timings.get(name))
    tables = {
        "table": score_table(results),
        "table-fine-tuning": fine_tuning_table(results),
        "table-speed": speed_table(results),
        "table-published": published_table(results),
        "table-settings": settings_table(results),
        "table-timing": timing_table(timings),
    }
    publish_results(tables, {"figure": figure(results)}, out)


if __name__ == "__main__":
    main()
