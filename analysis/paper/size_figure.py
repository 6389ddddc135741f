"""A paper's figure of the test score against the model's size, with a named line for each variant."""

from __future__ import annotations

from typing import TYPE_CHECKING

import pandas as pd

from structlearn.analysis.compare.comparable_runs import describe_unranked
from structlearn.analysis.compare.pareto_fronts import draw_settings, front_table, with_own_fronts
from structlearn.analysis.compare.run_sizes import split_by_size
from structlearn.analysis.formatting import column_format, describe_spread
from structlearn.analysis.grouping import differs
from structlearn.analysis.paper.claims import claim_front, describe_doubts
from structlearn.analysis.paper.comparison import COLUMN, group_by_cell
from structlearn.analysis.paper.curve_figure import CurveFigure, figure_inches, make_panels, set_panel_title
from structlearn.analysis.paper.latex_floats import capitalize_first
from structlearn.analysis.paper.notes import Note, essential
from structlearn.analysis.plots import drawing
from structlearn.analysis.plots.mean_curves import LegendStyles, line_styles
from structlearn.analysis.plots.pareto import format_cost_axis
from structlearn.analysis.records.record_schema import VARIANT
from structlearn.analysis.style import figure_style
from structlearn.analysis.what_ran import describe_loss, list_names

if TYPE_CHECKING:
    from structlearn.analysis.paper.comparison import Comparison


def build_size_figure(comparison: Comparison, size: str, width_cm: float | None) -> CurveFigure | None:
    """Draw the score against a size, such as `flops`; None without variants, or if no column has different sizes."""
    runs = comparison.finished
    if VARIANT not in runs:
        return None
    entries = [comparison.names.value(VARIANT, variant) for variant in runs[VARIANT]]
    styles = line_styles(runs.assign(group=entries))
    tables, claims = {}, []
    for label, task in comparison.tasks.items():
        models = split_by_size(runs[runs[COLUMN] == label], comparison.records)
        table = front_table(task, size, models=models)
        variant_of = dict(zip(models["group"], models[VARIANT], strict=True))
        variants = [comparison.names.value(VARIANT, variant_of[group]) for group in table["group"]]
        if len(table):
            tables[label] = with_own_fronts(table, variants, task, size).assign(column=label)
            claims.append(claim_front(comparison, task, models, table))
    if not any(differs(table[size]) for table in tables.values()):
        return None
    numbers = pd.concat(tables.values(), ignore_index=True).rename(columns={"group": "setting", "entry": VARIANT})
    tasks, heading = [comparison.tasks[label] for label in tables], column_format(size).heading
    with figure_style():
        figure, cells = make_panels(figure_inches(width_cm), len(tables))
        for axes, task, (label, table) in zip(cells, tasks, tables.items(), strict=True):
            for entry, rows in table.groupby("entry"):
                draw_settings(axes, rows, size, task.tested, styles[str(entry)], line=True)
            format_cost_axis(axes, heading)
            axes.set_ylabel(drawing.escape_math(drawing.metric_title(task.tested)))
            set_panel_title(axes, label)
        legend = [(entry, style) for entry, style in styles.items() if (numbers[VARIANT] == entry).any()]
        drawing.draw_legend(figure, None, LegendStyles({}, legend), cells)
    scores = " and ".join(dict.fromkeys(drawing.metric_name(task.tested) for task in tasks))
    sentences = [
        f"{capitalize_first(scores)}{comparison.subject} against {heading}: {describe_spread(numbers['seeds'])}."
    ]
    if numbers.duplicated([VARIANT, "column"]).any():
        chosen_by = " or ".join(dict.fromkeys(drawing.metric_name(task.chosen_by) for task in tasks))
        sentences.append(f"A line joins each variant's Pareto front by {chosen_by}; its other settings are hollow.")
    notes, named = list(map(Note.legend, sentences)), group_by_cell(runs)
    if any(task.score_name == "loss" for task in tasks):
        notes.append(Note.fact(describe_loss(named)))
    unsized = named.loc[named[size].isna(), "group"].tolist()
    if unsized:
        notes.append(Note.caveat(f"Runs without {heading} are left out ({list_names(unsized)})."))
    notes += [Note.fact(describe_unranked(task), None) for task in tasks]
    notes += describe_doubts(comparison, claims)
    return CurveFigure(figure, [*notes, *essential(comparison.notes)], numbers)
