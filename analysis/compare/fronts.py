"""Scores of settings against model size or inference time, with the Pareto front chosen by validation."""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING

import numpy as np

from structlearn.analysis import formats
from structlearn.analysis.curves import FEW, Looks
from structlearn.analysis.draw import TITLES, legend, words
from structlearn.analysis.groups import finished, value_text
from structlearn.analysis.panels import grid, sheet
from structlearn.analysis.pareto import cost_axis, front, points, staircase
from structlearn.analysis.style import GREY, WIDTH, Look, look, style

if TYPE_CHECKING:
    import pandas as pd
    from matplotlib.figure import Figure

    from structlearn.analysis.compare.tasks import Task
    from structlearn.analysis.names import Names


def front_table(task: Task, cost: str) -> pd.DataFrame:
    """Return one row for each setting: the means of a cost and the scores, and whether it is on the `front`."""
    runs, measures = task.runs, list(dict.fromkeys([cost, task.chosen_by, task.tested]))
    counted = runs[finished(runs) & np.isfinite(runs[cost]) & np.isfinite(runs[task.chosen_by])]
    settings = counted.groupby("group", sort=False)
    table: pd.DataFrame = settings["seed"].nunique(dropna=False).to_frame("seeds")
    for name in measures:
        table[name], table[f"{name}_std"] = settings[name].mean(), settings[name].std()
    return table.assign(front=front(table[cost], table[task.chosen_by], high=task.high)).reset_index()


def front_figure(task: Task, cost: str, names: Names, title: str, axis: str, width: float = WIDTH) -> Figure:
    """Plot validation and test score against a cost. With many settings, each method gets its own front.

    Args:
        task: The runs.
        cost: The column of the runs to use as the cost.
        names: Display labels. The methods are the values of its first differing key, if there are few of them.
        title: The text above the panels.
        axis: The label of the cost axis.
        width: Figure width in inches.
    """
    table = front_table(task, cost)
    methods = _methods(task, table, names)
    if methods:
        table["entry"] = methods
        for _, own in table.groupby("entry"):
            table.loc[own.index, "front"] = front(own[cost], own[task.chosen_by], high=task.high)
    elif len(table) <= FEW:
        table["entry"] = table["group"]
    else:
        table = table.sort_values(["front", cost], ascending=[False, True], kind="stable")
        # Of a long front, some settings along it are named.
        named = np.linspace(0, table["front"].sum() - 1, FEW - 1).round()
        table["entry"] = table["group"].where(np.isin(np.arange(len(table)), named), "")
    looks = {
        entry: look(place) if methods else replace(look(place), dash="none")
        for place, entry in enumerate(filter(None, table["entry"].unique()))
    }
    measures, scale = list(dict.fromkeys([task.chosen_by, task.tested])), 100 if task.high else 1
    far = _far(table, task)
    note = f"filled: {'each' if methods else 'the'} Pareto front, by {words(task.chosen_by)}"
    note += f"; {formats.spread(table['seeds'])}" + (f"; {far.sum()} far worse not shown" if far.any() else "")
    table = table[~far]
    with style():
        figure = sheet(width if len(measures) > 1 else min(width, 4.2), 0, title, note)
        cells = [axes for row in grid(figure, len(measures), 2 if width > 5 else 1, 2.2) for axes in row]
        for axes, measure in zip(cells, measures, strict=True):
            for entry, own in table.groupby("entry"):
                mine, best = looks.get(entry, Look(GREY)), own[own["front"]]
                points(axes, own[cost], scale * own[measure], own["front"], mine)
                spread = scale * best[f"{measure}_std"].fillna(0), best[f"{cost}_std"].fillna(0)
                axes.errorbar(best[cost], scale * best[measure], *spread, "none", ecolor=mine.colour, elinewidth=0.7)
                if methods:
                    staircase(axes, best[cost], scale * best[measure], mine)
            if not methods:
                best = table[table["front"]]
                staircase(axes, best[cost], scale * best[measure], Look(GREY))
            axes.set_ylabel(TITLES[measure])
            cost_axis(axes, axis)
        legend(figure, None, Looks({}, list(looks.items())), cells)
        return figure


def _methods(task: Task, table: pd.DataFrame, names: Names) -> list[str]:
    """Return the method of each setting; empty if there are few settings or too many methods."""
    first = task.runs.drop_duplicates("group").set_index("group").loc[table["group"]]
    for name in names.keys:
        if (count := first[name].map(value_text).nunique()) > 1:
            return [names.phrase(name, value) for value in first[name].tolist()] if count <= FEW < len(table) else []
    return []


def _far(table: pd.DataFrame, task: Task) -> pd.Series[bool]:
    """Return which of many settings are so much worse than the front and the median that they would flatten both."""
    gains = table[task.chosen_by] * (1 if task.high else -1)
    least = min(gains[table["front"]].min(), gains.median())
    far: pd.Series[bool] = (gains < least - 2 * (gains.max() - least)) & (len(table) > FEW and least < gains.max())
    return far
