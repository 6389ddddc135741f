"""Drawing helpers that figures share: curves, epoch axes, legends and labels."""

import re
import textwrap
from collections.abc import Sequence
from dataclasses import replace
from typing import TYPE_CHECKING, Any, cast

import numpy as np
import pandas as pd
from matplotlib import colormaps
from matplotlib.cm import ScalarMappable
from matplotlib.collections import LineCollection
from matplotlib.colors import ListedColormap
from matplotlib.lines import Line2D
from matplotlib.ticker import FixedLocator, FuncFormatter, LogLocator, MaxNLocator, NullFormatter

from structlearn.analysis.plots.mean_curves import Curve, LegendStyles
from structlearn.analysis.plots.spikes import span_extremes, span_means, with_peaks
from structlearn.analysis.rank_models import CONSENSUS_DISTANCE
from structlearn.analysis.records.column_table import COLUMNS, RANK_PREFIXES, RANK_SCORES
from structlearn.analysis.records.record_schema import STRENGTH_COLUMNS
from structlearn.analysis.style import LineStyle

if TYPE_CHECKING:
    from matplotlib.axes import Axes
    from matplotlib.figure import Figure

LOSS_TITLES = {"train_loss": "training loss", "valid_loss": "validation loss", "test_loss": "test loss"}
ACCURACY_TITLES = {"valid_accuracy": "validation accuracy (%)", "test_accuracy": "test accuracy (%)"}
_RANK_TITLES = {
    name: f"{RANK_PREFIXES[statistic]} {(LOSS_TITLES | ACCURACY_TITLES)[score]}"
    for name, (score, statistic) in RANK_SCORES.items()
}
ACCURACY_TITLES |= {name: title for name, title in _RANK_TITLES.items() if COLUMNS[name].unit == "fraction"}
_TASK_LOSS_TITLES = {"valid_task_loss": "validation MSE", "test_task_loss": "test MSE"}  # select models in regressions
STEP_TITLES = {"loss_max": "largest loss", "gradient_norm": "gradient norm", "lr": "learning rate"}
METRIC_TITLES = LOSS_TITLES | _TASK_LOSS_TITLES | ACCURACY_TITLES | _RANK_TITLES | STRENGTH_COLUMNS | STEP_TITLES
METRIC_TITLES["parameters"] = "parameters"
EXPLODING = ("loss", "loss_max", "gradient_norm")
"""How the names of values end that may grow by orders of magnitude."""
_ERROR = re.compile(r"(?<![a-z])(rel(ative)?_?(l[12]|err(or)?)|n?r?mse|mae|mape)$", re.IGNORECASE)
"""How the names of a regression's errors end, which may fall by orders of magnitude."""
_SPELLINGS = {"rmse": "RMSE", "r2": "R²", "relative_l2": "relative L2"}
_LOG_SCALE_RATIO = 15  # a loss that spans more than this factor is shown on a logarithmic scale
_MAX_OVERFLOW_MARKS = 20
CHARS_PER_INCH = 16
"""Approximate number of characters per inch of text."""
LINE_HEIGHT = 0.125
"""Height of a line of text in inches."""


def metric_title(measure: str) -> str:
    """Return the title of a column of scores: "validation f1" for `valid_f1`. A logged name stays as it is."""
    part, _, name = measure.partition("_")
    split = {"valid": "validation", "test": "test"}.get(part) if name else None
    own, on, data = name.partition("_on_")
    title = f"{split} {_SPELLINGS.get(own, own)}{on.replace('_', ' ')}{data}" if split else measure
    return METRIC_TITLES.get(measure) or title


def metric_name(measure: str, *, capital: bool = False) -> str:
    """Return the name of a metric for use in a sentence. With `capital` it begins one; a user's name stays as it is."""
    name = metric_title(measure).removesuffix(" (%)")
    return name[0].upper() + name[1:] if capital and name != measure else name


def grow_figure(figure: "Figure", inches: float) -> None:
    """Increase the height of a figure."""
    figure.set_figheight(figure.get_figheight() + inches)


def draw_curve(axes: "Axes", metric: str, curve: Curve, own: LineStyle, label: str, *, thin: bool, band: bool) -> None:
    """Draw one curve, with its band if it is a mean. A failed run ends in a cross, a paused run in a ring."""
    scale = 100.0 if metric in ACCURACY_TITLES else 1.0
    _draw_spikes(axes, curve, own.colour, scale)
    if not len(curve.epoch):
        return
    curve = _smoothed(curve)
    last = len(curve.epoch) - 1
    axes.plot(
        curve.epoch,
        scale * curve.middle,
        color=own.colour,
        linestyle=own.dash,
        linewidth=0.7 if thin else 1.3,
        # A line of one point has no length: only its marker can be seen.
        marker=own.marker or "o" if last == 0 or not thin else "",
        markevery=max(1, round(last / 8)),
        label=label,
        zorder=3,
    )
    if band and curve.runs > 1:
        low, high = scale * curve.low, scale * curve.high
        axes.fill_between(curve.epoch, low, high, color=own.colour, alpha=0.18, linewidth=0)
    end = (curve.epoch[-1:], scale * curve.middle[-1:])
    if curve.paused:
        axes.plot(*end, "o", color=own.colour, markerfacecolor="white", markeredgewidth=0.6, label="_", zorder=3)
    if curve.failed:
        cross: dict[str, Any] = {"marker": "x", "markersize": 6, "markeredgewidth": 1.4, "linestyle": "none"}
        axes.plot(*end, color=own.colour, label="_", zorder=4, **cross)


def _smoothed(curve: Curve) -> Curve:
    if not curve.is_long:
        return curve
    epoch, middle, low, high = map(span_means, (curve.epoch, curve.middle, curve.low, curve.high))
    return replace(curve, epoch=epoch, middle=middle, low=low, high=high)


def _draw_spikes(axes: "Axes", curve: Curve, color: str, scale: float) -> None:
    """Draw a curve's extremes in a solid line, since a dash could miss a spike, and mark where it is not finite."""
    if curve.extremes is not None:
        positions, values = curve.epoch, curve.extremes[1]
        if curve.is_long:
            positions, values = span_extremes(curve.epoch, *curve.extremes)
        axes.plot(positions, scale * values, color=color, linewidth=0.5, alpha=0.45, label="_", zorder=2)
    if curve.overflows is not None and len(curve.overflows):
        spacing = curve.epoch.max(initial=curve.overflows.max()) / _MAX_OVERFLOW_MARKS
        marked = curve.overflows[np.unique(curve.overflows // spacing, return_index=True)[1]]
        sign: dict[str, Any] = {"marker": r"$\infty$", "markersize": 7, "markeredgewidth": 0.3, "linestyle": "none"}
        top = axes.get_xaxis_transform()
        axes.plot(marked, np.ones(len(marked)), color=color, transform=top, clip_on=False, label="_", **sign)


def draw_curve_collection(axes: "Axes", metric: str, lines: Sequence[tuple[Curve, LineStyle]]) -> None:
    """Draw many thin curves like `draw_curve`, but as a single collection, which is rasterized in a PDF."""
    scale = 100.0 if metric in ACCURACY_TITLES else 1.0
    for curve, curve_style in lines:
        _draw_spikes(axes, curve, curve_style.colour, scale)
    lines = [(curve, curve_style) for curve, curve_style in lines if len(curve.epoch)]
    paths = [np.column_stack([curve.epoch, scale * curve.middle]) for curve in (_smoothed(line) for line, _ in lines)]
    colours, dashes = [curve_style.colour for _, curve_style in lines], [curve_style.dash for _, curve_style in lines]
    axes.add_collection(LineCollection(paths, colors=colours, linestyles=dashes, linewidths=0.7, rasterized=True))
    points = [index for index, path in enumerate(paths) if len(path) == 1]
    crosses = [index for index, (curve, _) in enumerate(lines) if curve.failed]
    rings = [index for index, (curve, _) in enumerate(lines) if curve.paused]
    for indices, marker, area in ((points, "o", 10), (rings, "o", 10), (crosses, "x", 36)):
        if indices:
            epoch, value = np.transpose([paths[index][-1] for index in indices])
            marks = axes.scatter(epoch, value, area, color=[colours[at] for at in indices], marker=marker, zorder=3)
            marks.set(rasterized=True, **({"facecolor": "white", "linewidth": 0.6} if indices is rings else {}))
    axes.autoscale_view()


def needs_log_scale(scores: pd.DataFrame) -> bool:
    """Return whether the columns of one y axis are positive losses, errors or norms with a wide range, or distances."""
    if scores.columns[0] == CONSENSUS_DISTANCE:
        return bool(_finite_values(scores).size)
    values, name = _finite_values(scores), str(scores.columns[0]).partition("_on_")[0]
    is_loss = name.endswith((*EXPLODING, "perplexity")) or _ERROR.search(name)
    return bool(is_loss and values.size and values.min() > 0 and values.max() / values.min() > _LOG_SCALE_RATIO)


def _finite_values(scores: pd.DataFrame) -> np.ndarray:
    values = scores.to_numpy(dtype="float64")
    return np.extract(np.isfinite(values), values)


def scale_score_axis(axes: "Axes", scores: pd.DataFrame) -> None:
    """Make the y axis logarithmic if the scores on it need that."""
    if needs_log_scale(scores):
        values = _finite_values(scores)
        axes.set_yscale("log")
        axes.yaxis.set_major_locator(
            LogLocator(subs=(1, 3) if values.max() < 1000 * values.min() else (1,), numticks=7)
        )
        axes.yaxis.set_major_formatter(FuncFormatter(lambda value, _: f"{value:g}".replace("-", "−")))
        axes.yaxis.set_minor_formatter(NullFormatter())


def format_epoch_axes(axes: "Axes", epochs: pd.DataFrame, metrics: list[str]) -> None:
    """Set the scale, ticks and label of a panel that shows these metrics against the epoch."""
    axes.set_xlabel("epoch")
    last = int(epochs["epoch"].max())
    axes.xaxis.set_major_locator(
        MaxNLocator("auto", integer=True, steps=[1, 2, 5, 10]) if last > 1 else FixedLocator([1])
    )
    # From the first epoch to the last, with a little room; a single epoch stands in the middle.
    axes.set_xlim(1 - 0.04 * last if last > 1 else 0, last + 0.04 * last if last > 1 else 2)
    scale_score_axis(axes, with_peaks(epochs, metrics))
    if metrics == ["parameters"]:
        axes.set_ylim(bottom=0)
        axes.yaxis.set_major_formatter(FuncFormatter(lambda value, _: abbreviate_number(value)))


def escape_math(text: str) -> str:
    """Escape text from a config for matplotlib, where a dollar sign would start a formula."""
    return text.replace("$", r"\$")


def abbreviate_number(value: float) -> str:
    """Abbreviate a large number, as in 1.2M."""
    for unit, letter in ((1e12, "T"), (1e9, "G"), (1e6, "M"), (1e3, "k")):
        if abs(value) >= unit:
            return f"{value / unit:.3g}{letter}"
    return f"{value:.3g}"


def draw_legend(figure: "Figure", free: "Axes | None", looks: LegendStyles, panels: "list[Axes]") -> None:
    """Draw a colorbar or a legend: in the axes `free` if given, otherwise below the figure, which grows."""
    if looks.scale:
        low = colormaps["viridis"](np.linspace(0, 0.9, 256))
        colours = ScalarMappable(looks.norm, ListedColormap(low))
        bar = figure.colorbar(colours, cax=add_colorbar_axes(panels), orientation="horizontal")
        bar.set_label(escape_math(looks.heading))
        return
    if not looks.legend:
        return
    letters = int(CHARS_PER_INCH * figure.get_figwidth()) if free is None else 38
    labels = [escape_math(wrap_label(label, letters - 8)) for label, _ in looks.legend]
    handles = [
        Line2D([], [], color=entry_style.colour, linestyle=entry_style.dash, marker=entry_style.marker)
        for _, entry_style in looks.legend
    ]
    longest = max(len(part) for label in labels for part in label.split("\n"))
    rows = -(-len(labels) // max(1, letters // (longest + 8)))
    # The texts are set afterwards: matplotlib drops an entry that begins with an underscore.
    common: dict[str, Any] = {"title": escape_math(looks.heading), "ncols": -(-len(labels) // rows)}
    if free is None:
        artist = figure.legend(handles, [" "] * len(labels), loc="outside lower center", **common)
        grow_figure(figure, 0.1 + 1.2 * LINE_HEIGHT * (rows + bool(looks.heading) + "".join(labels).count("\n")))
    else:
        artist = free.legend(handles, [" "] * len(labels), loc="center left", alignment="left", **common)
    for text, label in zip(artist.get_texts(), labels, strict=True):
        text.set_text(label)


def add_colorbar_axes(panels: "list[Axes]") -> "Axes":
    """Add axes for a colorbar below the panels, and make their figure taller."""
    figure = cast("Figure", panels[0].figure)
    grow_figure(figure, 0.55)
    height = figure.get_figheight()
    figure.set_layout_engine("constrained", rect=(0, 0.55 / height, 1, 1 - 0.55 / height))
    return figure.add_axes((0.25, 0.4 / height, 0.5, 0.08 / height))


def wrap_label(label: str, width: int, between: str = ", ") -> str:
    """Wrap a label to at most eight lines of this width, preferably at the separator `between`."""
    # textwrap takes a no-break space for a letter.
    whole = between.join(part.replace(" ", "\u00a0") if len(part) < width else part for part in label.split(between))
    text = textwrap.fill(whole, width, break_on_hyphens=False, max_lines=8, placeholder=" …")
    return text.replace("\u00a0", " ")
