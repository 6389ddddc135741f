"""The figure of the time that runs spend in each phase of training."""

import numpy as np
import pandas as pd
from matplotlib.axes import Axes
from matplotlib.figure import Figure

from structlearn.analysis.formatting import format_duration
from structlearn.analysis.grouping import ARRANGED_COLUMN, compact_labels, final_runs, group_runs, is_averaged
from structlearn.analysis.plots.drawing import CHARS_PER_INCH, LINE_HEIGHT, escape_math, wrap_label
from structlearn.analysis.plots.panel_layout import make_figure, placeholder_figure
from structlearn.analysis.records.record_schema import PHASES
from structlearn.analysis.style import PAGE_WIDTH, figure_style

# One per phase, light and dark in turn, so that neighbors also differ in grayscale.
_PHASE_COLORS = ("#DDDDDD", "#56B4E9", "#005A8D", "#7FD6B5", "#B84F00", "#F0C9A0", "#333333")
_MAX_RUN_BARS = 12  # with more runs, the profile shows the mean of each setting
BARS = 16
"""Maximum number of bars in the profile; only the longest are drawn."""
_MAX_LABEL_CHARS = 30  # longer labels are shortened to the values of their keys


def time_profile(profile: pd.DataFrame, runs: pd.DataFrame, *, title: str = "", width: float = PAGE_WIDTH) -> Figure:
    """Plot the time spent in each phase: seconds on the left, and percentages of the total on the right.

    Args:
        profile: `Records.profile`.
        runs: `Records.runs`.
        title: The text above the panels.
        width: Figure width in inches.
    """
    seconds, heading = _phase_seconds(profile, runs)
    with figure_style():
        if not len(seconds):
            return placeholder_figure("no epoch has finished")
        total = seconds.sum(axis=1)
        unit, name = next(
            (pair for pair in ((3600.0, "hours"), (60.0, "minutes")) if total.max() >= 3 * pair[0]),
            (1.0, "seconds"),
        )
        labels = [escape_math(wrap_label(str(label), int(0.38 * CHARS_PER_INCH * width))) for label in seconds.index]
        height = len(labels) * (0.08 + LINE_HEIGHT * max(len(label.splitlines()) for label in labels))
        figure = make_figure(width, height + 0.85, title, heading)
        left, right = figure.subplots(1, 2, sharey=True)
        _draw_stacked_bars(left, seconds / unit)
        _draw_stacked_bars(right, seconds.div(total.where(total > 0), axis=0).fillna(0.0) * 100)
        left.set_yticks(np.arange(len(labels)), labels)
        _label_bar_axes(left, right, seconds, name, 6 if width > 5 else 20)
        entries, phases = left.get_legend_handles_labels()
        columns = len(phases) if width > 6 else 4
        figure.legend(entries, phases, loc="outside lower center", ncols=columns, handlelength=1, columnspacing=1)
        return figure


def _phase_seconds(profile: pd.DataFrame, runs: pd.DataFrame) -> tuple[pd.DataFrame, str]:
    """Return the seconds of each phase, one row per bar under its label, and a heading for the labels.

    Phases that never happened are left out.
    """
    runs = final_runs(runs)
    frame = group_runs(runs[runs["run"].isin(profile["run"])])
    sums = profile.groupby("run")[list(PHASES)].sum().reindex(frame["run"])
    labels, heading = frame["label"].tolist(), ""
    if folds(frame):
        # If a setting has a finished run, only its finished runs count.
        counted = (is_averaged(frame) | ~frame["group"].isin(frame.loc[is_averaged(frame), "group"])).to_numpy()
        sums = sums[counted].groupby(frame["group"].to_numpy()[counted], sort=False).mean()
        frame = frame.drop_duplicates("group")
        labels = frame["group"].tolist()
    if ARRANGED_COLUMN not in frame and labels and max(map(len, labels)) > _MAX_LABEL_CHARS:
        short_heading, short_labels = compact_labels(frame)
        if len(set(short_labels)) == len(labels):
            heading, labels = short_heading, short_labels
    sums.index = pd.Index(labels, name="label")
    if len(sums) > BARS:
        heading = f"{BARS} longest of {len(sums):,}" + (f", {heading}" if heading else "")
        sums = sums.iloc[np.sort(np.argsort(-sums.sum(axis=1).to_numpy(), kind="stable")[:BARS])]
    return sums.loc[:, (sums > 0).any()], heading


def folds(runs: pd.DataFrame) -> bool:
    """Return whether the profile has one bar per setting rather than per run. `runs` comes from `group_runs`."""
    return len(runs) > _MAX_RUN_BARS and bool(runs["group"].duplicated().any())


def _draw_stacked_bars(axes: Axes, values: pd.DataFrame) -> None:
    """Draw stacked bars, the first row on top."""
    positions = np.arange(len(values))
    left = np.zeros(len(values))
    for phase in values.columns:
        widths = values[phase].to_numpy(dtype="float64")
        colour = _PHASE_COLORS[PHASES.index(str(phase))]
        axes.barh(positions, widths, 0.72, left, color=colour, edgecolor="white", linewidth=0.4, label=str(phase))
        left = left + widths


def _label_bar_axes(left: Axes, right: Axes, seconds: pd.DataFrame, unit: str, least: float) -> None:
    """Label the axes, each bar's total, and the segments of at least `least` percent."""
    left.set_ylim(len(seconds) - 0.4, -0.6)
    left.set_xlabel(unit)
    right.set_xlabel("share (%)")
    right.set_xlim(0, 100)
    for axes in (left, right):
        axes.grid(visible=False, axis="y")
        axes.tick_params(axis="y", length=0)
        axes.spines["left"].set_visible(False)
    left.margins(x=0.18)
    for container in left.containers[-1:]:
        texts = [format_duration(value) for value in seconds.sum(axis=1)]
        left.bar_label(container, labels=texts, padding=3, fontsize=6.5, color="#444444")  # type: ignore[arg-type]
    for container, phase in zip(right.containers, seconds.columns, strict=True):
        widths = [bar.get_width() for bar in container]
        ink = "white" if phase in ("backward", "exchange", "checkpoint") else "black"
        texts = [f"{width:.0f}" if width >= least else "" for width in widths]
        right.bar_label(container, labels=texts, label_type="center", fontsize=6, color=ink)  # type: ignore[arg-type]
