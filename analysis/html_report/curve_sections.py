"""The report's curves over the training: scores, steps, and the distance between the ranks."""

from collections.abc import Callable, Iterator
from dataclasses import replace
from functools import partial
from typing import Final

import pandas as pd
from matplotlib.figure import Figure

from structlearn.analysis import grouping
from structlearn.analysis.compare.comparable_runs import ComparableRuns
from structlearn.analysis.compare.training_costs import against_cost
from structlearn.analysis.first_training import FIRST_TRAINING_NOTE, WITH_FIRST_TRAINING, has_first_training
from structlearn.analysis.html_report.report_data import ReportData, Section, rows_of_task
from structlearn.analysis.load import Records
from structlearn.analysis.metric_columns import (
    logged_modes,
    metric_columns,
    series_columns,
)
from structlearn.analysis.paper.claims import Claim, claim_curves
from structlearn.analysis.paper.consensus_notes import describe_consensus
from structlearn.analysis.plots.learning_curves import cost_curves, learning_curves, measured, step_columns, step_curves
from structlearn.analysis.plots.mean_curves import curve_notes, list_curve_points
from structlearn.analysis.plots.spikes import describe_spikes, mark_peaks
from structlearn.analysis.rank_models import CONSENSUS_DISTANCE, consensus_points, find_undrawn_runs
from structlearn.analysis.records.column_table import COLUMNS
from structlearn.analysis.run_costs import Table, spent
from structlearn.analysis.what_ran import common_axis, is_script

_MAX_METRIC_PANELS: Final = 12  # in the learning curves, unless --panel chooses
_STEP_PANELS: Final = ("loss", "gradient_norm")


def curve_sections(study: ReportData, task: ComparableRuns) -> Iterator[Section]:
    """Yield the learning curves. Against a cost, they come without and with the first training, if there was one."""
    yield from _draw_curves(study, task, with_first_training=False)
    if study.options.x and has_first_training(task.runs):
        for section in _draw_curves(study, task, with_first_training=True):
            yield replace(section, caption=f"{section.caption} {FIRST_TRAINING_NOTE}")


def _draw_curves(study: ReportData, task: ComparableRuns, *, with_first_training: bool) -> Iterator[Section]:
    """Yield the curves by epoch, and those that scripts have logged by step."""
    asked, surplus = study.options.panel, metric_columns(task.runs)[_MAX_METRIC_PANELS:]
    surplus += series_columns(task.runs)[_MAX_METRIC_PANELS:]
    tables: dict[Table, str] = {"epochs": "learning curves"}
    if logged_modes(task.runs):
        tables["steps"] = "learning curves by step"
    for table, subject in tables.items():
        rows = rows_of_task(getattr(study.records, table), task)
        known = measured(rows, task.runs)
        panels = [name for name in asked or known if name in known and (asked or name not in surplus)]
        if panels:
            section = _curve_section(study, task, table, rows, panels, subject, with_first_training=with_first_training)
            yield section if asked else _name_other_panels(section, known, panels)


def step_sections(study: ReportData, task: ComparableRuns) -> Iterator[Section]:
    """Yield the loss and the gradient norm of the runs with `record.every_steps`, or the columns of `--panel`."""
    rows = recorded_steps(study.records, task.runs)
    known, asked = step_columns(rows), study.options.panel
    panels = [name for name in asked or _STEP_PANELS if name in known]
    if panels:
        section = _curve_section(study, task, "steps", mark_peaks(rows, task.runs), panels, "step by step")
        yield (
            section if asked else _name_other_panels(section, [n for n in known if n not in {"step", "tokens"}], panels)
        )


def consensus_sections(study: ReportData, task: ComparableRuns) -> Iterator[Section]:
    """Yield the distance between the ranks' models, against `--x` or the runs' steps or tokens."""
    records, title = study.records, f"{task.name}: distance between the ranks"
    points = consensus_points(records, task.runs).dropna(subset=CONSENSUS_DISTANCE)
    if points.empty:
        return
    cost = study.options.x or ("tokens" if common_axis(records.sources, task.runs) == "tokens" else "steps")
    is_zero, has_changed = find_undrawn_runs(records, task.runs)
    runs = task.runs[~is_zero & ~has_changed]
    points, left_out = against_cost(runs, points, spent(records, "consensus", cost), cost)
    if points.empty:
        yield Section(title, " ".join(left_out))
        return
    uses: dict[str, Table] = dict.fromkeys(points["run"], "consensus")
    sentences = [
        *(note.text for note in describe_consensus(records, task.runs)),
        *left_out,
        *curve_notes(points, runs, [CONSENSUS_DISTANCE]),
        study.name_doubts(*(Claim(label, cost=cost, tables=uses) for label in study.columns_of(task))),
    ]
    draw = partial(
        cost_curves, points, runs, axis=COLUMNS[cost].axis, cost=cost, names=study.labels_in_color_order(task),
        panels=[CONSENSUS_DISTANCE], title=title, width=study.width,
        styled_as=task.runs[task.runs["run"].isin([*records.epochs["run"].unique(), *uses])],
    )  # fmt: skip
    numbers = list_curve_points(points, runs, CONSENSUS_DISTANCE, cost)
    yield Section(title, " ".join(filter(None, sentences)), draw, numbers)


def recorded_steps(records: Records, runs: pd.DataFrame) -> pd.DataFrame:
    """Return the rows of `Records.steps` of some runs, without those of scripts."""
    return records.steps[records.steps["run"].isin(runs.loc[~is_script(runs), "run"])]


def _name_other_panels(section: Section, known: list[str], panels: list[str]) -> Section:
    others = [name for name in known if name not in panels]
    if not others or section.draw is None:
        return section
    return replace(section, caption=f"{section.caption} --panel also draws {', '.join(others)}.")


def _curve_section(
    study: ReportData,
    task: ComparableRuns,
    table: Table,
    rows: pd.DataFrame,
    panels: list[str],
    subject: str,
    *,
    with_first_training: bool = False,
) -> Section:
    """Return the curves of a task's `rows` of a table, against `--x` or the runs' axis."""
    title, runs, notes = f"{task.name}: {subject}", task.runs, list[str]()
    if with_first_training:
        title += f", {WITH_FIRST_TRAINING}"
    axis = common_axis(study.records.sources, runs)
    cost = study.options.x or ("" if axis == "epochs" else axis)
    draw: Callable[..., Figure]
    if cost:
        costs = spent(study.records, table, cost)
        points, notes = against_cost(runs, rows, costs, cost, with_first_training=with_first_training)
        if points.empty:
            return Section(title, " ".join(notes))
        runs = runs[runs["run"].isin(points["run"].unique())]
        draw = partial(cost_curves, points, runs, axis=COLUMNS[cost].axis, cost=cost)
    elif table == "steps":
        points, draw = rows.assign(epoch=rows["step"]), partial(step_curves, rows, runs)
    else:
        points, draw = rows, partial(learning_curves, rows, runs)
    names, ranked = study.labels_in_color_order(task), list(task.ranked.index)
    draw = partial(draw, names=names, panels=panels, ranked=ranked, title=title, width=study.width)
    notes += [*describe_spikes(points, panels), *curve_notes(points, runs, panels)]
    uses = dict.fromkeys(runs["run"], table)
    along = cost or table.removesuffix("s")
    claims = [claim_curves(study.comparison, label, task.chosen_by, along, uses) for label in study.columns_of(task)]
    unit = "logged step" if table == "steps" else "epoch" if axis == "epochs" else "evaluation"
    sentences = [curves_caption(task.runs, unit), *notes, study.name_doubts(*claims)]
    return Section(title, " ".join(filter(None, sentences)), draw)


def curves_caption(runs: pd.DataFrame, unit: str = "epoch") -> str:
    """Return the caption for the learning curves of these runs."""
    text = f"Values after each {unit}."
    frame = grouping.group_runs(runs)
    if frame.loc[grouping.is_averaged(frame), "group"].duplicated().any():
        text += " Finished runs that differ in the seed only are averaged; other runs are thin lines of their own."
    if grouping.is_paused_at_rung(runs).any():
        text += " A ring marks a run that halving has paused."
    if grouping.has_failed(runs).any():
        text += " A cross marks the end of a run that failed, diverged or stayed at chance."
    return text
