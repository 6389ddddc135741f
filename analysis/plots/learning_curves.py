"""The figure of learning curves. Like all figures, it is returned, not saved or shown; `style.save` writes it."""

from collections.abc import Sequence
from dataclasses import replace
from typing import Any, NamedTuple

import numpy as np
import pandas as pd
from matplotlib.axes import Axes
from matplotlib.figure import Figure

from structlearn.analysis.formatting import describe_seeds, describe_spread
from structlearn.analysis.grouping import (
    final_runs,
    group_runs,
    has_failed,
    is_averaged,
    is_paused_at_rung,
    rung_epochs,
)
from structlearn.analysis.metric_columns import logged_modes, series_columns
from structlearn.analysis.plots.drawing import (
    ACCURACY_TITLES,
    EXPLODING,
    LOSS_TITLES,
    STEP_TITLES,
    draw_curve,
    draw_curve_collection,
    draw_legend,
    escape_math,
    format_epoch_axes,
    metric_title,
    needs_log_scale,
)
from structlearn.analysis.plots.mean_curves import (
    MAX_DISTINCT_STYLES,
    LegendStyles,
    assign_styles,
    curves_by_setting,
    setting_curves,
)
from structlearn.analysis.plots.panel_layout import add_panel_grid, make_figure, placeholder_figure
from structlearn.analysis.plots.pareto import format_spent_axis
from structlearn.analysis.plots.spikes import peak_column, with_peaks
from structlearn.analysis.plots.time_profile import BARS, folds, time_profile
from structlearn.analysis.records.record_schema import OPTIONAL_COLUMNS, STRENGTH_COLUMNS
from structlearn.analysis.setting_labels import SettingLabels
from structlearn.analysis.style import PAGE_WIDTH, LineStyle, figure_style, line_style

__all__ = ["BARS", "folds", "learning_curves", "measured", "step_curves", "time_profile"]

_SPLIT_LABELS = {"train": "training", "valid": "validation", "test": "test", "parameters": "parameters"}
_MAX_SEPARATE_LINES = 200  # more thin lines in a panel are drawn as one object


class _SharedScale(NamedTuple):
    """The metrics that share a y axis, the values that it shows, and whether larger ones run off its panels."""

    metrics: list[str]
    shown: pd.DataFrame
    explodes: bool


def measured(epochs: pd.DataFrame, runs: pd.DataFrame | None = None) -> list[str]:
    """Return the metrics that have a curve: recorded scores and strengths, and the parameter count if it changes.

    With `Records.runs`, also the methods' series, and all else that scripts have logged.
    """
    further = [
        name for name in epochs if str(name).startswith(("valid_", "test_")) and name not in OPTIONAL_COLUMNS["epochs"]
    ]
    logged = [] if runs is None else [name for name in logged_modes(runs) if name != "parameters"]
    series = [] if runs is None else series_columns(runs)
    names = dict.fromkeys(map(str, (*LOSS_TITLES, *ACCURACY_TITLES, *further, *STRENGTH_COLUMNS, *series, *logged)))
    scores = [name for name in names if name in epochs and np.isfinite(epochs[name]).any()]
    if "parameters" not in epochs:
        return scores
    sizes = epochs.groupby("run")["parameters"]
    return [*scores, "parameters"] if (sizes.min() < sizes.max()).any() else scores


def step_columns(steps: pd.DataFrame) -> list[str]:
    """Return the columns of some rows of `Records.steps` that have values, the loss first."""
    names = dict.fromkeys(["loss", *steps.columns.drop(["run", "step"]), "step"])
    return [name for name in names if np.isfinite(steps[name]).any()]


def step_curves(steps: pd.DataFrame, runs: pd.DataFrame, **options: Any) -> Figure:
    """Plot values by step. It takes `Records.steps`, and the options of `learning_curves`."""
    figure = learning_curves(steps.assign(epoch=steps["step"]), runs, rung_axis=False, **options)
    for axes in figure.axes:
        if axes.get_xlabel() == "epoch":
            axes.xaxis.label.set_text("step")
    return figure


def cost_curves(points: pd.DataFrame, runs: pd.DataFrame, *, axis: str, cost: str = "", **options: Any) -> Figure:
    """Plot `learning_curves` of points whose `epoch` is what the run had spent by then, which `axis` names."""
    figure = learning_curves(points, runs, rung_axis=False, **options)
    with figure_style():
        for axes in figure.axes:
            if axes.get_xlabel() == "epoch":
                format_spent_axis(axes, points, axis, cost)
    return figure


def learning_curves(
    epochs: pd.DataFrame,
    runs: pd.DataFrame,
    *,
    names: SettingLabels | None = None,
    panels: Sequence[str] = (),
    ranked: Sequence[str] = (),
    title: str = "",
    width: float = PAGE_WIDTH,
    rung_axis: bool = True,
    styled_as: pd.DataFrame | None = None,
) -> Figure:
    """Plot loss, accuracy and metrics against the epoch, for the training, validation and test splits.

    For a single run, all splits share a panel. For several runs, each split has a panel with one line per setting: the
    mean over its finished runs, with a band of one standard deviation, or on a logarithmic axis from the lowest to the
    highest run. Runs that are not averaged are separate thin lines, and a cross marks where a failed run ends. If the
    parameter count changes, it gets a panel too.

    Args:
        epochs: `Records.epochs`.
        runs: `Records.runs`.
        names: Display labels for keys and values; by default those of the config.
        panels: The metrics to show, in order, out of `measured`; by default all.
        ranked: Settings from best to worst. With many settings, the best of each legend entry is highlighted.
        title: The text above the panels.
        width: Figure width in inches.
        rung_axis: Whether to put the rungs of halving on a logarithmic axis, if runs are paused.
        styled_as: The runs of another figure, among which these are. Each setting then has the same style in both.
    """
    finals = final_runs(runs)
    if len(finals) < len(runs):
        epochs = epochs[epochs["run"].isin(finals["run"])]
    runs = finals
    drawn = group_runs(runs[runs["run"].isin(epochs["run"].unique())])
    metrics = list(panels or measured(epochs, runs))
    with figure_style():
        if not metrics:
            return placeholder_figure("no epoch has finished")
        if len(drawn) == 1 and (styled_as is None or len(styled_as) == 1):
            return _single_run_figure(epochs, drawn, metrics, title, width)
        if styled_as is None:
            appearance = assign_styles(drawn, names)
        else:
            appearance = _without_undrawn(assign_styles(group_runs(styled_as), names), drawn)
        best = _highlighted_settings(appearance, ranked)
        scales = _shared_scales(metrics, epochs, drawn)
        on_log_axis = {metric for scale in scales if needs_log_scale(scale.shown) for metric in scale.metrics}
        note = _figure_note(drawn, best, has_log_axis=bool(on_log_axis))
        figure = make_figure(width if len(metrics) > 1 else min(width, 4.2), 0, title, note)
        abreast, height = (3, 2.0) if width > 5 else (1, 1.7) if len(metrics) <= 3 else (2, 1.5)
        cells = [axes for row in add_panel_grid(figure, len(metrics), abreast, height) for axes in row]
        for axes, metric in zip(cells, metrics, strict=True):
            _draw_metric_panel(axes, epochs, drawn, metric, appearance, best, log=metric in on_log_axis)
        _share_y_scales(dict(zip(metrics, cells, strict=True)), scales, epochs["epoch"])
        if rung_axis and (ticks := rung_epochs(drawn)):
            for axes in cells:
                _rung_axis(axes, sorted({*ticks, epochs["epoch"].max()}))
        draw_legend(figure, None, appearance, cells)
        return figure


def _without_undrawn(appearance: LegendStyles, drawn: pd.DataFrame) -> LegendStyles:
    styles = [appearance.of[group] for group in drawn["group"]]
    return replace(appearance, legend=[(label, style) for label, style in appearance.legend if style in styles])


def _single_run_figure(
    epochs: pd.DataFrame, run: pd.DataFrame, measures: list[str], heading: str, width: float
) -> Figure:
    """Plot a single run, with one panel each for losses, accuracies, each metric and parameters."""
    panels = _group_metrics_by_kind(measures)
    figure = make_figure(width if len(panels) > 1 else min(width, 4.2), 0, heading)
    cells = [axes for row in add_panel_grid(figure, len(panels), 3 if width > 5 else 1, 2.2) for axes in row]
    for axes, (title, metrics) in zip(cells, panels.items(), strict=True):
        for metric in metrics:
            part = metric.split("_")[0]
            part = part if part in _SPLIT_LABELS else "train"  # a logged name has a panel to itself
            curve_style = line_style(list(_SPLIT_LABELS).index(part))
            for curve in setting_curves(epochs, run, metric):
                draw_curve(axes, metric, curve, curve_style, _SPLIT_LABELS[part], thin=False, band=False)
        axes.set_title(escape_math(title), loc="left")
        format_epoch_axes(axes, epochs, metrics)
        if title != metric_title(metrics[0]):
            axes.legend(loc="best")
    return figure


def _group_metrics_by_kind(metrics: list[str]) -> dict[str, list[str]]:
    """Group metrics by kind: loss, accuracy, parameters, or the name of a metric."""
    found: dict[str, list[str]] = {}
    for metric in metrics:
        title = metric_title(metric)
        has_own_panel = title == metric or metric in STRENGTH_COLUMNS or metric in STEP_TITLES
        found.setdefault(title if has_own_panel else title.split(" ", 1)[-1], []).append(metric)
    return found


def _highlighted_settings(appearance: LegendStyles, ranked: Sequence[str]) -> dict[str, LineStyle]:
    """Return the settings to highlight among many, with their line styles."""
    if len(appearance.of) <= MAX_DISTINCT_STYLES:
        return {}
    if not appearance.legend:
        return dict.fromkeys(ranked[:1], LineStyle("#000000"))
    return {
        group: curve_style for curve_style, group in {appearance.of[group]: group for group in reversed(ranked)}.items()
    }


def _figure_note(runs: pd.DataFrame, best: dict[str, LineStyle], *, has_log_axis: bool) -> str:
    """Return the note that explains lines, bands and markers."""
    counts, settings = runs[is_averaged(runs)].groupby("group")["seed"].nunique(), runs["group"].nunique()
    many = f"{settings} settings" + (f", mean over {describe_seeds(counts)}" if (counts > 1).any() else "")
    has_bands = settings <= MAX_DISTINCT_STYLES and (counts > 1).any()
    notes = {
        many if settings > MAX_DISTINCT_STYLES else describe_spread(counts): True,
        "bands on log axes: lowest to highest seed": has_log_axis and has_bands,
        "○ paused by halving": is_paused_at_rung(runs).any(),
        "× failed": has_failed(runs).any(),
        "thick: the best " + ("of each kind" if len(best) > 1 else f"({''.join(best)})"): best,
    }
    return "; ".join(note for note, needed in notes.items() if needed)


def _shared_scales(names: list[str], epochs: pd.DataFrame, runs: pd.DataFrame) -> list[_SharedScale]:
    """Return the y axes of the panels. Validation and test share one. Exploding losses run off the panel."""
    sound, scales = epochs["run"].isin(runs.loc[~has_failed(runs), "run"]).to_numpy(), []
    for metrics in [*_group_metrics_by_kind([name for name in names if name != "train_loss"]).values(), ["train_loss"]]:
        if metrics[0] not in names:
            continue
        values = with_peaks(epochs, metrics)
        values = values.where(values.abs() < np.inf)
        largest = values[sound].max(axis=1).groupby(epochs["run"]).max()
        # By step, the height of a spike is what a reader looks for, so only failed runs leave the panel.
        ceiling = 10 * (largest.max() if peak_column(epochs, metrics[0]) else largest.median())
        explodes = metrics[0].endswith(EXPLODING) and values.min().min() > 0 and values.max().max() > ceiling
        scales.append(_SharedScale(metrics, values.where(values <= ceiling) if explodes else values, explodes))
    return scales


def _share_y_scales(cells: dict[str, Axes], scales: list[_SharedScale], epoch: "pd.Series[int]") -> None:
    """Give the panels their y axes."""
    for metrics, values, explodes in scales:
        first = cells[metrics[0]]
        for metric in metrics[1:]:
            cells[metric].sharey(first)
        first.autoscale(axis="y")
        if explodes:
            first.set_ylim(0.9 * values.min().min(), 1.1 * values.max().max())
        for metric in metrics:
            format_epoch_axes(cells[metric], values.assign(epoch=epoch), metrics)


def _rung_axis(axes: Axes, ticks: list[int]) -> None:
    """Put epochs on a logarithmic axis, on which the rungs of successive halving are evenly spaced."""
    axes.set(xlim=(0.9, 1.1 * max(ticks)))
    axes.set_xscale("log")
    axes.set_xticks(ticks, map(str, ticks))
    axes.set_xticks([], minor=True)
    axes.grid(visible=True, axis="x")


def _draw_metric_panel(
    axes: Axes,
    epochs: pd.DataFrame,
    runs: pd.DataFrame,
    metric: str,
    appearance: LegendStyles,
    best: dict[str, LineStyle],
    *,
    log: bool,
) -> None:
    """Plot one metric for all settings. `log` says whether the y axis will be logarithmic."""
    crowded = len(appearance.of) > MAX_DISTINCT_STYLES
    drawn = [
        (curve, appearance.of[group], group if index == 0 else "_", crowded or (curve.runs == 1 and members > 1))
        for group, members, lines in curves_by_setting(epochs, runs, metric, log=log)
        for index, curve in enumerate(lines)
    ]
    thin_ones = [(curve, curve_style) for curve, curve_style, _, thin in drawn if thin]
    if bundled := len(thin_ones) > _MAX_SEPARATE_LINES:
        draw_curve_collection(axes, metric, thin_ones)
    for curve, curve_style, label, thin in drawn:
        if not (thin and bundled):
            draw_curve(axes, metric, curve, curve_style, label, thin=thin, band=not crowded)
    if best:
        for artist in (*axes.lines, *axes.collections):
            artist.set_alpha((artist.get_alpha() or 1.0) * (0.12 if bundled else 0.45))
    for curve, _, label, _ in drawn:
        if label in best:
            draw_curve(axes, metric, curve, best[label], "_", thin=False, band=False)
            axes.lines[-1].set(linewidth=1.8, zorder=5)
    axes.set_title(escape_math(metric_title(metric)), loc="left")
