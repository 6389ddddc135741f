"""Functions that draw figures from frames. They neither save nor show them; `style.save` saves a figure."""

from __future__ import annotations

from typing import TYPE_CHECKING

import numpy as np
import pandas as pd
from matplotlib.figure import Figure

from structlearn.analysis.curves import FEW, by_setting, curves, looks
from structlearn.analysis.draw import (
    ACCURACIES,
    LETTERS,
    LINE,
    LOSSES,
    TITLES,
    bundle,
    finish,
    legend,
    line,
    plain,
    wrap,
)
from structlearn.analysis.formats import duration, seeds, spread
from structlearn.analysis.groups import ARRANGED, broken, compact, finished, grouped, paused, rungs
from structlearn.analysis.panels import grid, sheet
from structlearn.analysis.schema import PHASES
from structlearn.analysis.style import WIDTH, Look, look, style

if TYPE_CHECKING:
    from collections.abc import Sequence

    from matplotlib.axes import Axes

    from structlearn.analysis.curves import Looks
    from structlearn.analysis.names import Names

_PARTS = {"train": "training", "valid": "validation", "test": "test", "parameters": "parameters"}
# One per phase, light and dark in turn, so that neighbours differ in grey, too.
_COLOURS = ("#DDDDDD", "#56B4E9", "#005A8D", "#7FD6B5", "#B84F00", "#F0C9A0", "#333333")
_MANY = 12  # with more runs, the profile shows the mean of each setting
BARS = 16
"""Maximum number of bars in the profile; of more, the longest."""
_LINES = 200  # more thin lines in a panel are drawn as one object
_WIDE = 30  # letters; of longer settings, only the values are written beside a bar


def measured(epochs: pd.DataFrame) -> list[str]:
    """Return the measures that have a curve: scores that were taken, and the number of parameters if it changes."""
    sizes = epochs.groupby("run")["parameters"]
    scores = [name for name in (*LOSSES, *ACCURACIES) if np.isfinite(epochs[name]).any()]
    return [*scores, "parameters"] if (sizes.min() < sizes.max()).any() else scores


def learning_curves(
    epochs: pd.DataFrame,
    runs: pd.DataFrame,
    *,
    names: Names | None = None,
    panels: Sequence[str] = (),
    best: str = "",
    title: str = "",
    width: float = WIDTH,
) -> Figure:
    """Draw loss and accuracy against epoch, on training, validation and test data.

    One run has all data sets in one panel. Several runs have a panel for each data set, with a line for each setting:
    the mean of its finished runs and a band of one standard deviation. Runs that are not averaged are thin lines
    of their own, with a cross where a failed one ends. If the number of parameters changes, a panel shows it.

    Args:
        epochs: The frame `epochs` of `Records`.
        runs: The frame `runs` of `Records`.
        names: The words for keys and values; None: those of the config.
        panels: Some of the `measured`, in their order; none: all.
        best: The setting that stands out among many.
        title: The text above the panels.
        width: In inches.
    """
    drawn = grouped(runs[runs["run"].isin(epochs["run"])])
    metrics = list(panels or measured(epochs))
    with style():
        if not metrics:
            return _empty("no epoch has finished")
        if len(drawn) == 1:
            return _single(epochs, drawn, metrics, title, width)
        appearance = looks(drawn, names)
        best = best if len(appearance.of) > FEW else ""
        figure = sheet(width if len(metrics) > 1 else min(width, 4.2), 0, title, _note(drawn, best))
        abreast, height = (3, 2.0) if width > 5 else (1, 1.7) if len(metrics) <= 3 else (2, 1.5)
        cells = [axes for row in grid(figure, len(metrics), abreast, height) for axes in row]
        for axes, metric in zip(cells, metrics, strict=True):
            _panel(axes, epochs, drawn, metric, appearance, best)
        _scales(dict(zip(metrics, cells, strict=True)), epochs, drawn)
        if ticks := rungs(drawn):
            for axes in cells:
                _rung_axis(axes, sorted({*ticks, epochs["epoch"].max()}))
        legend(figure, None, appearance, cells)
        return figure


def time_profile(profile: pd.DataFrame, runs: pd.DataFrame, *, title: str = "", width: float = WIDTH) -> Figure:
    """Draw the time in each phase: seconds on the left, and the share of their sum on the right.

    Args:
        profile: The frame `profile` of `Records`.
        runs: The frame `runs` of `Records`.
        title: The text above the panels.
        width: In inches.
    """
    seconds, heading = _phase_seconds(profile, runs)
    with style():
        if not len(seconds):
            return _empty("no epoch has finished")
        total = seconds.sum(axis=1)
        unit, name = next(
            (pair for pair in ((3600.0, "hours"), (60.0, "minutes")) if total.max() >= 3 * pair[0]),
            (1.0, "seconds"),
        )
        labels = [plain(wrap(str(label), int(0.38 * LETTERS * width))) for label in seconds.index]
        height = len(labels) * (0.08 + LINE * max(len(label.splitlines()) for label in labels))
        figure = sheet(width, height + 0.85, title, heading)
        left, right = figure.subplots(1, 2, sharey=True)
        _bars(left, seconds / unit)
        _bars(right, seconds.div(total.where(total > 0), axis=0).fillna(0.0) * 100)
        left.set_yticks(np.arange(len(labels)), labels)
        _bar_axes(left, right, seconds, name, 6 if width > 5 else 20)
        entries, phases = left.get_legend_handles_labels()
        columns = len(phases) if width > 6 else 4
        figure.legend(entries, phases, loc="outside lower center", ncols=columns, handlelength=1, columnspacing=1)
        return figure


def _empty(text: str) -> Figure:
    figure = Figure(figsize=(WIDTH, 1.0))
    figure.text(0.5, 0.5, text, ha="center", va="center", color="#666666")
    return figure


def _single(epochs: pd.DataFrame, run: pd.DataFrame, measures: list[str], heading: str, width: float) -> Figure:
    """Draw one run: a panel of losses, one of accuracies, one of parameters."""
    panels = _kinds(measures)
    figure = sheet(width if len(panels) > 1 else min(width, 4.2), 0, heading)
    cells = [axes for row in grid(figure, len(panels), 3 if width > 5 else 1, 2.2) for axes in row]
    for axes, (title, metrics) in zip(cells, panels.items(), strict=True):
        for metric in metrics:
            part = metric.split("_")[0]
            own = look(list(_PARTS).index(part))
            for curve in curves(epochs, run, metric):
                line(axes, metric, curve, own, _PARTS[part], thin=False, band=False)
        axes.set_title(title, loc="left")
        finish(axes, epochs, metrics)
        if title != "parameters":
            axes.legend(loc="best")
    return figure


def _kinds(metrics: list[str]) -> dict[str, list[str]]:
    """Return the measures by what they are: loss, accuracy or parameters."""
    found: dict[str, list[str]] = {}
    for metric in metrics:
        found.setdefault(TITLES[metric].split(" ", 1)[-1], []).append(metric)
    return found


def _note(runs: pd.DataFrame, best: str) -> str:
    """Return what lines, bands and marks mean."""
    counts, settings = runs[finished(runs)].groupby("group")["seed"].nunique(), runs["group"].nunique()
    many = f"{settings} settings" + (f", mean over {seeds(counts)}" if (counts > 1).any() else "")
    notes = {
        many if settings > FEW else spread(counts): True,
        "○ paused by halving": paused(runs).any(),
        "× failed": broken(runs).any(),
        f"thick: the best ({best})": best,
    }
    return "; ".join(note for note, needed in notes.items() if needed)


def _scales(cells: dict[str, Axes], epochs: pd.DataFrame, runs: pd.DataFrame) -> None:
    """Use one scale for validation and test. Losses that explode leave the panel."""
    sound = epochs["run"].isin(runs.loc[~broken(runs), "run"]).to_numpy()
    for metrics in [*_kinds([name for name in cells if name != "train_loss"]).values(), ["train_loss"]]:
        if metrics[0] not in cells:
            continue
        values = epochs[metrics].where(np.isfinite(epochs[metrics]))
        ceiling = 10 * values[sound].max(axis=1).groupby(epochs["run"]).max().median()
        explodes = metrics[0] in LOSSES and values.min().min() > 0 and values.max().max() > ceiling
        if explodes:
            values = values.where(values <= ceiling)
        first = cells[metrics[0]]
        for metric in metrics[1:]:
            cells[metric].sharey(first)
        first.autoscale(axis="y")
        if explodes:
            first.set_ylim(0.9 * values.min().min(), 1.1 * values.max().max())
        for metric in metrics:
            finish(cells[metric], values.assign(epoch=epochs["epoch"]), metrics)


def _rung_axis(axes: Axes, ticks: list[int]) -> None:
    """Put the epochs on a logarithmic scale, on which the rungs of halving are equally far apart."""
    axes.set(xlim=(0.9, 1.1 * max(ticks)))
    axes.set_xscale("log")
    axes.set_xticks(ticks, map(str, ticks))
    axes.set_xticks([], minor=True)
    axes.grid(visible=True, axis="x")


def _panel(axes: Axes, epochs: pd.DataFrame, runs: pd.DataFrame, metric: str, appearance: Looks, best: str) -> None:
    """Draw one measure of all settings."""
    crowded = len(appearance.of) > FEW
    drawn = [
        (curve, appearance.of[group], group if place == 0 else "_", crowded or (curve.runs == 1 and members > 1))
        for group, members, lines in by_setting(epochs, runs, metric)
        for place, curve in enumerate(lines)
    ]
    thin_ones = [(curve, own) for curve, own, _, thin in drawn if thin]
    if bundled := len(thin_ones) > _LINES:
        bundle(axes, metric, thin_ones)
    for curve, own, label, thin in drawn:
        if not (thin and bundled):
            line(axes, metric, curve, own, label, thin=thin, band=not crowded)
    for curve, _, label, _ in drawn:
        if label == best:
            line(axes, metric, curve, Look("#000000"), "_", thin=False, band=False)
            axes.lines[-1].set(linewidth=1.8, zorder=5)
    axes.set_title(TITLES[metric], loc="left")


def _phase_seconds(profile: pd.DataFrame, runs: pd.DataFrame) -> tuple[pd.DataFrame, str]:
    """Return the seconds of each phase, one row per bar under its label, and a heading for the labels.

    Phases that never happened are left out.
    """
    frame = grouped(runs[runs["run"].isin(profile["run"])])
    sums = profile.groupby("run")[list(PHASES)].sum().reindex(frame["run"])
    labels, heading = frame["label"].tolist(), ""
    if folds(frame):
        # If a setting has a finished run, only its finished runs count.
        counted = (finished(frame) | ~frame["group"].isin(frame.loc[finished(frame), "group"])).to_numpy()
        sums = sums[counted].groupby(frame["group"].to_numpy()[counted], sort=False).mean()
        frame = frame.drop_duplicates("group")
        labels = frame["group"].tolist()
    if ARRANGED not in frame and labels and max(map(len, labels)) > _WIDE:
        short_heading, short_labels = compact(frame)
        if len(set(short_labels)) == len(labels):
            heading, labels = short_heading, short_labels
    sums.index = pd.Index(labels, name="label")
    if len(sums) > BARS:
        heading = f"{BARS} longest of {len(sums):,}" + (f", {heading}" if heading else "")
        sums = sums.iloc[np.sort(np.argsort(-sums.sum(axis=1).to_numpy(), kind="stable")[:BARS])]
    return sums.loc[:, (sums > 0).any()], heading


def folds(runs: pd.DataFrame) -> bool:
    """Return whether the profile of these runs, which come from `grouped`, has one bar per setting and not per run."""
    return len(runs) > _MANY and bool(runs["group"].duplicated().any())


def _bars(axes: Axes, values: pd.DataFrame) -> None:
    """Draw stacked bars, the first row on top."""
    places = np.arange(len(values))
    left = np.zeros(len(values))
    for phase in values.columns:
        widths = values[phase].to_numpy(dtype="float64")
        colour = _COLOURS[PHASES.index(str(phase))]
        axes.barh(places, widths, 0.72, left, color=colour, edgecolor="white", linewidth=0.4, label=str(phase))
        left = left + widths


def _bar_axes(left: Axes, right: Axes, seconds: pd.DataFrame, unit: str, least: float) -> None:
    """Add the labels and the most important numbers: the sum, and the shares of at least so many percent."""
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
        texts = [duration(value) for value in seconds.sum(axis=1)]
        left.bar_label(container, labels=texts, padding=3, fontsize=6.5, color="#444444")  # type: ignore[arg-type]
    for container, phase in zip(right.containers, seconds.columns, strict=True):
        widths = [bar.get_width() for bar in container]
        ink = "white" if phase in ("backward", "exchange", "checkpoint") else "black"
        texts = [f"{width:.0f}" if width >= least else "" for width in widths]
        right.bar_label(container, labels=texts, label_type="center", fontsize=6, color=ink)  # type: ignore[arg-type]
