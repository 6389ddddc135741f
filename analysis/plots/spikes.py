"""Keep the spikes of a curve visible, although its line is a mean over seeds, over a row's steps, or over a span.

A long line is reduced to the means of some hundred spans, which keeps a figure small and its lines apart. A faint line
behind it goes through each span's lowest and highest value. Rejected: every n-th point, which loses spikes; and the
extremes alone, whose noise covers the other lines.
"""

from collections.abc import Sequence
from itertools import pairwise
from typing import Final

import numpy as np
import pandas as pd

from structlearn.analysis.what_ran import is_script

MAX_POINTS: Final = 2000
"""A run with more points than this makes a long line."""
_SPANS: Final = 300
_EARLY_SPANS: Final = 40
_LOSS_PEAK: Final = "peak of the loss"
_PEAK_COLUMNS: Final = {"loss": _LOSS_PEAK, "loss_max": _LOSS_PEAK, "gradient_norm": "gradient_norm"}


def mark_peaks(steps: pd.DataFrame, runs: pd.DataFrame) -> pd.DataFrame:
    """Return rows of `Records.steps` for `peak_column`. A script's `loss_max` is no peak, and may mean anything."""
    if "loss_max" not in steps:
        return steps
    peaks = steps["loss_max"].where(steps["run"].isin(runs.loc[~is_script(runs), "run"]))
    return steps.assign(**{_LOSS_PEAK: peaks}) if peaks.notna().any() else steps


def peak_column(points: pd.DataFrame, metric: str) -> str:
    """Return the column with a metric's largest value among each row's steps; empty if the points have none.

    It is infinite where a step's value was not finite.
    """
    return _PEAK_COLUMNS.get(metric, "") if _LOSS_PEAK in points else ""


def with_peaks(points: pd.DataFrame, metrics: Sequence[str]) -> pd.DataFrame:
    """Return the columns that a panel of these metrics shows."""
    peaks = [peak_column(points, metric) for metric in metrics]
    return points[list(dict.fromkeys(filter(None, [*metrics, *peaks])))]


def span_means(values: np.ndarray) -> np.ndarray:
    """Return the mean of each span of a long line."""
    edges = _span_edges(len(values))
    means: np.ndarray = np.add.reduceat(values, edges[:-1]) / np.diff(edges)
    return means


def span_extremes(positions: np.ndarray, lowest: np.ndarray, highest: np.ndarray) -> tuple[np.ndarray, np.ndarray]:
    """Return the positions and the values of each span's lowest and highest point, in their order."""
    points = []
    for start, stop in pairwise(_span_edges(len(positions))):
        low, high = start + lowest[start:stop].argmin(), start + highest[start:stop].argmax()
        points += sorted([(low, lowest[low]), (high, highest[high])])
    rows, values = zip(*points, strict=True)
    return positions[list(rows)], np.array(values)


def _span_edges(count: int) -> np.ndarray:
    """Return the first row of each span, and then `count`.

    The first spans are shorter, because a loss falls fastest there, and the axis may be logarithmic.
    """
    even = np.linspace(0, count, _SPANS + 1)
    early = np.geomspace(1, max(1, even[1]), _EARLY_SPANS)
    return np.unique(np.concatenate([even, early]).astype("int64"))


def describe_spikes(points: pd.DataFrame, metrics: Sequence[str]) -> list[str]:
    """Return the sentences that explain the faint lines and the marks in panels of these metrics."""
    peaks = [column for metric in metrics if (column := peak_column(points, metric))]
    sentences = []
    if len(points) > MAX_POINTS and (points.groupby("run")[list(metrics)].count() > MAX_POINTS).any(axis=None):
        sentences.append("Long lines are smoothed; faint lines show the extremes of all points and seeds.")
    elif peaks:
        sentences.append("Faint lines show the largest value of any step and seed.")
    if any(np.isinf(points[column]).any() for column in peaks):
        sentences.append("Infinity signs mark values that are not finite.")
    return sentences
