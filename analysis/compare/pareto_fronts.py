"""Scores of settings against model size or inference time, with the Pareto front chosen by validation."""

from dataclasses import replace

import numpy as np
import pandas as pd
from matplotlib.axes import Axes
from matplotlib.figure import Figure

from structlearn.analysis import formatting
from structlearn.analysis.compare.comparable_runs import ComparableRuns
from structlearn.analysis.grouping import is_averaged, summarize_sections, value_text
from structlearn.analysis.metric_columns import ACCURACIES
from structlearn.analysis.plots.drawing import draw_legend, metric_name, metric_title, scale_score_axis
from structlearn.analysis.plots.mean_curves import MAX_DISTINCT_STYLES, LegendStyles, line_styles
from structlearn.analysis.plots.panel_layout import add_panel_grid, make_figure
from structlearn.analysis.plots.pareto import draw_points, draw_staircase, format_cost_axis, front
from structlearn.analysis.records.record_schema import VARIANT
from structlearn.analysis.seed_statistics import summarize_by_setting
from structlearn.analysis.setting_labels import SettingLabels
from structlearn.analysis.style import GREY, PAGE_WIDTH, LineStyle, figure_style, line_style


def front_table(task: ComparableRuns, cost: str, *, models: pd.DataFrame | None = None) -> pd.DataFrame:
    """Return one row for each setting: the means of a cost and the scores, and whether it is on the `front`.

    `models` stands in for the task's runs, such as the result of `split_by_size`.
    """
    runs, measures = task.runs if models is None else models, list(dict.fromkeys([cost, task.chosen_by, task.tested]))
    counted = runs[is_averaged(runs) & np.isfinite(runs[cost]) & np.isfinite(runs[task.chosen_by])]
    table: pd.DataFrame = counted.groupby("group", sort=False)["seed"].nunique(dropna=False).to_frame("seeds")
    for name in measures:
        summary = summarize_by_setting(counted[name], counted["group"])
        table[name], table[f"{name}_std"] = summary["mean"], summary["std"]
    return table.assign(front=front(table[cost], table[task.chosen_by], high=task.high)).reset_index()


def front_figure(
    task: ComparableRuns,
    cost: str,
    names: SettingLabels,
    title: str,
    axis: str,
    width: float = PAGE_WIDTH,
    *,
    models: pd.DataFrame | None = None,
) -> Figure:
    """Plot validation and test score against a cost. Each variant, or with many settings each method, has a front.

    Args:
        task: The runs.
        cost: The column of the runs to use as the cost.
        names: Display labels. The methods are the values of its first differing key, if there are few of them.
        title: The text above the panels.
        axis: The label of the cost axis.
        width: Figure width in inches.
        models: See `front_table`.
    """
    table = front_table(task, cost, models=models)
    settings = (task.runs if models is None else models).drop_duplicates("group").set_index("group").loc[table["group"]]
    methods = _method_labels(settings, names)
    if methods:
        table = with_own_fronts(table, methods, task, cost)
    elif len(table) <= MAX_DISTINCT_STYLES:
        table["entry"] = table["group"]
    else:
        table = table.sort_values(["front", cost], ascending=[False, True], kind="stable")
        # Of a long front, some settings along it are named.
        named = np.linspace(0, table["front"].sum() - 1, MAX_DISTINCT_STYLES - 1).round()
        table["entry"] = table["group"].where(np.isin(np.arange(len(table)), named), "")
    if methods:
        looks = line_styles(settings.assign(group=methods))
    else:
        entries = filter(None, table["entry"].unique())
        looks = {entry: replace(line_style(index), dash="none") for index, entry in enumerate(entries)}
    measures, scale = list(dict.fromkeys([task.chosen_by, task.tested])), 100 if task.in_percent else 1
    far = _is_far_worse(table, task)
    note = f"filled: {'each' if methods else 'the'} Pareto front, by {metric_name(task.chosen_by)}"
    note += f"; {formatting.describe_spread(table['seeds'])}" + (
        f"; {far.sum()} far worse not shown" if far.any() else ""
    )
    table = table[~far]
    with figure_style():
        figure = make_figure(width if len(measures) > 1 else min(width, 4.2), 0, title, note)
        cells = [axes for row in add_panel_grid(figure, len(measures), 2 if width > 5 else 1, 2.2) for axes in row]
        for axes, measure in zip(cells, measures, strict=True):
            for entry, rows in table.groupby("entry"):
                draw_settings(axes, rows, cost, measure, looks.get(str(entry), LineStyle(GREY)), line=bool(methods))
            if not methods:
                best = table[table["front"]]
                draw_staircase(axes, best[cost], scale * best[measure], LineStyle(GREY))
            axes.set_ylabel(metric_title(measure))
            format_cost_axis(axes, axis)
            scale_score_axis(axes, table[[measure]])
        if (table["entry"] == "").any():
            looks["other settings"] = LineStyle(GREY, "none", "o")
        draw_legend(figure, None, LegendStyles({}, list(looks.items())), cells)
        return figure


def with_own_fronts(table: pd.DataFrame, entries: list[str], task: ComparableRuns, cost: str) -> pd.DataFrame:
    """Return a `front_table` with each row's legend `entry`, and a front for each of these."""
    table = table.assign(entry=entries)
    for _, rows in table.groupby("entry"):
        table.loc[rows.index, "front"] = front(rows[cost], rows[task.chosen_by], high=task.high)
    return table


def draw_settings(axes: Axes, rows: pd.DataFrame, cost: str, measure: str, style: LineStyle, *, line: bool) -> None:
    """Draw rows of a `front_table`. Those on the front get error bars and, with `line`, a staircase."""
    best, scale = rows[rows["front"]], 100 if measure in ACCURACIES else 1
    draw_points(axes, rows[cost], scale * rows[measure], rows["front"], style)
    spread = scale * best[f"{measure}_std"].fillna(0), best[f"{cost}_std"].fillna(0)
    axes.errorbar(best[cost], scale * best[measure], *spread, "none", ecolor=style.colour, elinewidth=0.7)
    if line:
        draw_staircase(axes, best[cost], scale * best[measure], style)


def _method_labels(settings: pd.DataFrame, names: SettingLabels) -> list[str]:
    """Return each setting's variant, or else its method; empty if there are few settings or too many methods."""
    variants = [names.value(VARIANT, name) for name in settings.get(VARIANT, ())]
    if len(set(variants)) > 1:
        return variants
    if len(settings) <= MAX_DISTINCT_STYLES:
        return []
    for name in names.keys:
        values = summarize_sections(settings, [name])[name]
        count = values.map(value_text).nunique()
        if count > MAX_DISTINCT_STYLES:
            break
        if count > 1:
            return [names.phrase(name, value) for value in values.tolist()]
    return variants


def _is_far_worse(table: pd.DataFrame, task: ComparableRuns) -> "pd.Series[bool]":
    """Return which of many settings are so much worse than the front and the median that they would flatten both."""
    gains = table[task.chosen_by] * (1 if task.high else -1)
    least = min(gains[table["front"]].min(), gains.median())
    far: pd.Series[bool] = (gains < least - 2 * (gains.max() - least)) & (
        len(table) > MAX_DISTINCT_STYLES and least < gains.max()
    )
    return far
