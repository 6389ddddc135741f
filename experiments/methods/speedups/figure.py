"""Compare a method with itself on real curves, by the rule of `paper --baseline`. Writes a table and a figure."""

import itertools
from pathlib import Path

import numpy as np
import pandas as pd
from matplotlib.figure import Figure

from structlearn.analysis.compare.mean_estimates import estimate_mean
from structlearn.analysis.compare.speedups import CostCurve, compare_curves, log_speedups
from structlearn.analysis.experiment import parse_figure_folders, publish_results
from structlearn.analysis.style import PAGE_WIDTH, figure_style

PANELS = list(itertools.product(("constant", "cosine"), ("accuracy", "loss")))
SEEDS, TABLES = 3, 1000
# The variant that is compared with Plain, whether it has the same seeds, and the true speed-up.
CASES = {
    "other seeds": ("Plain", False, 1),
    "five times the evaluations": ("Frequent", True, 1),
    "five times the evaluations, other seeds": ("Frequent", False, 1),
    "a tenth of the validation set": ("Small", True, 1),
    "a tenth of the validation set, other seeds": ("Small", False, 1),
    "costs halved, other seeds": ("Plain", False, 2),
    "costs doubled, five times the evaluations, other seeds": ("Frequent", False, 0.5),
}


def read_curves(points: pd.DataFrame, variant: str, score: str, pace: float = 1) -> list[CostCurve]:
    """Return the curve of each seed, with its costs divided by the pace."""
    curves = []
    for _, run in points[points["variant"] == variant].groupby("seed"):
        scores = run[score].to_numpy() * (1 if score == "accuracy" else -1)
        curves.append(CostCurve(run["step"].to_numpy() / pace, scores, scores.max()))
    return curves


def summarize(own: list[CostCurve], baselines: list[CostCurve], *, same_seeds: bool) -> str:
    """Draw tables. Return the share with a number, its median, and the share with an interval above 1."""
    pairs = [[compare_curves(seed, curve, baseline) for curve in own] for seed, baseline in enumerate(baselines)]
    rng, estimates = np.random.default_rng(0), []
    for _ in range(TABLES):
        order = rng.permutation(len(baselines))
        partners = order if same_seeds else order[SEEDS:]
        logs = log_speedups([pairs[order[index]][partners[index]] for index in range(SEEDS)])
        if logs:
            estimates.append(estimate_mean([logs]))
    median = np.exp(np.median([estimate.mean for estimate in estimates]))
    above = sum(estimate.has_spread and estimate.interval[0] > 0 for estimate in estimates)
    return f"{100 * len(estimates) / TABLES:.0f} %, {median:.2f}, {100 * above / TABLES:.0f} %"


def draw(points: pd.DataFrame) -> Figure:
    with figure_style():
        figure = Figure(figsize=(PAGE_WIDTH, 4.4), layout="constrained")
        for axes, (schedule, score) in zip(figure.subplots(2, 2).flat, PANELS, strict=True):
            sign = 1 if score == "accuracy" else -1
            for color, variant in enumerate(("Plain", "Frequent")):
                curve = read_curves(points[points["schedule"] == schedule], variant, score)[0]
                shown = curve.costs >= 60
                axes.plot(curve.costs[shown], sign * curve.scores[shown], ".", color=f"C{color}", markersize=2)
                fit = curve.fitted[shown[: len(curve.fitted)]]
                axes.plot(curve.costs[shown][: len(fit)], sign * fit, color=f"C{color}", label=f"{variant}, fitted")
            axes.axhline(sign * (curve.top - curve.margin), color="gray", linestyle="--", label="Frequent's target")
            axes.set(title=f"{schedule} rate", xlabel="step", ylabel=f"validation {score}")
        figure.axes[0].legend()
        return figure


def main() -> None:
    results, out = parse_figure_folders(__doc__, Path(__file__).parent)
    points = pd.read_csv(results / "curves.csv")
    rows = []
    for case, (variant, same_seeds, pace) in CASES.items():
        row = {"Method": case, "Truth": str(pace)}
        for schedule, score in PANELS:
            part = points[points["schedule"] == schedule]
            own, baselines = read_curves(part, variant, score, pace), read_curves(part, "Plain", score)
            row[f"{schedule.capitalize()} rate, {score}"] = summarize(own, baselines, same_seeds=same_seeds)
        rows.append(row)
    publish_results({"table": pd.DataFrame(rows)}, {"figure": draw(points)}, out)


if __name__ == "__main__":
    main()
