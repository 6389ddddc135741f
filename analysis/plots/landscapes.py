"""Results of ``structlearn landscape``, and their figures.

from structlearn.analysis import style
from structlearn.analysis.plots import landscapes

figure = landscapes.draw({"with shortcuts": landscapes.read("a"), "without": landscapes.read("b")})
style.save(figure, Path("paper"), "landscapes")
"""

import io
import json
import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from textwrap import fill
from typing import Any, Final

import h5py
import numpy as np
from matplotlib import colormaps
from matplotlib.axes import Axes
from matplotlib.cm import ScalarMappable
from matplotlib.colors import LogNorm, Normalize
from matplotlib.figure import Figure
from matplotlib.patheffects import withStroke
from matplotlib.ticker import MaxNLocator

from structlearn.analysis.records.record_schema import RecordError
from structlearn.analysis.style import GREY, PAGE_WIDTH, figure_style, line_style

Array = np.ndarray[Any, np.dtype[Any]]

FILE_NAME: Final = "landscape.h5"
FORMAT_NAME: Final = "structlearn landscape"
FORMAT_VERSION: Final = 1
CONTOUR_LEVELS: Final = 24
MAX_LOSS_RATIO: Final = 1000.0
"""The default scale ends at this multiple of the highest minimum, or of 1: deep networks reach losses of 1e15."""
_SPLIT_LABELS: Final = {"train": "training", "valid": "validation", "test": "test"}
_AXIS_LABELS: Final = {
    "random": ("direction 1", "direction 2"),
    "plane": ("from the first run to the second", "across"),
}


@dataclass(frozen=True, eq=False)
class Landscape:
    """A slice of a loss landscape.

    Attributes:
        options: The command's options, with `kind`: `random`, `line`, `plane` or `path`.
        axes: Values of each coordinate: x, and y except for a line. A path has y = 0 straight and y = 1 bent.
        loss: `loss[i, j]` is at `axes[0][i]`, `axes[1][j]`; nan where it is not done.
        accuracy: Of the same shape; nan in a regression.
        done: Which points have been measured.
        runs: The runs' folders.
        places: Their coordinates, one row per run.
        samples: Number of samples over which each loss is averaged.
    """

    options: dict[str, Any]
    axes: tuple[Array, ...]
    loss: Array
    accuracy: Array
    done: Array
    runs: tuple[str, ...]
    places: Array
    samples: int

    @property
    def is_surface(self) -> bool:
        """Whether the slice is two-dimensional, as opposed to a line or a path."""
        return self.options["kind"] in _AXIS_LABELS


def read(path: Path | str) -> Landscape:
    """Read a result from its folder or its file, even while it is being measured.

    Raises:
        RecordError: there is no such result, or it is damaged.
    """
    path = Path(path).expanduser()
    path = path / FILE_NAME if path.is_dir() else path
    try:
        with h5py.File(io.BytesIO(path.read_bytes())) as file:
            if (file.attrs.get("format"), file.attrs.get("version")) != (FORMAT_NAME, FORMAT_VERSION):
                raise ValueError("another format or version")  # noqa: TRY301 - one message for all
            return Landscape(
                json.loads(file.attrs["options"]), tuple(file[name][()] for name in "xy" if name in file),
                file["loss"][()], file["accuracy"][()], file["done"][()], tuple(json.loads(file.attrs["runs"])),
                file["runs/place"][()], int(file.attrs["samples"]),
            )  # fmt: skip
    except (OSError, KeyError, ValueError, TypeError, RuntimeError) as error:
        reason = getattr(error, "strerror", None) or error
        got, advice = f"cannot be read as a landscape ({reason})", "give the file that the command names as its result"
        raise RecordError(path, got, f"a {FILE_NAME} of structlearn landscape", advice) from None


def draw(
    results: Landscape | Mapping[str, Landscape],
    *,
    columns: int = 3,
    limits: tuple[float, float] | None = None,
    width: float | None = None,
) -> Figure:
    """Draw a panel for each result, all on one scale of the loss: contours of planes, curves of lines and paths.

    The scale is logarithmic if all losses are above 0 and span a factor of ten. In a plane, losses that are not finite
    have the colour of the highest, and points that are not done are white.

    Args:
        results: One result, or several by their titles.
        columns: Maximum number of panels per row.
        limits: Lowest and highest loss of the scale; by default those of all results, but at most 1,000 times the
            highest minimum. Higher losses get the last color.
        width: Of the figure, in inches; by default a column for one panel, else a page.

    Raises:
        ValueError: there are no results, or an option is not allowed.
    """
    panels = dict(results) if isinstance(results, Mapping) else {"": results}
    if not panels or not all(isinstance(each, Landscape) for each in panels.values()):
        raise ValueError("give a result of read(), or a dictionary of one or more by their titles")
    if columns < 1:
        raise ValueError(f"columns must be at least 1, got {columns!r}")
    if limits is not None and not -math.inf < limits[0] < limits[1] < math.inf:
        raise ValueError(f"limits must be two finite losses, the lower first, got {limits!r}")
    scale = _loss_scale(list(panels.values()), limits)
    columns = min(columns, len(panels))
    rows, width = math.ceil(len(panels) / columns), width or (PAGE_WIDTH if columns > 1 else PAGE_WIDTH / 2)
    parts = {each.options["part"] for each in panels.values()}
    name = f"{_SPLIT_LABELS[parts.pop()]} loss" if len(parts) == 1 else "loss"
    with figure_style():
        figure = Figure(figsize=(width, rows * (0.1 + 0.8 * width / columns) + 0.1), layout="constrained")
        surfaces = []
        for number, (title, result) in enumerate(panels.items()):
            axes = figure.add_subplot(rows, columns, number + 1)
            lines = (fill(line, max(10, int(15 * width / columns))) for line in str(title).splitlines())
            axes.set_title("\n".join(lines), parse_math=False)
            if result.is_surface:
                _draw_surface(axes, result, scale)
                surfaces.append(axes)
                across, up = _AXIS_LABELS[result.options["kind"]]
                axes.set(xlabel=across * (number + columns >= len(panels)), ylabel=up * (number % columns == 0))
            else:
                _draw_curves(axes, result, scale)
                axes.set_ylabel("" if number % columns else name)
        if surfaces:
            cut = any((each.done & ~(each.loss <= scale.vmax)).any() for each in panels.values())
            colours = ScalarMappable(scale, colormaps["viridis"])
            figure.colorbar(colours, ax=surfaces, label=name, shrink=0.8, aspect=25, extend="max" if cut else "neither")
        return figure


def _loss_scale(results: Sequence[Landscape], limits: tuple[float, float] | None) -> Normalize:
    losses = [each.loss[finite] for each in results if (finite := np.isfinite(each.loss)).any()] or [np.arange(2)]
    minima, highest = [float(each.min()) for each in losses], max(float(each.max()) for each in losses)
    low, high = limits or (min(minima), min(highest, MAX_LOSS_RATIO * max(1.0, *minima)))
    if high - low <= 1e-9 * abs(low):
        low, high = low - 0.5, high + 0.5
    return LogNorm(low, high) if 0 < 10 * low <= high else Normalize(low, high)


def _run_labels(runs: Sequence[str]) -> list[str]:
    """Return the runs' folder names, with up to two parent folders if needed to make them unique."""
    for depth in (1, 2, 3):
        names = [str(Path(*Path(run).parts[-depth:])) for run in runs]
        if len(set(names)) == len(names):
            break
    return [name if len(name) <= 24 else f"…{name[-23:]}" for name in names]


def _draw_surface(axes: Axes, result: Landscape, scale: Normalize) -> None:
    """Draw contours of the scaled loss: on a logarithmic scale, the logarithm is what is interpolated."""
    loss = np.clip(np.nan_to_num(result.loss, nan=math.inf), scale.vmin, scale.vmax)
    heights = np.ma.masked_array(np.clip(scale(loss.ravel()), 0, 1).reshape(loss.shape), ~result.done).T
    levels = np.linspace(-1e-9, 1 + 1e-9, CONTOUR_LEVELS + 1)
    if heights.count():
        axes.contourf(*result.axes, heights, levels, cmap="viridis", vmin=0, vmax=1).set_edgecolor("face")
        if inner := [level for level in levels if heights.min() < level < heights.max()]:
            # The default algorithm closes a loop only if its ends are equal to the last bit, which depends on the CPU.
            axes.contour(*result.axes, heights, inner, colors="black", linewidths=0.25, alpha=0.5, algorithm="serial")
    axes.plot(*result.places.T, "o", color="white", markeredgecolor="black", markeredgewidth=0.5, clip_on=False)
    axes.grid(visible=False)
    axes.set(aspect="equal", xlim=result.axes[0][[0, -1]], ylim=result.axes[1][[0, -1]])
    for axis in (axes.xaxis, axes.yaxis):
        axis.set_major_locator(MaxNLocator(4, steps=[1, 2, 5, 10]))
    if len(result.runs) > 1:
        outline, middle = [withStroke(linewidth=1.5, foreground="white")], result.axes[0].mean()
        for name, position, rise in zip(_run_labels(result.runs), result.places, (-9, -9, 5), strict=True):
            x = position[0]
            side = "center" if rise > 0 and abs(x - middle) < 0.25 else "left" if x < middle else "right"
            shift = ({"left": -12, "center": 0, "right": 12}[side], rise)
            text: dict[str, Any] = {"ha": side, "fontsize": 6, "path_effects": outline, "parse_math": False}
            axes.annotate(name, tuple(position), shift, textcoords="offset points", **text)


def _draw_curves(axes: Axes, result: Landscape, scale: Normalize) -> None:
    x = result.axes[0]
    losses = np.where(np.isfinite(result.loss), result.loss, np.nan).reshape(len(x), -1)
    for number, (label, loss) in enumerate(zip(("straight line", "bent path"), losses.T, strict=False)):
        axes.plot(x, loss, color=line_style(number).colour, linestyle=line_style(number).dash, label=label)
    for position in (0, 1):
        axes.axvline(position, color=GREY, linewidth=0.6)
    axes.set_yscale("log" if isinstance(scale, LogNorm) else "linear")
    axes.set_ylim(*scale.inverse(np.array([-0.04, 1.04])))
    first, second = _run_labels(result.runs)
    axes.set_xlabel(f"0: {first}\n1: {second}", parse_math=False)
    if losses.shape[1] > 1:
        axes.legend(frameon=True, edgecolor="none", framealpha=1)
