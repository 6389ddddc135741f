"""Make the tables and the figure of halving against random search from the kept results.

python experiments/reproductions/others/halving/figure.py
"""

from pathlib import Path

import pandas as pd
from matplotlib.figure import Figure

from structlearn.analysis.experiment import parse_figure_folders, publish_results
from structlearn.analysis.style import PAGE_WIDTH, figure_style, line_style

NAMES = {"halving": "with halving", "random": "plain random search"}


def reached(best: pd.DataFrame) -> tuple[float, pd.Series]:
    """Return the best accuracy that both searches of a seed reach, and the steps that each has spent until then."""
    target = best.groupby("search").valid_accuracy.max().min()
    return target, best[best.valid_accuracy >= target].groupby("search").spent.min()


def table(runs: pd.DataFrame, best: pd.DataFrame) -> pd.DataFrame:
    """Return a row for each seed and search."""
    rows = []
    for (seed, search), mine in runs.groupby(["seed", "search"]):
        both = best[best.seed == seed]
        (target, steps), found = reached(both), both[both.search == search].iloc[-1]
        whole = runs[(runs.seed == seed) & (runs.search == "random")].set_index("run").valid_accuracy
        rows.append(
            {
                "seed": str(seed),
                "search": search,
                "common best, %": f"{100 * target:.2f}",
                "steps to it": f"{steps[search]:,}",
                "all steps": f"{mine.steps.sum():,}",
                "own best, %": f"{100 * found.valid_accuracy:.2f}",
                "its test, %": f"{100 * found.test_accuracy:.2f}",
                f"its rank of {len(whole)}": str(1 + (whole > whole[found.run]).sum()),
                "starts": str(mine.starts.sum()),
                "time, s": f"{mine.seconds.sum():.0f}",
            }
        )
    return pd.DataFrame(rows)


def figure(runs: pd.DataFrame, best: pd.DataFrame) -> Figure:
    """Draw the best accuracy so far against the steps of all runs, a panel for each seed."""
    seeds, totals = best.groupby("seed"), runs.groupby(["seed", "search"]).steps.sum()
    with figure_style():
        made = Figure(figsize=(PAGE_WIDTH / 2, 0.6 + 1.15 * len(seeds)), layout="constrained")
        panels = made.subplots(len(seeds), sharex=True, squeeze=False)[:, 0]
        for axes, (seed, both) in zip(panels, seeds, strict=True):
            target, steps = reached(both)
            for place, (search, mine) in enumerate(both.groupby("search")):
                line, scores = line_style(place), list(100 * mine.valid_accuracy)
                spent = [*mine.spent, totals[seed, search]]
                axes.step(spent, scores + scores[-1:], where="post", c=line.colour, ls=line.dash, label=NAMES[search])
                axes.plot(steps[search], scores[spent.index(steps[search])], line.marker, c=line.colour, ms=5)
            title = f"seed {seed}: {100 * target:.2f} % after {steps['halving']:,} steps, plain {steps['random']:,}"
            axes.set_title(title, loc="left")
            axes.set(xscale="log", xlim=(totals.max() / 200, None), ylim=(100 * target - 5, 100 * target + 1.5))
            axes.xaxis.set_major_formatter("{x:,.0f}")
        panels[-1].set(xlabel="training steps of all runs together", xlim=(None, 1.1 * totals.max()))
        made.supylabel("best validation accuracy so far, %", fontsize="medium")
        made.legend(*panels[0].get_legend_handles_labels(), loc="outside upper center", ncols=2)
    return made


def main() -> None:
    results, out = parse_figure_folders(__doc__, Path(__file__).parent)
    runs, best = (pd.read_csv(results / f"{name}.csv", dtype={"run": str}) for name in ("runs", "best"))
    publish_results({"table": table(runs, best)}, {"figure": figure(runs, best)}, out)


if __name__ == "__main__":
    main()
