"""A paper's figure: mean learning curves at a column's width. What a title would say is in its caption."""

from collections.abc import Sequence
from dataclasses import dataclass, replace
from functools import cached_property
from typing import Final

import numpy as np
import pandas as pd
from matplotlib.axes import Axes
from matplotlib.figure import Figure
from matplotlib.ticker import LogLocator, MaxNLocator

from structlearn.analysis.compare.training_costs import against_cost
from structlearn.analysis.first_training import FIRST_TRAINING_NOTE, WITH_FIRST_TRAINING, has_first_training
from structlearn.analysis.metric_columns import series_columns
from structlearn.analysis.paper.claims import Claim, claim_curves, describe_doubts
from structlearn.analysis.paper.column_scores import assign_scores
from structlearn.analysis.paper.comparison import COLUMN, ROW, Comparison, group_by_cell
from structlearn.analysis.paper.consensus_notes import describe_consensus
from structlearn.analysis.paper.latex_floats import WIDE_INCHES, capitalize_first
from structlearn.analysis.paper.notes import Note, Place, compose_caption, essential, texts_for
from structlearn.analysis.paper.wording import name_scores, note_loss, note_means
from structlearn.analysis.plots import drawing
from structlearn.analysis.plots.learning_curves import measured, step_columns
from structlearn.analysis.plots.mean_curves import (
    MAX_DISTINCT_STYLES,
    LegendStyles,
    curve_notes,
    curves_by_setting,
    line_styles,
    list_curve_points,
)
from structlearn.analysis.plots.panel_layout import add_panel_grid, make_figure
from structlearn.analysis.plots.pareto import format_spent_axis
from structlearn.analysis.plots.spikes import describe_spikes, mark_peaks, with_peaks
from structlearn.analysis.rank_models import CONSENSUS_DISTANCE, consensus_points, find_undrawn_runs
from structlearn.analysis.records.column_table import COLUMNS, axis_costs
from structlearn.analysis.records.record_schema import STEP_COLUMNS
from structlearn.analysis.report_options import OptionError, read_options, split_words, unknown_value_error
from structlearn.analysis.run_costs import Table, spent
from structlearn.analysis.style import LineStyle, figure_style
from structlearn.analysis.what_ran import common_axis
from structlearn.arguments.figure_table import find_output

COLUMN_WIDTH_CM: Final = 8.5
PAGE_WIDTH_CM: Final = 17
_MAX_ABREAST: Final = 5
_MARKERS_PER_LINE: Final = 4


class NoCurveError(OptionError):
    """The runs have recorded nothing by epoch or step."""


@dataclass(frozen=True)
class CurveFigure:
    """A figure, its notes, and perhaps its numbers."""

    figure: Figure
    notes: list[Note]
    numbers: pd.DataFrame | None = None

    @property
    def caption(self) -> str:
        """The caption for a paper."""
        return compose_caption(self.notes)

    @property
    def warnings(self) -> list[str]:
        """The notes for a terminal."""
        return texts_for(Place.TERMINAL, self.notes)


@dataclass(frozen=True)
class _Panel:
    """One column of a comparison.

    The `group` of its `runs` is their row. The `points` are rows of the `table`, and count `epoch` in the `unit`.
    """

    label: str
    runs: pd.DataFrame
    points: pd.DataFrame
    score: str
    unit: str
    table: Table
    with_first_training: bool = False
    is_zoomed: bool = False

    @property
    def title(self) -> str:
        if not self.with_first_training:
            return self.label
        return f"{self.label}, {WITH_FIRST_TRAINING}" if self.label else WITH_FIRST_TRAINING

    @cached_property
    def drawn_rows(self) -> list[str]:
        """The rows with values. Only some methods have a series of their own."""
        with_values = self.points.loc[self.points[self.score].notna(), "run"].unique()
        return list(self.runs.loc[self.runs["run"].isin(with_values), "group"])

    @cached_property
    def is_logarithmic(self) -> bool:
        return drawing.needs_log_scale(with_peaks(self.points, [self.score]))


def figure_inches(width_cm: float | None, *, wide: bool = False) -> float:
    """Return a figure's width in inches, by default that of a column or, if `wide`, of a page. Raises OptionError."""
    return (read_options(width=width_cm).width or (PAGE_WIDTH_CM if wide else COLUMN_WIDTH_CM)) / 2.54


def make_panels(width: float, count: int, abreast: int = 3) -> tuple[Figure, list[Axes]]:
    """Return a figure with a panel for each column of the table."""
    figure = make_figure(width, 0)
    grid = add_panel_grid(
        figure, count, min(abreast, _MAX_ABREAST) if width > WIDE_INCHES else 1, 2.0 if count == 1 else 1.6
    )
    return figure, [axes for row in grid for axes in row]


def set_panel_title(axes: Axes, label: str) -> None:
    """Name a panel, in lines that end before the next one."""
    letters = int(drawing.CHARS_PER_INCH * axes.bbox.width / axes.figure.dpi)
    axes.set_title(drawing.escape_math(drawing.wrap_label(label, letters)), loc="left")


def build_figure(comparison: Comparison, score: str, width_cm: float | None, zoom: float | None = None) -> CurveFigure:
    """Draw a score, or by default the one that ranks the settings. Raises OptionError."""
    width = figure_inches(width_cm, wide=comparison.is_ladder and len(comparison.tasks) > 2)
    lengths = {task.length for task in comparison.tasks.values()}
    panels, notes = _find_panels(comparison, score)
    panels = [_zoom_to_end(panel, zoom) for panel in panels]
    drawn = {row for panel in panels for row in panel.drawn_rows}
    styles = {row: style for row, style in line_styles(comparison.runs, ROW).items() if row in drawn}
    with figure_style():
        figure, cells = make_panels(width, len(panels), len(lengths) if len(lengths) > 1 else 3)
        for axes, panel in zip(cells, panels, strict=True):
            _draw_panel(axes, panel, styles)
            if len(lengths) > 2 and width > WIDE_INCHES:
                _thin_out_ticks(axes)
        if len({(comparison.tasks[panel.label].data, panel.score, panel.is_logarithmic) for panel in panels}) == 1:
            _use_one_scale(cells)
        drawing.draw_legend(figure, None, LegendStyles(styles, list(styles.items())), cells)
    when = "toward the end of training" if panels[0].is_zoomed else "during training"
    title = f"{capitalize_first(name_scores(panel.score for panel in panels))}{comparison.subject} {when}."
    spread = "bands show one standard deviation"
    if any(panel.is_logarithmic for panel in panels):
        is_mixed = not all(panel.is_logarithmic for panel in panels)
        spread = f"{spread}, or their range on a logarithmic axis" if is_mixed else "bands show their range"
    sentences = [Note.legend(title), note_means(comparison.seeds, "line", spread)]
    explanations = [text for panel in panels for text in describe_spikes(panel.points, [panel.score])]
    sentences += map(Note.legend, dict.fromkeys(explanations))
    if any(panel.score in drawing.LOSS_TITLES for panel in panels):
        sentences.append(note_loss(group_by_cell(comparison.finished)))
    if any(panel.with_first_training for panel in panels):
        sentences.append(Note.legend(FIRST_TRAINING_NOTE))
    if len(styles) > max(MAX_DISTINCT_STYLES, len({style.colour for style in styles.values()})):
        text = f"the figure's {len(styles)} lines share colors; choose fewer with --rows, --columns or --only"
        notes.append(Note.advice(text))
    numbers = _list_points(panels) if any(panel.table == "consensus" for panel in panels) else None
    return CurveFigure(figure, [*sentences, *notes, *essential(comparison.notes)], numbers)


def curve_frame(comparison: Comparison, score: str, zoom: float | None = None) -> tuple[pd.DataFrame, list[Note]]:
    """Return the points of the figure's lines, and the notes on them. Raises OptionError."""
    panels, notes = _find_panels(comparison, score)
    return _list_points([_zoom_to_end(panel, zoom) for panel in panels]), notes


def _list_points(panels: Sequence[_Panel]) -> pd.DataFrame:
    parts = []
    for panel in panels:
        points = list_curve_points(panel.points, panel.runs, panel.score, panel.unit)
        points.insert(1, "panel", panel.title)
        parts.append(points)
    return pd.concat(parts, ignore_index=True)


def _find_panels(comparison: Comparison, score: str) -> tuple[list[_Panel], list[Note]]:
    """Return a panel for each column that has the score, and notes on what the curves leave out."""
    panels, notes, known = [], [], list[str]()
    # Runs with a budget of tokens may have other batch sizes, and so their steps are not alike.
    axis = common_axis(comparison.loaded.sources, comparison.finished)
    cost, lacks_cost = comparison.options.x or ("tokens" if axis == "tokens" else ""), False
    asked = _assign_curves(comparison, score)
    for label, task in comparison.tasks.items():
        runs = comparison.finished[comparison.finished[COLUMN] == label]
        candidates = _candidate_panels(comparison, label, runs.assign(group=runs[ROW]))
        known += candidates
        preferred = ["valid_rmse", "valid_loss"] if task.score_name == "loss" else []
        wanted = asked[label] or [*preferred, task.chosen_by, *candidates]
        panel = next((candidates[name] for name in wanted if name in candidates), None)
        if panel is None and candidates and asked[label] != [score]:  # it was meant for this column
            raise unknown_value_error(f"--curve {label}".strip(), wanted[0], list(candidates))
        if panel is None:
            notes.append(Note.caveat(f"There is no curve for {label}.", "Tasks without such a curve have no panel."))
            continue
        named = _expected_runs(comparison, panel)
        if not cost:
            panels.append(panel)
            notes += _describe_curves(panel.points, named, panel.score)
            continue
        costs = spent(comparison.records, panel.table, cost)
        for is_total in (False, True) if has_first_training(runs) else (False,):
            points, left_out = against_cost(named, panel.points, costs, cost, with_first_training=is_total)
            notes += [Note.caveat(text, "Runs whose cost is unknown or zero are not drawn.") for text in left_out]
            if points[panel.score].isna().all():
                lacks_cost = True
                continue
            has_cost = runs["run"].isin(points["run"].unique())
            panels.append(_Panel(label, panel.runs[has_cost], points, panel.score, cost, panel.table, is_total))
            notes += _describe_curves(points, named[has_cost[named.index]], panel.score)
    if lacks_cost and not panels:
        raise OptionError(f"--x {cost}: nothing to draw; it needs {COLUMNS[cost].needs}")
    if score and not panels:
        raise _unknown_curve_error(score, known)
    if not panels:
        raise NoCurveError("there is no figure, because no finished run has logged values with an epoch or a step")
    notes = [*_describe_distances(comparison, panels), *notes]
    claims = [_claim_panel(comparison, panel) for panel in panels]
    return panels, list(dict.fromkeys([*describe_doubts(comparison, claims), *notes]))


def _expected_runs(comparison: Comparison, panel: _Panel) -> pd.DataFrame:
    """Return the runs that should have a line in a panel, with the `group` by which notes name them."""
    named = panel.runs if comparison.is_ladder else group_by_cell(panel.runs)
    if panel.table != "consensus":
        return named
    is_zero, has_changed = find_undrawn_runs(comparison.records, named)  # `describe_consensus` names these
    return named[~is_zero & ~has_changed]


def _describe_distances(comparison: Comparison, panels: Sequence[_Panel]) -> list[Note]:
    others = [panel.label for panel in panels if panel.table != "consensus"]
    if len(others) == len(panels):
        return []
    runs = comparison.finished[~comparison.finished[COLUMN].isin(others)]  # a column of zeros has no panel
    # A row may have a line in one column only, such as that with several ranks.
    is_zero, _ = find_undrawn_runs(comparison.records, runs)
    has_both = is_zero.groupby(runs[ROW]).transform("nunique") > 1
    return describe_consensus(
        comparison.records, runs.assign(group=runs[ROW].mask(has_both, group_by_cell(runs)["group"]))
    )


def _claim_panel(comparison: Comparison, panel: _Panel) -> Claim:
    tables = dict.fromkeys(panel.runs["run"], panel.table)
    claim = claim_curves(comparison, panel.label, panel.score, panel.unit, tables)
    return replace(claim, leads=()) if panel.table == "consensus" else claim  # a distance shows no row as better


def _unknown_curve_error(score: str, known: list[str]) -> OptionError:
    if score == "consensus":
        return OptionError(f"--curve consensus: nothing to draw; it needs {find_output('report', 'consensus').needs}")
    if score in ("loss", *STEP_COLUMNS) and known and "step" not in known:
        allowed = ", ".join(dict.fromkeys(known))
        return OptionError(f"--curve: got {score!r}, which runs have only with record.every_steps; allowed: {allowed}")
    return unknown_value_error("--curve", score, known or ["none, as the runs have no curves"])


def _assign_curves(comparison: Comparison, given: str) -> dict[str, list[str]]:
    """Return for each column the curve that was asked for, if any. Raises OptionError."""
    asked = assign_scores(comparison, [given] if given in comparison.runs else split_words(given), "--curve")
    if any(len(scores) > 1 for scores in asked.values()):
        raise OptionError(
            f"--curve: got {given!r}, but a panel has one curve; give NAME, or DATA=NAME for each data set"
        )
    return asked


def _zoom_to_end(panel: _Panel, share: float | None) -> _Panel:
    """Keep the last share of the shortest run, and all that lies beyond it. Raises OptionError."""
    if share is None or share == 1:
        return panel
    if not 0 < share < 1:
        raise OptionError(
            f"--zoom: got {share:g}; give the last share of the training, above 0 and up to 1, such as 0.3"
        )
    points = panel.points[panel.points[panel.score].notna()]
    positions, runs = points["epoch"], points["run"]
    start = (1 - share) * positions.groupby(runs).max().min()
    # Each run keeps its last point up to the start, so that even rare evaluations give a line.
    firsts = positions.where(positions <= start * (1 + 1e-9)).groupby(runs).transform("max").fillna(start)
    return replace(panel, points=points[positions >= firsts], is_zoomed=True)


def _describe_curves(points: pd.DataFrame, runs: pd.DataFrame, score: str) -> list[Note]:
    """Return the `curve_notes`. A caption says that runs are left out, and the appendix how seeds are averaged."""
    has_values = runs["run"].isin(points.loc[points[score].notna(), "run"].unique())
    texts = curve_notes(points, runs, [score])
    averaging = texts if has_values.all() else curve_notes(points, runs[has_values], [score])
    doubt = "Runs that did not record this value are not drawn."
    return [Note.remark(text) if text in averaging else Note.caveat(text, doubt) for text in texts]


def _candidate_panels(comparison: Comparison, label: str, runs: pd.DataFrame) -> dict[str, _Panel]:
    """Return a panel for each name that `--curve` takes for these runs.

    A method's series is drawn by step, unless that would leave out runs. What a script has logged both ways is drawn
    by epoch, since these may be different values. `steps/NAME` is then the one by step. Likewise, `ranks/consensus`
    is the distance between the ranks if a user's value is called `consensus`.
    """
    records = comparison.records
    epochs, steps = (rows[rows["run"].isin(runs["run"])] for rows in (records.epochs, records.steps))
    unit = "epoch"
    if common_axis(comparison.loaded.sources, runs) != "epochs":  # their epochs are only evaluations
        unit, epochs = "step", epochs.assign(epoch=epochs["step"])
    panels = {score: _Panel(label, runs, epochs, score, unit, "epochs") for score in measured(epochs, runs)}
    points, series = mark_peaks(steps, runs).assign(epoch=steps["step"]), series_columns(runs)
    for score in dict.fromkeys([*measured(steps, runs), *step_columns(steps)]):
        panel = _Panel(label, runs, points, score, "step", "steps")
        if score not in panels or (score in series and panel.drawn_rows == panels[score].drawn_rows):
            panels[score] = panel
        else:
            panels.setdefault(f"steps/{score}", panel)
    distances = consensus_points(records, runs)
    if distances[CONSENSUS_DISTANCE].notna().any():
        name = "ranks/consensus" if "consensus" in panels else "consensus"
        panels[name] = _Panel(label, runs, distances, CONSENSUS_DISTANCE, "step", "consensus")
    return panels


def _draw_panel(axes: Axes, panel: _Panel, styles: dict[str, LineStyle]) -> None:
    for row, _, curves in curves_by_setting(panel.points, panel.runs, panel.score, log=panel.is_logarithmic):
        for curve in curves:
            drawing.draw_curve(axes, panel.score, curve, styles[row], row, thin=False, band=True)
            spacing = max(1, np.size(axes.lines[-1].get_xdata()) // _MARKERS_PER_LINE)
            axes.lines[-1].set_markevery((list(styles).index(row) * spacing // len(styles), spacing))  # staggered
    drawing.format_epoch_axes(axes, panel.points, [panel.score])
    axes.set_xlabel(panel.unit)
    if panel.is_zoomed:
        axes.autoscale(axis="x")
    if panel.unit in axis_costs():
        format_spent_axis(axes, panel.points, COLUMNS[panel.unit].axis, panel.unit)
    axes.set_ylabel(drawing.escape_math(drawing.metric_title(panel.score)))
    set_panel_title(axes, panel.title)


def _thin_out_ticks(axes: Axes) -> None:
    """Leave only as many labels on the x axis as fit a narrow panel."""
    low, high = axes.get_xlim()
    if axes.get_xscale() == "log":
        axes.xaxis.set_major_locator(LogLocator(subs=(1, 3) if high < 30 * low else (1,), numticks=3))
    else:
        axes.xaxis.set_major_locator(MaxNLocator(3, steps=[1, 2, 5, 10]))


def _use_one_scale(cells: Sequence[Axes]) -> None:
    limits = [limit for axes in cells for limit in axes.get_ylim()]
    for axes in cells:
        axes.set_ylim(min(limits), max(limits))
