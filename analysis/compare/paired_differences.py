"""Differences between settings, paired by seed, with Student's 95 % interval; and their figure."""

from __future__ import annotations

import math
from typing import TYPE_CHECKING, Final

import numpy as np
import pandas as pd

from structlearn.analysis import formatting
from structlearn.analysis.grouping import is_averaged, is_excluded
from structlearn.analysis.metric_columns import ACCURACIES, higher_is_better
from structlearn.analysis.plots.drawing import grow_figure, metric_name
from structlearn.analysis.plots.panel_layout import draw_intervals, make_figure
from structlearn.analysis.seed_statistics import summarize_by_setting, t_critical_value
from structlearn.analysis.style import PAGE_WIDTH, figure_style

if TYPE_CHECKING:
    from matplotlib.figure import Figure

MAX_ROWS: Final = 16
"""Maximum number of settings in the figure."""
_FEW_SEEDS: Final = 3  # the interval is ±12.7 standard errors with two seeds, and ±4.3 with three
_COLUMNS: Final = ["group", "baseline", "measure", "pairs", "difference", "low", "high", "verdict"]


def paired_differences(runs: pd.DataFrame, baseline: str, measure: str) -> pd.DataFrame:
    """Return one row per setting that shares a seed with the baseline: its mean difference from the baseline.

    Only finished runs with a finite score count. Runs with the same setting and seed are averaged into one sample.
    A single pair has no interval. Intervals are not corrected for multiple comparisons.

    The interval assumes normal differences. It covers the truth less often if a few seeds are far worse than the rest.

    Args:
        runs: The result of `group_runs`.
        baseline: A value of the column `group`.
        measure: The column to compare.
    """
    counted = runs[is_averaged(runs) & np.isfinite(runs[measure])]
    scores = counted.groupby(["group", "seed"], sort=False, as_index=False)[[measure]].mean()
    is_baseline = scores["group"] == baseline
    deltas = scores[measure] - scores["seed"].map(scores[is_baseline].set_index("seed")[measure])
    table = summarize_by_setting(deltas[~is_baseline], scores["group"][~is_baseline])
    failures, learned = (
        part.groupby("group")["seed"].agg(set).to_dict() for part in (runs[is_excluded(runs)], counted)
    )
    rows, high = [], higher_is_better(runs, measure)
    for group, pairs, mean, std in table[table["count"] > 0].itertuples():
        half = t_critical_value(pairs - 1) * std / math.sqrt(pairs) if pairs > 1 else math.nan
        side = "better" if (mean > 0) == high else "worse"
        leader, other = (group, baseline) if side == "better" else (baseline, group)
        if failures.get(leader, set()) & learned[other]:  # it leads only at the seeds that it has survived
            side = "unclear"
        # Accuracies on few samples can differ by the same amount at each seed, which proves nothing.
        verdict = side if abs(mean) > half > 1e-9 * abs(mean) else "unclear" if pairs > 1 else "one seed"
        rows.append((group, baseline, measure, pairs, mean, mean - half, mean + half, verdict))
    return pd.DataFrame(rows, columns=_COLUMNS)


def format_differences(table: pd.DataFrame) -> pd.DataFrame:
    """Format `paired_differences` for display: accuracies in percentage points, and the interval in one cell."""
    write = "{:+.2%}" if table["measure"].iloc[0] in ACCURACIES else "{:+.3g}"

    def format_difference(value: float) -> str:
        text = f"{value:+,.0f}" if formatting.is_written_out(value) else write.format(value)
        return text.rstrip("%").replace("-", "−")

    texts = table[["difference", "low", "high"]].map(format_difference)
    interval = (texts["low"] + " to " + texts["high"]).where(table["pairs"] > 1, formatting.MISSING)
    verdicts = [_explain_verdict(row) for _, row in table.iterrows()]
    return table[["group", "pairs"]].assign(paired=texts["difference"], between=interval, verdict=verdicts)


def _explain_verdict(row: pd.Series) -> str:
    """Return a row's verdict, or the reason why it has none: even a large difference can be "unclear"."""
    if row["verdict"] != "unclear":
        return str(row["verdict"])
    if math.isclose(row["low"], row["high"], rel_tol=1e-8):
        return "same gap at each seed: no interval"
    if row["low"] > 0 or row["high"] < 0:
        return "the leader failed at another seed"
    if row["pairs"] <= _FEW_SEEDS:
        return f"needs more than {row['pairs']} seeds"
    return "not significant"


def difference_figure(table: pd.DataFrame, title: str, width: float = PAGE_WIDTH, *, high: bool = False) -> Figure:
    """Plot each row of `paired_differences` as a point with its interval, filled if the difference is clear.

    `high` says that higher scores are better, as those of an accuracy always are.
    """
    measure, pairs = table["measure"].iloc[0], table["pairs"]
    scale, unit = (100, " (points)") if measure in ACCURACIES else (1, "")
    sides = "← worse, better →" if high or measure in ACCURACIES else "← better, worse →"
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
        if measure in ACCURACIES and np.nanmax(abs(values)) > 20 * max(1, abs(values[:, 0]).min()):
            # Settings that hardly learn would hide the intervals of the close ones.
            axes.set_xscale("symlog", linthresh=1)
            axes.xaxis.set_major_formatter("{x:g}")
            axes.tick_params(axis="x", labelrotation=90 * (width < 5))
            axes.autoscale(axis="x")
            unit = " (points, log scale)"
        axes.set_xlabel(f"{metric_name(measure)}{unit}\n{sides}")
        return figure
