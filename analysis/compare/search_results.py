"""The settings and comparable scores of a hyperparameter search, and the figure of each key's importance."""

from dataclasses import dataclass
from functools import cached_property
from typing import Final

import numpy as np
import pandas as pd
from matplotlib.axes import Axes
from matplotlib.figure import Figure

from structlearn.analysis.compare.comparable_runs import ComparableRuns
from structlearn.analysis.compare.importance import is_continuous, key_importance, varying_factors
from structlearn.analysis.compare.rung_scores import scores_at_epoch
from structlearn.analysis.grouping import (
    has_diverged,
    is_number,
    rung_epochs,
    sorted_unique,
    value_text,
    varied_columns,
)
from structlearn.analysis.metric_columns import ACCURACIES
from structlearn.analysis.plots.drawing import CHARS_PER_INCH, escape_math, grow_figure, metric_title, wrap_label
from structlearn.analysis.plots.panel_layout import add_panel_grid, draw_intervals, make_figure
from structlearn.analysis.setting_labels import SettingLabels
from structlearn.analysis.style import GREY, PAGE_WIDTH, PALETTE, figure_style

_MAX_PANELS: Final = 6


@dataclass(frozen=True)
class SearchResults:
    """The results of a hyperparameter search.

    Attributes:
        settings: One row per setting, from `varying_factors`.
        scores: The mean score of each setting over its seeds; NaN if a run diverged.
        measure: The name of the metric.
        epoch: The first rung, at which the scores are taken; None without halving.
        maximized: Whether higher scores are better, as those of an accuracy always are.
    """

    settings: pd.DataFrame
    scores: np.ndarray
    measure: str
    epoch: int | None
    maximized: bool = False

    @property
    def high(self) -> bool:
        """Whether a higher score is better."""
        return self.maximized or self.measure in ACCURACIES

    @cached_property
    def effects(self) -> pd.DataFrame:
        """The `key_importance` for the score's rank: a few failing settings would dominate the raw score's variance."""
        ranks = pd.Series(self.scores).rank(ascending=not self.high, na_option="bottom")
        return key_importance(self.settings, ranks)


def collect_search_results(task: ComparableRuns, epochs: pd.DataFrame, names: SettingLabels) -> SearchResults:
    """Return the settings of a task that have a result. Runs that failed to learn count: they show the limits."""
    runs, first = task.runs, min(rung_epochs(task.runs), default=None)
    diverged = has_diverged(runs)
    if first is None:
        scores = runs[task.chosen_by].where((runs["state"] == "done") & ~diverged)
    else:
        scores = scores_at_epoch(runs, epochs, task.chosen_by, first)
    runs = runs.assign(score=scores.where(np.isfinite(scores), np.inf))[scores.notna() | diverged]
    codes, settings = pd.factorize(runs["group"])[0], runs.drop_duplicates("group")
    means = np.bincount(codes, runs["score"]) / np.bincount(codes)
    values = {
        names.key(name): [
            names.value(name, value) if isinstance(value, str | bool) and not str(value).startswith("[") else value
            for value in settings[name].tolist()
        ]
        for name in varied_columns(settings)
    }
    means[np.isinf(means)] = np.nan
    return SearchResults(varying_factors(pd.DataFrame(values, dtype=object)), means, task.chosen_by, first, task.high)


def effect_figure(found: SearchResults, title: str, width: float = PAGE_WIDTH) -> Figure:
    """Draw the share of each key, and below it the score against each of the keys that matter most."""
    table = found.effects.dropna(subset="share")
    keys = list(table["key"][table["verdict"] != "little"][:_MAX_PANELS]) or list(table["key"][:1])
    note = "dots: settings; line: their median"
    shown = found.scores * (100 if found.measure in ACCURACIES else 1)
    # Settings that fail would leave no room for the differences between the others.
    low, high = np.nanquantile(shown, [0.25, 0.75])
    far = shown < low - 3 * (high - low) if found.high else shown > high + 3 * (high - low)
    outside = np.isnan(shown) | (far & (high > low))
    if outside.any():
        note += "; ×: diverged, or far worse"
        least, most = shown[~outside].min(), shown[~outside].max()
        shown[outside] = least - (most - least) / 15 if found.high else most + (most - least) / 15
    with figure_style():
        figure = make_figure(width, 0.5, title, note)
        parts = figure.add_gridspec(2)
        bars = figure.add_subplot(parts[0].subgridspec(1, 1)[0])
        shares = 100 * table[["share", "low", "high"]].to_numpy()
        height = draw_intervals(bars, list(table["key"]), shares, table["verdict"] == "matters", list(table["verdict"]))
        grow_figure(figure, height)
        bars.set(xlim=(-2, 102), xlabel="ranking explained (%), estimated")
        rows = add_panel_grid(figure, len(keys), 3 if width > 5 else 2, 1.7, parts[1])
        parts.set_height_ratios([0.5 + height, 1.7 * len(rows)])
        for row in rows:
            row[0].set_ylabel(escape_math(metric_title(found.measure)))
            for axes in row:
                axes.sharey(rows[0][0])
                axes.tick_params(labelleft=axes is row[0])
                _draw_key_panel(axes, found.settings[keys.pop(0)], shown, outside, (width - 0.8) / len(row))
        return figure


def _draw_key_panel(
    axes: Axes, column: "pd.Series[str]", scores: np.ndarray, outside: np.ndarray, inches: float
) -> None:
    """Plot the scores against one key, with the median of each category or numeric range."""
    values = column.tolist()
    smooth = is_continuous(values)
    present = np.array([is_number(value) if smooth else True for value in values])
    scores, outside = scores[present], outside[present]
    if smooth:
        middles = positions = column[present].to_numpy(dtype="float64")
        bins = np.ceil(pd.Series(positions).rank(pct=True).to_numpy() * np.clip(len(positions) // 8, 3, 8))
        if 2 * len(set(positions)) <= min(len(positions), 24):  # the values of a grid
            bins = positions
    else:
        choices = list(dict.fromkeys(map(value_text, sorted_unique(values) if any(map(is_number, values)) else values)))
        middles = bins = np.array([choices.index(value_text(value)) for value in values])
        positions = bins + 0.4 * (np.arange(len(bins)) * 0.618 % 1 - 0.5)  # side by side
        slant = 45 * (len(choices) * max(map(len, choices)) > CHARS_PER_INCH * inches)
        labels = [escape_math(wrap_label(text if len(text) <= 32 else text[:31] + "…", 16)) for text in choices]
        axes.set_xticks(range(len(choices)), labels, rotation=slant, ha="right" if slant else "center")
        axes.set_xlim(-0.5, len(choices) - 0.5)
    axes.plot(positions[~outside], scores[~outside], "o", color=GREY, markersize=2.5, markeredgewidth=0, alpha=0.7)
    axes.plot(positions[outside], scores[outside], "x", color=GREY, markeredgewidth=0.7)
    medians = pd.DataFrame({"place": middles, "score": scores}).groupby(bins).median().to_numpy().T
    axes.plot(*medians, "-" if smooth else "_", color=PALETTE[0], markersize=16, markeredgewidth=1.6, linewidth=1.6)
    # Numbers that were drawn uniformly have their median near the middle, also where they span decades.
    if smooth and 0 < 20 * positions.min() < positions.max() and np.median(positions) < 0.35 * positions.max():
        axes.set_xscale("log")
    axes.set_xlabel(escape_math(wrap_label(str(column.name), 24)))
