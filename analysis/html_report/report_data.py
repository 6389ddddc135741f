"""What the report's builders get, `ReportData`, and what they yield, `Section`."""

from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from functools import cached_property
from typing import Final

import pandas as pd
from matplotlib.figure import Figure

from structlearn.analysis import grouping
from structlearn.analysis.compare.comparable_runs import ComparableRuns, split_by_task
from structlearn.analysis.compare.search_results import SearchResults, collect_search_results
from structlearn.analysis.load import Records
from structlearn.analysis.paper.baseline.tables import BaselineTables, compare_with_baseline
from structlearn.analysis.paper.claims import Claim, describe_doubts, leads_of_best
from structlearn.analysis.paper.comparison import Comparison, compare_records
from structlearn.analysis.paper.notes import compose_caption
from structlearn.analysis.paper.score_table import build_table
from structlearn.analysis.paper.text_table import ScoreTable
from structlearn.analysis.records.record_schema import VARIANT
from structlearn.analysis.report_options import ReportOptions
from structlearn.analysis.setting_labels import SettingLabels
from structlearn.analysis.style import PAGE_WIDTH
from structlearn.analysis.table_writers import TextTable

FURTHER_DOUBTS: Final = "The top of the page lists further limitations."


@dataclass(frozen=True)
class Section:
    """A figure, a table, or both.

    Attributes:
        title: The heading.
        caption: How to read the section.
        draw: Creates the figure.
        numbers: The table as written to its CSV file.
        shown: The table formatted for display.
        repeats: The title of a section that shows nearly the same. The page folds this one below it.
        text: A table that is formatted already, in place of `shown`.
        details: What a paper's appendix would say of it. The page folds these sentences.
    """

    title: str
    caption: str
    draw: Callable[[], Figure] | None = None
    numbers: pd.DataFrame | None = None
    shown: pd.DataFrame | None = None
    repeats: str = ""
    text: TextTable | None = None
    details: Sequence[str] = ()


@dataclass(frozen=True)
class ReportData:
    """The records and labels from `arrange_records`, the options that produced them, and all `loaded` records."""

    records: Records
    names: SettingLabels
    options: ReportOptions
    loaded: Records | None = None
    compared: Comparison | None = None

    @classmethod
    def of(cls, comparison: Comparison) -> ReportData:
        """Return the data for the report of a comparison."""
        return cls(comparison.records, comparison.names, comparison.options, comparison.loaded, comparison)

    @cached_property
    def comparison(self) -> Comparison:
        """The comparison that `paper` makes with the same options."""
        return self.compared or compare_records(self.loaded or self.records, self.records, self.names, self.options)

    @cached_property
    def results(self) -> ScoreTable | None:
        """The comparison's table of scores; None unless a run has finished with a score."""
        finished = self.comparison.finished
        has_default = any(finished[task.tested].notna().any() for task in self.columns)
        if has_default or (self.options.score and len(finished)):
            return build_table(self.comparison, self.options.score)
        return None

    @cached_property
    def against_baseline(self) -> BaselineTables:
        """The comparison's differences and speed-ups."""
        if self.results is None:
            return BaselineTables()
        return compare_with_baseline(self.comparison, self.results, self.options.baseline, or_best=True)

    @property
    def columns(self) -> list[ComparableRuns]:
        """The runs of each column of the comparison. Only these are ranked, and compared with a baseline."""
        return list(self.comparison.tasks.values())

    @cached_property
    def tasks(self) -> list[ComparableRuns]:
        """The runs that share a figure: a column, or all sizes and lengths of a ladder on one data set."""
        if not self.comparison.is_ladder:
            return self.columns
        return split_by_task(self.comparison.records.runs, replace(self.names, size_keys=(), length_key=""))

    def columns_of(self, task: ComparableRuns) -> list[str]:
        """Return the labels of a task's columns."""
        return [column.label for column in self.columns if column.runs["run"].isin(task.runs["run"]).any()]

    def name_doubts(self, *claims: Claim) -> str:
        """Return a caption's sentences on the doubts that may favor a leader of some claims."""
        return compose_caption(describe_doubts(self.comparison, claims), FURTHER_DOUBTS)

    def claim_best(self, task: ComparableRuns) -> list[Claim]:
        """Return the claims that the first setting by validation is the best, in each column of a task."""
        return [
            Claim(label, task.tested, leads=leads_of_best(self.comparison, label)) for label in self.columns_of(task)
        ]

    @cached_property
    def searches(self) -> dict[str, SearchResults]:
        """The settings and scores of each task, by its name."""
        return {task.name: collect_search_results(task, self.records.epochs, self.names) for task in self.tasks}

    def labels_in_color_order(self, task: ComparableRuns) -> SettingLabels:
        """Return the labels with their keys in order of priority for coloring: methods first, then by importance."""
        names, shares = self.names, self.searches[task.name].effects.set_index("key")["share"].dropna()
        if set(self.options.order) - {"best"}:
            return names
        keys = sorted(
            names.keys,
            key=lambda key: (key != VARIANT, not grouping.names_a_method(key), -shares.get(names.key(key), 0)),
        )
        return replace(names, keys=keys)

    @property
    def width(self) -> float:
        """The width of figures in inches."""
        return self.options.width / 2.54 if self.options.width else PAGE_WIDTH


def rows_of_task(frame: pd.DataFrame, task: ComparableRuns) -> pd.DataFrame:
    """Return the rows of a table of `Records` that belong to a task's runs."""
    return frame[frame["run"].isin(task.runs["run"])]
