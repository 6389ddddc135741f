"""The report's sections that compare settings by their scores: at rungs, with a baseline, and by key."""

from collections.abc import Iterator
from functools import partial

import pandas as pd

from structlearn.analysis import formatting, grouping
from structlearn.analysis.compare import paired_differences
from structlearn.analysis.compare.comparable_runs import ComparableRuns
from structlearn.analysis.compare.importance import is_continuous
from structlearn.analysis.compare.rung_scores import format_rung_table, rung_table
from structlearn.analysis.compare.search_results import effect_figure
from structlearn.analysis.html_report.report_data import ReportData, Section
from structlearn.analysis.metric_columns import (
    higher_is_better,
)
from structlearn.analysis.paper.baseline.columns import BaselineColumn
from structlearn.analysis.paper.baseline.difference_table import claim_differences
from structlearn.analysis.paper.comparison import ROW
from structlearn.analysis.paper.scored_samples import describe_fixed_samples
from structlearn.analysis.plots.drawing import ACCURACY_TITLES, metric_name
from structlearn.arguments.figure_table import find_output


def rung_sections(study: ReportData, task: ComparableRuns) -> Iterator[Section]:
    """Yield the scores at the rungs of halving."""
    if grouping.rung_epochs(task.runs) and len(table := rung_table(task, study.records.epochs)):
        caption = (
            f"{metric_name(task.chosen_by, capital=True)}{' (%)' * task.in_percent} after the same number of epochs;"
            f" {formatting.describe_spread(table['runs'])}. Halving has paused"
            f" {grouping.is_paused_at_rung(task.runs).sum()} of {len(task.runs)} runs."
            " They are in no final result, difference or front."
        )
        yield Section(
            f"{task.name}: at the rungs of halving", caption, None, table, format_rung_table(table, task.chosen_by)
        )


def difference_sections(study: ReportData, task: ComparableRuns, scores: slice = slice(1)) -> Iterator[Section]:
    """Yield a task's part of the differences of `paper`, for some of its scores."""
    found, asked = study.against_baseline, study.options.baseline
    column = next((column for column in found.baselines if column.label == task.label), None)
    if column is None and asked and not scores.start:
        yield Section(f"{task.name}: differences", f"No finished setting has {' and '.join(asked)}.")
    if column is None or "differences" not in found.tables:
        return
    numbers = found.tables["differences"].numbers
    for score, cells in list(numbers[numbers["column"] == task.label].groupby("score", sort=False))[scores]:
        if asked or (cells["seeds"] > 1).any():
            yield _difference_section(study, task, column, str(score), cells)


def _difference_section(
    study: ReportData, task: ComparableRuns, column: BaselineColumn, score: str, cells: pd.DataFrame
) -> Section:
    shown = study.comparison.finished.loc[column.runs.index.intersection(study.comparison.finished.index)]
    setting_of = dict(zip(shown[ROW], shown["group"], strict=True))
    baseline, high = setting_of[column.baseline], higher_is_better(task.runs, score)
    named = cells.assign(group=cells["setting"].map(setting_of), baseline=baseline, measure=score)
    table = paired_differences.add_verdicts(named, high=high)
    why = f", the best of {column.candidates} by {metric_name(task.chosen_by)}" if column.candidates > 1 else ""
    unit = " in percentage points" * (score in ACCURACY_TITLES)
    count = len(study.against_baseline.tables["differences"].numbers)
    correction = f" A verdict holds at 5 % after Holm's correction for {count} comparisons." if count > 1 else ""
    fixed = "".join(f" {text}" for text in describe_fixed_samples(study.comparison.loaded, [(shown, score)]))
    caption = (
        f"{metric_name(score, capital=True)}{unit}, each setting minus the baseline ({baseline}{why}), paired by seed:"
        f" mean and Student's 95 % interval.{fixed}{correction} An interval that includes zero does not mean equal:"
        f" with few seeds, even a large gap has one. {study.name_doubts(claim_differences(column, score, cells))}"
    )
    title = f"{task.name}: difference from {baseline}"
    if study.comparison.is_ladder:  # the name of a setting would repeat the size and the length
        title = f"{task.label}: difference from {column.baseline}"
    compared = set(table["group"])
    best = [group for group in (*task.ranked.index, *task.unranked) if group in compared][: paired_differences.MAX_ROWS]
    heading = title + (f"; the {len(best)} best of {len(table)} settings" if len(best) < len(table) else "")
    draw = partial(
        paired_differences.difference_figure, table[table["group"].isin(best)], heading, study.width, high=high
    )
    texts = paired_differences.format_differences(table)
    return Section(title, caption.strip(), draw if len(best) else None, table, texts)


def importance_sections(study: ReportData, task: ComparableRuns) -> Iterator[Section]:
    """Yield the keys' shares of the variance, if one matters or the search was random."""
    found, title = study.searches[task.name], f"{task.name}: which key matters"
    count, many = len(found.scores), [name for name in found.settings if is_continuous(found.settings[name].tolist())]
    table = found.effects
    expected = len(many) > 1 or "effects" in study.options.figure  # two drawn numbers: a random search
    if not expected and not (table["verdict"] == "matters").any():
        return
    if table["share"].isna().all():
        needs = find_output("report", "effects").needs
        yield Section(title, f"{count} settings are too few, or too alike, to tell. It takes {needs}.")
        return
    basis = f"{count} settings, ranked by {metric_name(found.measure)}" + (
        f" at epoch {found.epoch}" if found.epoch else ""
    )
    caption = (
        f"{basis}. A key's share is the part of the variance of the ranks that it explains by itself, within the range"
        " that was searched. The rest is due to keys that act together, and to chance. Runs that failed to learn count."
        " Shares are estimates without an interval; with a few dozen settings they can be off by 20 points or more."
    )
    percent = (100 * table["share"]).map("{:.0f}".format).where(table["share"].notna(), formatting.MISSING)
    shown = table[["key"]].assign(explained=percent, verdict=table["verdict"])
    yield Section(title, caption, partial(effect_figure, found, f"{title}; {basis}", study.width), table, shown)
