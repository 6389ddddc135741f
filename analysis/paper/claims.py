"""What a table or a figure claims, and the doubts that go with that. No other code puts a doubt into a note."""

from __future__ import annotations

from collections import Counter
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING

from structlearn.analysis import grouping
from structlearn.analysis.first_training import FIRST_TRAINING_COLUMNS
from structlearn.analysis.metric_columns import find_column
from structlearn.analysis.paper.comparison import COLUMN, ROW, group_by_cell
from structlearn.analysis.paper.doubts.doubt import FINAL_SCORE, PACE, Doubt, Kind, in_column
from structlearn.analysis.paper.doubts.of_measures import find_cost_doubts, find_device_doubts, find_score_doubts
from structlearn.analysis.paper.notes import Note, Place
from structlearn.analysis.records.column_table import COLUMNS
from structlearn.analysis.what_ran import list_names

if TYPE_CHECKING:
    from collections.abc import Collection, Iterable, Mapping, Sequence

    import pandas as pd

    from structlearn.analysis.compare.comparable_runs import ComparableRuns
    from structlearn.analysis.paper.comparison import Comparison
    from structlearn.analysis.run_costs import Table

Lead = tuple[str, str]
"""A row that is shown as better, and one that it is ahead of."""


@dataclass(frozen=True)
class Claim:
    """A score, a cost, or the cost to a score, as it is shown for one column.

    Attributes:
        column: The column's label.
        score: The name of the score, if any.
        cost: The name of the cost, if any.
        leads: The rows that are shown as better than others.
        tables: The table along which each run's cost is used. By default, the finished runs' totals are.
    """

    column: str
    score: str = ""
    cost: str = ""
    leads: Sequence[Lead] = ()
    tables: Mapping[str, Table | None] | None = None

    def is_favored_by(self, doubt: Doubt) -> bool:
        """Return whether a doubt favors one of its leaders."""
        measures = {self.cost}
        if self.score:
            measures.add(PACE if self.cost else FINAL_SCORE)
        if doubt.column != self.column or measures.isdisjoint(doubt.measures):
            return False
        return any(leader in doubt.favored and other in doubt.harmed for leader, other in self.leads)


def claim_value(comparison: Comparison, column: str, name: str, leads: Sequence[Lead] = ()) -> Claim:
    """Return the claim of a column of the runs, which may be a score or a cost."""
    name = {first: cost for cost, first in FIRST_TRAINING_COLUMNS.items()}.get(name, name)
    known = find_column(comparison.runs, name)
    is_cost = name in FIRST_TRAINING_COLUMNS or (known is not None and not known.is_score)
    return Claim(column, cost=name, leads=leads) if is_cost else Claim(column, score=name, leads=leads)


def leads_of(comparison: Comparison, column: str, leaders: Iterable[str]) -> list[Lead]:
    """Return the leads of some rows over all other finished rows of their column."""
    ahead = set(leaders)
    rows = comparison.finished.loc[comparison.finished[COLUMN] == column, ROW].unique()
    return [(leader, row) for leader in ahead for row in rows if row not in ahead]


def leads_of_best(comparison: Comparison, column: str, among: Collection[str] = ()) -> list[Lead]:
    """Return the leads of the row that is best by validation, in its column or `among` some of its rows."""
    runs = comparison.finished[comparison.finished[COLUMN] == column]
    if among:
        runs = runs[runs[ROW].isin(among)]
    row_of = dict(zip(runs["group"], runs[ROW], strict=True))
    ranked = [row_of[setting] for setting in comparison.tasks[column].ranked.index if setting in row_of]
    return [(best, row) for best in ranked[:1] for row in row_of.values() if row != best]


def claim_front(comparison: Comparison, task: ComparableRuns, models: pd.DataFrame, table: pd.DataFrame) -> Claim:
    """Return the claim of the `front_table` of some `models`: each row on the front is the best at its cost."""
    on_front = models.loc[models["group"].isin(table.loc[table["front"], "group"]), "run"]
    leaders = {
        row for runs in (comparison.runs, comparison.rivals) for row in runs.loc[runs["run"].isin(on_front), ROW]
    }
    leads = [lead for leader in leaders for lead in leads_of(comparison, task.label, [leader])]
    return Claim(task.label, task.tested, leads=leads)


def claim_curves(comparison: Comparison, column: str, score: str, unit: str, tables: Mapping[str, Table]) -> Claim:
    """Return the claim of a column's curves against a cost, or else by `epoch` or `step`."""
    cost = {"epoch": "", "step": "steps"}.get(unit, unit)
    return Claim(column, score, cost, leads_of_best(comparison, column), tables)


def find_doubts(comparison: Comparison, claims: Sequence[Claim], *, with_unknown_devices: bool = False) -> list[Doubt]:
    """Return the doubts on the comparison's rows, and those on the scores and costs of some claims."""
    runs, doubts = group_by_cell(comparison.runs), list(comparison.doubts)
    finished = runs[grouping.is_averaged(runs)]
    costs: dict[str, list[Mapping[str, Table | None]]] = {}
    for claim in claims:
        own = finished[finished[COLUMN] == claim.column]
        if claim.score in own and len(own):
            doubts += find_score_doubts(comparison.loaded, own, claim.score)
        if claim.cost in COLUMNS and (COLUMNS[claim.cost].axis or COLUMNS[claim.cost].is_timed):
            costs.setdefault(claim.cost, []).append(dict.fromkeys(own["run"]) if claim.tables is None else claim.tables)
    for cost, uses in costs.items():
        # A table may show both the total of a cost and what it was at a score.
        totals = {run: table for tables in uses for run, table in tables.items() if table is None}
        along = {run: table for tables in uses for run, table in tables.items() if table is not None}
        shown = runs[grouping.is_averaged(runs) | runs["run"].isin(along)]
        if totals:
            doubts += find_cost_doubts(comparison.records, shown, cost, totals)
        if along:
            doubts += find_cost_doubts(comparison.records, shown, cost, along)
    if any(COLUMNS[cost].is_timed for cost in costs):
        columns = [of_column for _, of_column in finished.groupby(COLUMN)]
        doubts += find_device_doubts(comparison.records, columns, with_unknown=with_unknown_devices)
    return list({doubt.text: doubt for doubt in doubts}.values())


def describe_doubts(
    comparison: Comparison, claims: Sequence[Claim], *, with_unknown_devices: bool = False
) -> list[Note]:
    """Return all doubts for the appendix and the terminal, and for the caption those that may favor a leader."""
    doubts = find_doubts(comparison, claims, with_unknown_devices=with_unknown_devices)
    notes = note_doubts(_join_columns(comparison, doubts) if comparison.is_ladder else doubts, claims)
    kinds = {doubt.kind for doubt in doubts}
    if Kind.TASKS in kinds:
        notes.append(Note.advice("if a key of the script names its task, give --columns with that key"))
    if Kind.COUNTING in kinds and any(claim.cost == "bytes_sent" for claim in claims):
        notes.append(Note.advice("network_bytes counts all exchanges alike; give it in place of bytes_sent"))
    return notes


def _join_columns(comparison: Comparison, doubts: Sequence[Doubt]) -> list[Doubt]:
    """Return the doubts without naming the column of those that hold wherever rows are compared."""
    texts = [doubt.text.replace(in_column(doubt.column), "") for doubt in doubts]
    counts = Counter(texts)
    compared = sum(grouping.differs(rows) for _, rows in comparison.finished.groupby(COLUMN)[ROW])
    return [
        replace(doubt, text=text) if counts[text] == compared else doubt
        for doubt, text in zip(doubts, texts, strict=True)
    ]


def note_doubts(doubts: Sequence[Doubt], claims: Sequence[Claim] = ()) -> list[Note]:
    """Return the notes of `describe_doubts`. In a caption, the doubts that several columns have alike are one note."""
    alike: dict[tuple[Kind, str], list[Doubt]] = {}
    for doubt in doubts:
        if not doubt.favored or any(claim.is_favored_by(doubt) for claim in claims):
            alike.setdefault((doubt.kind, doubt.brief), []).append(doubt)
    notes = []
    for (kind, brief), found in alike.items():
        rows = [row for doubt in found for row in doubt.rows]
        short = f"{brief}: {list_names(rows)}." if rows else f"{brief}."
        notes.append(Note(" ".join(dict.fromkeys(doubt.text for doubt in found)), Place.CAPTION, short, kind.value))
    return [*notes, *(Note(doubt.text, Place.APPENDIX | Place.TERMINAL) for doubt in doubts)]
