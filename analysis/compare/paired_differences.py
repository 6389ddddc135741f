"""Differences between settings, paired by seed, with Student's 95 % interval; and their figure."""

import math
from collections.abc import Collection
from dataclasses import dataclass
from typing import Final

import numpy as np
import pandas as pd
from matplotlib.figure import Figure

from structlearn.analysis import formatting
from structlearn.analysis.compare.comparable_runs import ComparableRuns
from structlearn.analysis.compare.mean_estimates import ERROR_RATE, BySeed, estimate_mean, mean_and_limits
from structlearn.analysis.digits import format_difference
from structlearn.analysis.grouping import is_averaged, is_excluded
from structlearn.analysis.metric_columns import higher_is_better
from structlearn.analysis.plots.drawing import ACCURACY_TITLES, grow_figure, metric_name
from structlearn.analysis.plots.panel_layout import draw_intervals, make_figure
from structlearn.analysis.style import PAGE_WIDTH, figure_style

MAX_ROWS: Final = 16
"""Maximum number of settings in the figure."""
_FEW_SEEDS: Final = 3  # the interval is ±12.7 standard errors with two seeds, and ±4.3 with three
_COLUMNS: Final = ["group", "baseline", "measure", "pairs", "difference", "low", "high", "verdict"]


@dataclass(frozen=True)
class PairedScores:
    """A setting's and the baseline's score at each shared seed, and whether one failed where the other learned."""

    scores: dict[int, tuple[float, float]]
    setting_failed: bool
    baseline_failed: bool

    @property
    def differences(self) -> BySeed:
        """The setting's scores minus the baseline's."""
        return {seed: own - baseline for seed, (own, baseline) in self.scores.items()}

    @property
    def are_positive(self) -> bool:
        """Whether the scores have `log_ratios`."""
        return all(min(pair) > 0 for pair in self.scores.values())

    def log_ratios(self, *, high: bool) -> BySeed:
        """Return the logarithms of the scores' ratios, which are positive where the setting is better."""
        sign = 1 if high else -1
        return {seed: sign * math.log(own / baseline) for seed, (own, baseline) in self.scores.items()}

    def summarize(self, *, high: bool) -> dict[str, float | bool]:
        """Return the mean difference with its interval and its test."""
        estimate = estimate_mean([self.differences])
        limits = dict(zip(("difference", "low", "high"), mean_and_limits(estimate), strict=True))
        failed = self.leader_failed(is_better=(estimate.mean > 0) == high)
        return {**limits, "seeds": estimate.seeds, "leader_failed": failed, "p": estimate.p_value}

    def leader_failed(self, *, is_better: bool) -> bool:
        """Return whether the one that is ahead leads only at the seeds that it has survived."""
        return self.setting_failed if is_better else self.baseline_failed


def pair_scores(runs: pd.DataFrame, baseline: str, measure: str) -> dict[str, PairedScores]:
    """Return the pairs of each other setting that has any; `paired_differences` describes them."""
    counted = runs[is_averaged(runs) & np.isfinite(runs[measure])]
    means = counted.groupby(["group", "seed"], sort=False, as_index=False)[[measure]].mean()
    scores: dict[str, BySeed] = {}
    for group, seed, score in means.itertuples(index=False):
        scores.setdefault(group, {})[seed] = score
    failures = {group: set(seeds) for group, seeds in runs[is_excluded(runs)].groupby("group")["seed"]}
    reference, pairs = scores.pop(baseline, {}), {}
    for group, own in scores.items():
        shared = {seed: (score, reference[seed]) for seed, score in own.items() if seed in reference}
        if shared:
            pairs[group] = PairedScores(
                shared,
                setting_failed=bool(failures.get(group, set()) & reference.keys()),
                baseline_failed=bool(failures.get(baseline, set()) & own.keys()),
            )
    return pairs


def paired_differences(runs: pd.DataFrame, baseline: str, measure: str) -> pd.DataFrame:
    """Return one row per setting that shares a seed with the baseline: its mean difference from the baseline.

    Only finished runs with a finite score count. Runs with the same setting and seed are averaged into one sample.
    A single pair has no interval. Each verdict holds for its own row, unlike those of `paper` and `report`.

    The interval assumes normal differences. It covers the truth less often if a few seeds are far worse than the rest.

    Args:
        runs: The result of `group_runs`.
        baseline: A value of the column `group`.
        measure: The column to compare.
    """
    high, pairs = higher_is_better(runs, measure), pair_scores(runs, baseline, measure)
    if not pairs:
        return pd.DataFrame(columns=_COLUMNS)
    cells = pd.DataFrame([found.summarize(high=high) for found in pairs.values()])
    cells["significant"] = (cells["p"] < ERROR_RATE) & ~cells["leader_failed"]
    return add_verdicts(cells.assign(group=list(pairs), baseline=baseline, measure=measure), high=high)[_COLUMNS]


def add_verdicts(cells: pd.DataFrame, *, high: bool) -> pd.DataFrame:
    """Return summarized pairs with the columns of `paired_differences` first. Only a `significant` one is clear."""
    sides = np.where((cells["difference"] > 0) == high, "better", "worse")
    verdicts = np.where(cells["significant"], sides, np.where(cells["seeds"] > 1, "unclear", "one seed"))
    same_gaps = cells["difference"].where(cells["seeds"] > 1)
    table = cells.assign(low=cells["low"].fillna(same_gaps), high=cells["high"].fillna(same_gaps), verdict=verdicts)
    table = table.rename(columns={"seeds": "pairs"}).reset_index(drop=True)
    return table[[*_COLUMNS, *table.columns.intersection(["leader_failed", "p", "p_holm"])]]


def baseline_candidates(task: ComparableRuns, matching: Collection[str]) -> list[str]:
    """Return those of some settings that can be the baseline, the best by validation first."""
    ranked = [setting for setting in task.ranked.index if setting in matching]
    unranked = [setting for setting in task.unranked if setting in matching]
    if not ranked and len(unranked) == 1:  # a single setting needs no score to be chosen
        return unranked
    return ranked


def format_differences(table: pd.DataFrame) -> pd.DataFrame:
    """Format `paired_differences` for display: accuracies in percentage points, and the interval in one cell."""
    numbers = table[["difference", "low", "high"]]
    if table["measure"].iloc[0] in ACCURACY_TITLES:
        rows = [format_difference(row, ".2f") for row in 100 * numbers.to_numpy(dtype="float64")]
        texts = pd.DataFrame(rows, index=numbers.index, columns=numbers.columns)
    else:
        texts = numbers.map(_format_signed)
    interval = (texts["low"] + " to " + texts["high"]).where(table["pairs"] > 1, formatting.MISSING)
    verdicts = [_explain_verdict(row) for _, row in table.iterrows()]
    return table[["group", "pairs"]].assign(paired=texts["difference"], between=interval, verdict=verdicts)


def _format_signed(value: float) -> str:
    return format(value, "+,.0f" if formatting.is_written_out(value) else "+.3g").replace("-", "−")


def _explain_verdict(row: pd.Series) -> str:
    """Return a row's verdict, or the reason why it has none: even a large difference can be "unclear"."""
    if row["verdict"] != "unclear":
        return str(row["verdict"])
    if math.isclose(row["low"], row["high"], rel_tol=1e-8):
        return "same gap at each seed: no interval"
    if row["low"] > 0 or row["high"] < 0:
        failed = row.get("leader_failed", True)
        return "the leader failed at another seed" if failed else "not significant after the correction"
    if row["pairs"] <= _FEW_SEEDS:
        return f"needs more than {row['pairs']} seeds"
    return "not significant"


def difference_figure(table: pd.DataFrame, title: str, width: float = PAGE_WIDTH, *, high: bool = False) -> Figure:
    """Plot each row of `paired_differences` as a point with its interval, filled if the difference is clear.

    `high` says that higher scores are better, as those of an accuracy always are.
    """
    measure, pairs = table["measure"].iloc[0], table["pairs"]
    scale, unit = (100, " (points)") if measure in ACCURACY_TITLES else (1, "")
    sides = "← worse, better →" if high or measure in ACCURACY_TITLES else "← better, worse →"
    labels = table["group"] if pairs.min() == pairs.max() else table["group"] + " (n = " + pairs.astype(str) + ")"
    note = f"mean and 95 % interval, paired over {formatting.describe_seeds(pairs)}; filled: a clear difference"
    with figure_style():
        figure = make_figure(width, 0.7, title, note if pairs.max() > 1 else "1 seed: no interval")
        axes = figure.subplots()
        values = scale * table[["difference", "low", "high"]].to_numpy()
        clear = table["verdict"].isin(["better", "worse"])
        grow_figure(
            figure, draw_intervals(axes, list(labels), values, clear, list(format_differences(table)["paired"]))
        )
        if measure in ACCURACY_TITLES and np.nanmax(abs(values)) > 20 * max(1, abs(values[:, 0]).min()):
            # Settings that hardly learn would hide the intervals of the close ones.
            axes.set_xscale("symlog", linthresh=1)
            axes.xaxis.set_major_formatter("{x:g}")
            axes.tick_params(axis="x", labelrotation=90 * (width < 5))
            axes.autoscale(axis="x")
            unit = " (points, log scale)"
        axes.set_xlabel(f"{metric_name(measure)}{unit}\n{sides}")
        return figure
