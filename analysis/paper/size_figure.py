"""A paper's figure of the test score against the model's size, with a named line for each variant."""

from collections.abc import Mapping
from dataclasses import replace

import pandas as pd
from matplotlib.axes import Axes

from structlearn.analysis.compare.comparable_runs import ComparableRuns, describe_unranked
from structlearn.analysis.compare.pareto_fronts import draw_settings, front_table, with_own_fronts
from structlearn.analysis.compare.run_sizes import split_by_size
from structlearn.analysis.formatting import column_format
from structlearn.analysis.grouping import differs
from structlearn.analysis.paper.claims import claim_front, describe_doubts
from structlearn.analysis.paper.comparison import Comparison, group_by_cell
from structlearn.analysis.paper.curve_figure import CurveFigure, figure_inches, make_panels, set_panel_title
from structlearn.analysis.paper.latex_floats import capitalize_first
from structlearn.analysis.paper.notes import Note, essential
from structlearn.analysis.paper.wording import name_scores, note_loss, note_means
from structlearn.analysis.plots import drawing
from structlearn.analysis.plots.mean_curves import LegendStyles, line_styles
from structlearn.analysis.plots.pareto import format_cost_axis
from structlearn.analysis.records.record_schema import VARIANT
from structlearn.analysis.style import LineStyle, figure_style
from structlearn.analysis.what_ran import list_names


def build_size_figure(
    comparison: Comparison, size: str, width_cm: float | None, scores: Mapping[str, str] | None = None
) -> CurveFigure | None:
    """Draw a score against a size, such as `flops`; None without variants, or if no panel has different sizes.

    `scores` has the score of each column, by default its test score.
    """
    runs = comparison.finished
    if VARIANT not in runs:
        return None
    entries = [comparison.names.value(VARIANT, variant) for variant in runs[VARIANT]]
    styles = line_styles(runs.assign(group=entries))
    tables, claims, panels = {}, [], _find_panels(comparison, scores or {})
    for label, task in panels.items():
        models = split_by_size(runs[runs["run"].isin(task.runs["run"])], comparison.records)
        table = front_table(task, size, models=models)
        variant_of = dict(zip(models["group"], models[VARIANT], strict=True))
        variants = [comparison.names.value(VARIANT, variant_of[group]) for group in table["group"]]
        if len(table):
            tables[label] = with_own_fronts(table, variants, task, size).assign(column=label)
            claims += claim_front(comparison, task.tested, models, table)
    if not any(differs(table[size]) for table in tables.values()):
        return None
    numbers = pd.concat(tables.values(), ignore_index=True).rename(columns={"group": "setting", "entry": VARIANT})
    tasks = [panels[label] for label in tables]
    heading = "FLOPs of one forward pass" if size == "flops" else column_format(size).heading
    width = figure_inches(width_cm, wide=comparison.is_ladder and len(tables) > 2)
    with figure_style():
        figure, cells = make_panels(width, len(tables))
        for axes, task, (label, table) in zip(cells, tasks, tables.items(), strict=True):
            for entry, rows in table.groupby("entry"):
                _draw_variant(axes, rows, size, task.tested, styles[str(entry)], is_ladder=comparison.is_ladder)
            format_cost_axis(axes, heading)
            drawing.scale_score_axis(axes, table[[task.tested]])
            axes.set_ylabel(drawing.escape_math(drawing.metric_title(task.tested)))
            set_panel_title(axes, label)
        legend = [(entry, style) for entry, style in styles.items() if (numbers[VARIANT] == entry).any()]
        drawing.draw_legend(figure, None, LegendStyles({}, legend), cells)
    named = group_by_cell(runs)
    notes = _describe_points(comparison, tasks, numbers, heading if size == "flops" else f"number of {heading}")
    notes += describe_doubts(comparison, claims)
    unsized = named.loc[named[size].isna(), "group"].tolist()
    if unsized:
        text = f"Runs without {heading} are left out ({list_names(unsized)})."
        notes.append(Note.caveat(text, "Runs whose size is unknown are left out."))
    notes += [Note.detail(describe_unranked(comparison.tasks[claim.column])) for claim in claims]
    return CurveFigure(figure, [*notes, *essential(comparison.notes)], numbers)


def _describe_points(
    comparison: Comparison, tasks: list[ComparableRuns], numbers: pd.DataFrame, axis: str
) -> list[Note]:
    title = f"{capitalize_first(name_scores(task.tested for task in tasks))}{comparison.subject} against the {axis}."
    notes = [Note.legend(title), note_means(numbers["seeds"], "point", "bars show one standard deviation")]
    if numbers.duplicated([VARIANT, "column"]).any():
        chosen_by = name_scores((task.chosen_by for task in tasks), "or")
        hollow = "" if numbers["front"].all() else ", and dominated ones are hollow"
        notes.append(Note.legend(f"Lines join each method's Pareto-optimal models by {chosen_by}{hollow}."))
    if any(task.score_name == "loss" for task in tasks):
        notes.append(note_loss(group_by_cell(comparison.finished)))
    return notes


def _draw_variant(axes: Axes, rows: pd.DataFrame, size: str, score: str, style: LineStyle, *, is_ladder: bool) -> None:
    """Draw a front as a staircase. Models between the sizes of a ladder exist, so these get straight lines."""
    draw_settings(axes, rows, size, score, style, line=not is_ladder)
    if is_ladder:
        best, factor = rows[rows["front"]].sort_values(size), 100 if score in drawing.ACCURACY_TITLES else 1
        axes.plot(best[size], factor * best[score], color=style.colour, linestyle=style.dash)


def _find_panels(comparison: Comparison, scores: Mapping[str, str]) -> dict[str, ComparableRuns]:
    """Return the runs of each panel with their score, by its title. The sizes of a ladder share a panel."""
    has_several_data = len({task.data for task in comparison.tasks.values()}) > 1
    panels: dict[str, ComparableRuns] = {}
    for label, task in comparison.tasks.items():
        title = label
        if comparison.is_ladder:
            title = ", ".join(filter(None, [task.data if has_several_data else "", task.length]))
        if title in panels:
            panels[title] = replace(panels[title], runs=pd.concat([panels[title].runs, task.runs]))
        else:
            score = scores.get(label, task.tested)
            panels[title] = task if score == task.tested else replace(task, asked=score)
    return panels
