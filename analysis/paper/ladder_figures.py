"""The figures of a ladder: the table's scores against the runs' length, and against the FLOPs of their training."""

from collections.abc import Mapping

import pandas as pd
from matplotlib.axes import Axes

from structlearn.analysis import grouping
from structlearn.analysis.paper.claims import Claim, claim_value, describe_doubts, leads_of_best
from structlearn.analysis.paper.comparison import COLUMN, ROW, Comparison, group_by_cell
from structlearn.analysis.paper.curve_figure import CurveFigure, figure_inches, make_panels, set_panel_title
from structlearn.analysis.paper.key_figure import check_panel_count, describe_points, draw_scores, scale_x_axis
from structlearn.analysis.paper.ladder import length_cost
from structlearn.analysis.paper.notes import Note, essential
from structlearn.analysis.paper.run_lengths import read_lengths, with_first_training
from structlearn.analysis.plots import drawing
from structlearn.analysis.plots.mean_curves import LegendStyles, line_styles
from structlearn.analysis.plots.pareto import format_spent_axis
from structlearn.analysis.records.column_table import COLUMNS
from structlearn.analysis.setting_labels import format_tokens
from structlearn.analysis.style import GREY, figure_style
from structlearn.analysis.what_ran import list_names


def build_length_figure(comparison: Comparison, means: pd.DataFrame, key: str, width_cm: float | None) -> CurveFigure:
    """Draw the table's numbers against the length that `--against` names, in a panel a size. Raises OptionError."""
    cost, column = length_cost(key), comparison.names.length_key
    is_configured = column == f"config.{key}"
    positions = comparison.finished[column].astype("float64") if is_configured else read_lengths(comparison, cost)[0]
    heading = COLUMNS[cost].axis
    if is_configured and column == grouping.TOKENS_PER_PARAMETER_COLUMN:
        heading = "tokens per parameter"
    heading = (comparison.names.headings.get(column) if is_configured else "") or heading
    numbers = _place_means(comparison, means, positions)
    sizes = numbers["column"].map(lambda label: comparison.tasks[label].size)
    panels, styles = numbers.groupby([sizes, "score"], sort=False), line_styles(comparison.finished, ROW)
    check_panel_count(panels.ngroups)
    with figure_style():
        figure, all_axes = make_panels(figure_inches(width_cm, wide=panels.ngroups > 2), panels.ngroups)
        for axes, ((size, score), points) in zip(all_axes, panels, strict=True):
            draw_scores(axes, points, str(score), styles)
            # Other batch sizes round a length differently, so each length has one tick, at its longest run.
            ticks = points.groupby("column")["x"].transform("max")
            ticks = ticks.where(points["x"] > 0.9 * ticks, points["x"])
            scale_x_axis(axes, ticks, format_tokens, log=True)
            axes.set_xlabel(drawing.escape_math(heading))
            set_panel_title(axes, str(size))
        drawing.draw_legend(figure, None, LegendStyles({}, list(styles.items())), all_axes)
    notes = describe_points(comparison, numbers, heading)
    return CurveFigure(figure, [*notes, *_describe_caveats(comparison, numbers, cost)], numbers)


def build_compute_figure(
    comparison: Comparison, means: pd.DataFrame, scores: Mapping[str, str], width_cm: float | None
) -> CurveFigure | None:
    """Draw one score of each column against the training FLOPs; None unless a ladder's runs have these."""
    if not comparison.is_ladder:
        return None
    flops = with_first_training(comparison.finished, comparison.finished["compute"], "compute")
    numbers = _place_means(comparison, means[means["score"] == means["column"].map(scores)], flops)
    if numbers.empty:
        return None
    tasks = [comparison.tasks[label] for label in numbers["column"]]
    sizes = [task.size if task.length else "" for task in tasks]  # with a single length, a line joins the sizes
    points = numbers.assign(data=[task.data for task in tasks], size=sizes)
    panels, styles = points.groupby(["data", "score"], sort=False), line_styles(comparison.finished, ROW)
    with figure_style():
        figure, all_axes = make_panels(figure_inches(width_cm), panels.ngroups)
        for axes, ((data, score), own) in zip(all_axes, panels, strict=True):
            for size, of_size in own.groupby("size", sort=False):
                draw_scores(axes, of_size, str(score), styles)
                if grouping.differs(own["size"]):
                    _name_size(axes, str(size), of_size, str(score))
            format_spent_axis(axes, own.assign(run=own.index, epoch=own["x"]), COLUMNS["compute"].axis, "compute")
            set_panel_title(axes, str(data) if grouping.differs(points["data"]) else "")
        drawing.draw_legend(figure, None, LegendStyles({}, list(styles.items())), all_axes)
    notes = describe_points(comparison, numbers, "training compute")
    if grouping.differs(points["size"]):
        notes.append(Note.legend("Each line joins the finished runs of one model size."))
    return CurveFigure(figure, [*notes, *_describe_caveats(comparison, numbers, "compute", flops)], numbers)


def _place_means(comparison: Comparison, means: pd.DataFrame, positions: "pd.Series[float]") -> pd.DataFrame:
    """Return the table's numbers with the columns of `against.csv`. `x` is the mean position of a cell's runs."""
    runs = comparison.finished
    cells = pd.DataFrame({"setting": runs[ROW], "column": runs[COLUMN], "line": runs[ROW], "x": positions})
    places = cells[cells["x"] > 0].groupby(["setting", "column", "line"], sort=False, as_index=False).mean()
    return means[["setting", "column", "score", "mean", "std", "seeds"]].dropna(subset="mean").merge(places)


def _name_size(axes: Axes, size: str, points: pd.DataFrame, score: str) -> None:
    """Write a size above the first points of its lines."""
    first = points[points["column"] == points["column"].iloc[int(points["x"].argmin())]]
    height = (100 if score in drawing.ACCURACY_TITLES else 1) * first["mean"].max()
    text, place = drawing.escape_math(size), (first["x"].min(), height)
    axes.annotate(text, place, (-2, 4), textcoords="offset points", fontsize=6.5, color=GREY)
    axes.margins(y=0.1)


def _describe_caveats(
    comparison: Comparison, numbers: pd.DataFrame, cost: str, costs: "pd.Series[float] | None" = None
) -> list[Note]:
    """Return the notes that both figures share. Runs whose `costs` are unknown are named."""
    named, notes = group_by_cell(comparison.finished), []
    if costs is not None and not (costs > 0).all():
        unknown = list_names(named.loc[~(costs > 0), "group"].tolist())
        text = "Runs whose training FLOPs are unknown are left out"
        notes.append(Note.caveat(f"{text} ({unknown}).", f"{text}."))
    claims = []
    for label, score in numbers[["column", "score"]].drop_duplicates().to_numpy():
        leads = leads_of_best(comparison, label)
        claims += [claim_value(comparison, label, score, leads), Claim(label, cost=cost, leads=leads)]
    return [*describe_doubts(comparison, claims), *notes, *essential(comparison.notes)]
