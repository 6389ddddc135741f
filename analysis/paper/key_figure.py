"""A paper's figure of the table's scores against a key that the sweep varies, such as a width or a strength."""

import json
import re
from collections.abc import Callable
from typing import Any, Final

import pandas as pd
from matplotlib.axes import Axes
from matplotlib.ticker import NullLocator

from structlearn.analysis import grouping
from structlearn.analysis.paper.claims import claim_value, describe_doubts, leads_of_best
from structlearn.analysis.paper.comparison import COLUMN, ROW, Comparison, group_by_cell
from structlearn.analysis.paper.curve_figure import CurveFigure, figure_inches, make_panels, set_panel_title
from structlearn.analysis.paper.latex_floats import capitalize_first
from structlearn.analysis.paper.notes import Note, essential
from structlearn.analysis.paper.time_to_score import claim_goal, parse_goals
from structlearn.analysis.paper.wording import name_scores, note_loss, note_means, spell_out
from structlearn.analysis.plots import drawing
from structlearn.analysis.plots.mean_curves import LegendStyles, line_styles
from structlearn.analysis.report_options import OptionError
from structlearn.analysis.run_selection import label_runs, resolve_column
from structlearn.analysis.setting_labels import format_tokens
from structlearn.analysis.style import LineStyle, figure_style

MAX_PANELS: Final = 24
_MAX_TICKS: Final = 5
_LOG_X_RATIO: Final = 8
_LOG_Y_RATIO: Final = 50
"""An axis is logarithmic if its values span this factor."""


def build_key_figure(comparison: Comparison, means: pd.DataFrame, key: str, width_cm: float | None) -> CurveFigure:
    """Draw the table's numbers, `means`, with a panel for each of its columns. Raises OptionError."""
    cells = comparison.finished.drop_duplicates([ROW, COLUMN])
    column = resolve_column(cells[grouping.setting_columns(cells)], key, "--against")
    positions = _positions(cells[column])
    if positions.groupby(cells[COLUMN]).nunique().max() < 2:
        raise OptionError(
            f"--against: got {key}, which has no two numbers in the rows of the table; give a key that the sweep "
            f"varies and does not tune, with numbers or with lists that differ in one number"
        )
    cells = cells.assign(group=label_runs(cells, comparison.names, _line_keys(comparison, cells, column)))
    places = pd.DataFrame({"setting": cells[ROW], "column": cells[COLUMN], "line": cells["group"], "x": positions})
    numbers = means[["setting", "column", "score", "mean", "std", "seeds"]].dropna(subset="mean").merge(places)
    panels = numbers.groupby(["column", "score"], sort=False)
    check_panel_count(panels.ngroups)
    styles, heading = line_styles(cells), comparison.names.key(column)
    width = figure_inches(width_cm, wide=comparison.is_ladder and panels.ngroups > 2)
    with figure_style():
        figure, all_axes = make_panels(width, panels.ngroups)
        for axes, ((label, score), points) in zip(all_axes, panels, strict=True):
            draw_scores(axes, points, str(score), styles)
            scale_x_axis(axes, points["x"], format_tokens if column == grouping.TOKENS_COLUMN else "{:g}".format)
            axes.set_xlabel(drawing.escape_math(heading))
            set_panel_title(axes, str(label))
        drawing.draw_legend(figure, None, LegendStyles({}, list(styles.items())), all_axes)
    notes = describe_points(comparison, numbers, spell_out(heading))
    if positions.isna().any():
        notes.append(Note.legend("A method without such a value is a horizontal line."))
    leads = {label: leads_of_best(comparison, label) for label in comparison.tasks}
    for (label, _), points in places.groupby(["column", "x"]):  # each value of the key has its own leader
        leads[str(label)] += leads_of_best(comparison, str(label), points["setting"].tolist())
    claims = [claim_value(comparison, str(label), str(score), leads[str(label)]) for (label, score), _ in panels]
    claims += [claim_goal(comparison, label, goal, leads[label]) for label, goal in parse_goals(comparison).items()]
    notes += describe_doubts(comparison, claims)
    return CurveFigure(figure, [*notes, *essential(comparison.notes)], numbers)


def describe_points(comparison: Comparison, numbers: pd.DataFrame, axis: str) -> list[Note]:
    """Return the legend of a figure that draws some of the table's numbers with `draw_scores`."""
    scores = list(numbers["score"].unique())
    title = name_scores(scores) if len(scores) <= 2 and set(scores) <= set(comparison.runs) else "results"
    notes = [Note.legend(f"{capitalize_first(title)}{comparison.subject} against {axis}.")]
    notes.append(note_means(comparison.seeds, "point", "bars show one standard deviation"))
    if not drawing.LOSS_TITLES.keys().isdisjoint(scores):
        notes.append(note_loss(group_by_cell(comparison.finished)))
    return notes


def check_panel_count(count: int) -> None:
    """Raise OptionError if the figure of `--against` has too many panels."""
    if count > MAX_PANELS:
        raise OptionError(
            f"--against: the figure would have {count} panels, and at most {MAX_PANELS} fit; choose fewer with "
            f"--score or --only"
        )


def _positions(values: "pd.Series[Any]") -> "pd.Series[float]":
    """Return each value as a number, or NaN. Lists such as [64, N] or [N, N] stand for N."""
    lists = {index: json.loads(text) for index, text in values.items() if re.fullmatch(r"\[\d+(, \d+)*\]", str(text))}
    varying = {entries for entries in zip(*lists.values(), strict=False) if len(set(entries)) > 1}
    if len(varying) == 1 and len({len(entries) for entries in lists.values()}) == 1:
        return pd.Series(varying.pop(), index=list(lists), dtype=float).reindex(values.index)
    numbers = [value if grouping.is_number(value) else None for value in values.tolist()]
    return pd.Series(numbers, index=values.index, dtype=float)


def _line_keys(comparison: Comparison, cells: pd.DataFrame, column: str) -> list[str]:
    """Return the keys that tell the lines apart. A key that only follows the axis, as under `zip`, splits no line."""
    keys: list[str] = []
    for key in comparison.row_keys:
        if grouping.names_a_method(key) or grouping.varies_within(cells, key, [COLUMN, column, *keys]):
            keys.append(key)
    return keys


def draw_scores(axes: Axes, points: pd.DataFrame, score: str, styles: dict[str, LineStyle]) -> None:
    """Draw the `mean` and `std` of each `line` against `x`."""
    factor = 100 if score in drawing.ACCURACY_TITLES else 1
    for line, rows in points.groupby("line", sort=False):
        style = styles[str(line)]
        for mean in rows.loc[rows["x"].isna(), "mean"]:
            axes.axhline(factor * mean, color=style.colour, linestyle=style.dash, linewidth=1)
        placed = rows.dropna(subset="x").sort_values("x")
        if len(placed):
            axes.errorbar(
                placed["x"], factor * placed["mean"], factor * placed["std"].fillna(0), color=style.colour,
                linestyle=style.dash, marker=style.marker or "o", elinewidth=0.7,
            )  # fmt: skip
    if factor == 1 and 0 < _LOG_Y_RATIO * points["mean"].min() <= points["mean"].max():
        axes.set_yscale("log")
    axes.set_ylabel(drawing.escape_math(drawing.metric_title(score)))


def scale_x_axis(
    axes: Axes, positions: "pd.Series[float]", write: Callable[[float], str], *, log: bool = False
) -> None:
    """Make the axis logarithmic if asked, or if the positions span a wide range. A few positions are then its ticks."""
    ticks = sorted(positions.dropna().unique())
    if ticks and ticks[0] > 0 and (log or _LOG_X_RATIO * ticks[0] <= ticks[-1]):
        axes.set_xscale("log")
        if len(ticks) <= _MAX_TICKS:
            axes.set_xticks(ticks, list(map(write, ticks)))
            axes.xaxis.set_minor_locator(NullLocator())
