"""Lay out estimates with their intervals, as the tables against a baseline show them."""

from dataclasses import dataclass, field
from typing import Final

import pandas as pd

from structlearn.analysis.formatting import MISSING
from structlearn.analysis.paper.notes import Note
from structlearn.analysis.paper.text_table import ScoreTable, TableColumn

AGGREGATE: Final = "Geometric mean"
AGGREGATE_SOURCE: Final = "Fleming and Wallace 1986"


@dataclass(frozen=True)
class IntervalColumn:
    """The headings of a column, and the text of the estimate and of the interval in each row that has them.

    The `heading` names a column in the result of `paper.table`. A table prints `printed_heading`, if there is one.
    """

    block: str
    heading: str
    estimates: dict[str, str] = field(default_factory=dict)
    intervals: dict[str, str] = field(default_factory=dict)
    printed_heading: str = ""

    def with_cells(self, cells: list[str]) -> TableColumn:
        """Return a column of the printed table."""
        return TableColumn(self.block, self.printed_heading or self.heading, cells)

    def in_one_line(self, rows: list[str]) -> list[str]:
        """Return each row's estimate with its interval."""
        return [f"{self.estimates.get(row, MISSING)} {self.intervals.get(row, '')}".strip() for row in rows]


@dataclass(frozen=True)
class IntervalTable:
    """The columns of a table, its numbers in long form, and its notes."""

    columns: list[IntervalColumn]
    numbers: pd.DataFrame
    notes: list[Note]

    def lay_out(self, heading: str, rows: list[str]) -> ScoreTable:
        """Return the table. With several columns, the intervals get a line of their own, so that it fits a page."""
        if len(self.columns) == 1:
            column = self.columns[0]
            estimates = [column.estimates.get(row, MISSING) for row in rows]
            shown = [TableColumn("", heading, rows), column.with_cells(estimates)]
            if column.intervals:
                intervals = [column.intervals.get(row, "") for row in rows]
                shown.append(TableColumn(column.block, "95 % interval", intervals))
            return ScoreTable(shown, self.numbers, self.notes)
        lines = []
        for row in rows:
            lines.append([row, *(column.estimates.get(row, MISSING) for column in self.columns)])
            if any(row in column.intervals for column in self.columns):
                lines.append(["", *(column.intervals.get(row, "") for column in self.columns)])
        shown = [TableColumn("", heading, [line[0] for line in lines])]
        for position, column in enumerate(self.columns, 1):
            shown.append(column.with_cells([line[position] for line in lines]))
        return ScoreTable(shown, self.numbers, self.notes)
