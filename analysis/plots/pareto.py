"""Compute and draw the Pareto front of a score against a cost, such as accuracy against model size."""

from collections.abc import Callable
from typing import TYPE_CHECKING, Any

import numpy as np
import pandas as pd
from matplotlib.ticker import FuncFormatter, LogLocator, MaxNLocator, NullFormatter
from numpy.typing import ArrayLike

from structlearn.analysis.plots.drawing import abbreviate_number, escape_math
from structlearn.analysis.setting_labels import format_tokens
from structlearn.analysis.style import LineStyle

if TYPE_CHECKING:
    from matplotlib.axes import Axes

_LOG_SCALE_RATIO = 8  # costs that span more than this factor are shown on a logarithmic scale


def front(cost: ArrayLike, score: ArrayLike, *, high: bool = True) -> np.ndarray:
    """Return a mask of the points on the front: no other is as good in both cost and score, and better in one.

    Equal points are on the front together. A point with a value that is not finite is never on it.

    Args:
        cost: Lower is better.
        score: A validation score, if the front is to choose networks.
        high: Whether a higher score is better.
    """
    costs, gains = np.asarray(cost, dtype="float64"), np.asarray(score, dtype="float64") * (1 if high else -1)
    chosen = np.zeros(len(costs), dtype=bool)
    last = (-np.inf, -np.inf)
    for index in np.lexsort((-gains, costs)):
        point = (costs[index], gains[index])
        if np.isfinite(point).all() and (point[1] > last[1] or point == last):
            chosen[index], last = True, point
    return chosen


def draw_front(
    axes: "Axes", cost: ArrayLike, score: ArrayLike, chosen: ArrayLike, own: LineStyle, label: str = ""
) -> None:
    """Draw the points of one method, with a staircase through those on its front.

    Args:
        axes: The panel; call `format_cost_axis` once everything is drawn.
        cost: The x values.
        score: The y values. These may be test scores of points that were chosen by validation.
        chosen: The mask from `front`.
        own: The method's line style.
        label: Its legend entry.
    """
    draw_points(axes, cost, score, chosen, own)
    mask = np.asarray(chosen, dtype=bool)
    draw_staircase(axes, np.asarray(cost)[mask], np.asarray(score)[mask], own, label)


def draw_points(axes: "Axes", cost: ArrayLike, score: ArrayLike, chosen: ArrayLike, own: LineStyle) -> None:
    """Draw the chosen points filled, and the others hollow and smaller."""
    costs, scores, mask = np.asarray(cost), np.asarray(score), np.asarray(chosen, dtype=bool)
    common: dict[str, Any] = {"color": own.colour, "marker": own.marker or "o", "linestyle": "none"}
    axes.plot(costs[~mask], scores[~mask], fillstyle="none", markeredgewidth=0.6, alpha=0.7, **common)
    axes.plot(costs[mask], scores[mask], markersize=4.2, zorder=4, **common)


def draw_staircase(axes: "Axes", cost: ArrayLike, score: ArrayLike, own: LineStyle, label: str = "") -> None:
    """Draw steps through the points of a front; a slanted line would suggest models between them."""
    order = np.argsort(np.asarray(cost), kind="stable")
    steps = np.asarray(cost)[order], np.asarray(score)[order]
    axes.step(*steps, where="post", color=own.colour, linestyle=own.dash, marker=own.marker, label=escape_math(label))


def format_spent_axis(axes: "Axes", points: pd.DataFrame, label: str, cost: str = "") -> None:
    """Label the x axis of curves whose `epoch` is a cost.

    It is logarithmic if the runs' totals span a wide range, and if the `cost` is `compute`.
    """
    totals = points.groupby("run")["epoch"].max()
    is_wide = points["epoch"].min() > 0 and totals.max() > _LOG_SCALE_RATIO * totals.min()
    _format_x_axis(axes, label, log=is_wide or cost == "compute")
    if cost in _TICK_FORMATS:
        axes.xaxis.set_major_formatter(FuncFormatter(lambda value, _: _TICK_FORMATS[cost](value)))
    if cost == "compute" and points["epoch"].max() < 5 * points["epoch"].min():
        # In so narrow a range, a LogLocator falls back to more ticks than these long labels have room for.
        axes.xaxis.set_major_locator(MaxNLocator(4, steps=[1, 2, 5, 10]))
    axes.autoscale(axis="x")


def _format_power(value: float) -> str:
    mantissa, exponent = f"{value:.2e}".split("e")
    factor = "" if float(mantissa) == 1 else rf"{float(mantissa):g}{{\times}}"
    return rf"$\mathdefault{{{factor}10^{{{int(exponent)}}}}}$"


_TICK_FORMATS: dict[str, Callable[[float], str]] = {"compute": _format_power, "tokens": format_tokens}


def format_cost_axis(axes: "Axes", label: str) -> None:
    """Label the x axis with abbreviated numbers, on a logarithmic scale if the data span a wide range."""
    low, high = axes.dataLim.intervalx
    _format_x_axis(axes, label, log=low > 0 and high > _LOG_SCALE_RATIO * low)


def _format_x_axis(axes: "Axes", label: str, *, log: bool) -> None:
    low, high = axes.dataLim.intervalx
    if log:
        axes.set_xscale("log")
        axes.xaxis.set_major_locator(LogLocator(subs=(1, 2, 5) if high < 50 * low else (1,), numticks=7))
        axes.xaxis.set_minor_formatter(NullFormatter())
    else:
        axes.xaxis.set_major_locator(MaxNLocator(5))
    axes.xaxis.set_major_formatter(FuncFormatter(lambda value, _: abbreviate_number(value)))
    axes.set_xlabel(escape_math(label))
