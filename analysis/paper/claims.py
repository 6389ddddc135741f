"""What a table or a figure claims, and the doubts that go with that."""

from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, replace

import pandas as pd

from structlearn.analysis import grouping
from structlearn.analysis.compare.unlike_scores import ScoreOrigin, read_origins
from structlearn.analysis.first_training import FIRST_TRAINING_COLUMNS
from structlearn.analysis.load import Records
from structlearn.analysis.metric_columns import find_column
from structlearn.analysis.paper.comparison import COLUMN, ROW, Comparison, group_by_cell, name_columns
from structlearn.analysis.paper.doubts.doubt import FINAL_SCORE, PACE, SCORE_WITHOUT_SIZE, Doubt, Kind
from structlearn.analysis.paper.doubts.of_measures import find_cost_doubts, find_device_doubts, find_score_doubts
from structlearn.analysis.paper.latex_floats import capitalize_first
from structlearn.analysis.paper.notes import Note
from structlearn.analysis.paper.scored_samples import note_subsets
from structlearn.analysis.paper.tuning_notes import note_proxy_choice
from structlearn.analysis.paper.wording import join_names
from structlearn.analysis.records.column_table import COLUMNS
from structlearn.analysis.run_costs import Table
from structlearn.analysis.what_ran import list_names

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
        shows_size: Whether the reader sees the models' sizes beside it.
    """

    column: str
    score: str = ""
    cost: str = ""
    leads: Sequence[Lead] = ()
    tables: Mapping[str, Table | None] | None = None
    shows_size: bool = False

    @property
    def is_of_curves(self) -> bool:
        """Whether its scores are read from the curves, and are not the runs' results."""
        return any((self.tables or {}).values())

    def leads_favored_by(self, doubt: Doubt) -> list[Lead]:
        """Return those of its leads that a doubt favors."""
        measures = {self.cost}
        if self.score:
            measures.add(PACE if self.cost else FINAL_SCORE)
        if self.score and not self.cost and not self.shows_size:
            measures.add(SCORE_WITHOUT_SIZE)
        if doubt.column != self.column or measures.isdisjoint(doubt.measures):
            return []
        return [lead for lead in self.leads if doubt.favors(*lead)]


def claim_value(comparison: Comparison, column: str, name: str, leads: Sequence[Lead] = ()) -> Claim:
    """Return the claim of a column of the runs, which may be a score or a cost."""
    name = {first: cost for cost, first in FIRST_TRAINING_COLUMNS.items()}.get(name, name)
    known = find_column(comparison.runs, name)
    is_cost = name in FIRST_TRAINING_COLUMNS or (known is not None and not known.is_score)
    return Claim(column, cost=name, leads=leads) if is_cost else Claim(column, score=name, leads=leads)


def leads_of(comparison: Comparison, column: str, leaders: Iterable[str]) -> list[Lead]:
    """Return the leads of some rows over all other finished rows of their column."""
    ahead = dict.fromkeys(leaders)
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


def claim_front(comparison: Comparison, score: str, models: pd.DataFrame, table: pd.DataFrame) -> list[Claim]:
    """Return the claims of the `front_table` of some `models`: each row on the front is the best at its cost."""
    on_front = models.loc[models["group"].isin(table.loc[table["front"], "group"]), "run"]
    placed = pd.concat([runs[["run", ROW, COLUMN]] for runs in (comparison.runs, comparison.rivals)])
    claims = []
    for column, runs in placed[placed["run"].isin(models["run"])].groupby(COLUMN, sort=False):
        leaders = runs.loc[runs["run"].isin(on_front), ROW].unique()
        leads = [lead for leader in leaders for lead in leads_of(comparison, str(column), [leader])]
        claims.append(Claim(str(column), score, leads=leads, shows_size=True))
    return claims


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
            doubts += find_score_doubts(
                _records_behind(comparison, claim), claim.column, own.assign(group=own[ROW]), claim.score
            )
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
    return sorted(doubts, key=lambda doubt: doubt.kind)


def _records_behind(comparison: Comparison, claim: Claim) -> Records:
    """Return the records with the scores of a claim. Curves have none that were stored after the training."""
    loaded = comparison.loaded
    return replace(loaded, evaluations=loaded.evaluations.iloc[:0]) if claim.is_of_curves else loaded


def _note_coverage(comparison: Comparison, claims: Sequence[Claim]) -> list[Note]:
    """Return the sentences on what the scores of some claims cover: a subset, or values from a proxy."""
    origins: dict[bool, dict[str, list[ScoreOrigin]]] = {False: {}, True: {}}
    for claim in claims:
        own = comparison.finished[comparison.finished[COLUMN] == claim.column]
        if claim.score in own:
            found = read_origins(_records_behind(comparison, claim), own, claim.score)
            origins[claim.is_of_curves].setdefault(claim.score, []).extend(found)
    notes = [note for are_curves, found in origins.items() for note in note_subsets(found, are_curves=are_curves)]
    return [*notes, *note_proxy_choice(comparison.loaded, comparison.cells)] if claims else []


def describe_doubts(
    comparison: Comparison, claims: Sequence[Claim], *, with_unknown_devices: bool = False
) -> list[Note]:
    """Return all doubts for the appendix and the terminal, and for the caption those that may favor a leader."""
    doubts = find_doubts(comparison, claims, with_unknown_devices=with_unknown_devices)
    alike: dict[tuple[Kind, str], list[Doubt]] = {}
    for doubt in doubts:
        alike.setdefault((doubt.kind, doubt.clause), []).append(doubt)
    notes = [note for same in alike.values() for note in _note_doubts(comparison, same, claims)]
    notes += _note_coverage(comparison, claims)
    kinds = {doubt.kind for doubt in doubts}
    if Kind.TASKS in kinds:
        notes.append(Note.advice("if a key of the script names its task, give --columns with that key"))
    if Kind.COUNTING in kinds and any(claim.cost == "bytes_sent" for claim in claims):
        notes.append(Note.advice("network_bytes counts all exchanges alike; give it in place of bytes_sent"))
    return notes


def note_estimate(doubt: Doubt) -> list[Note]:
    """Return the notes on an estimated cost. That is what the numbers are, so every caption says it."""
    note = Note.detail if doubt.is_expected else Note.remark
    return [Note.legend(f"{capitalize_first(doubt.clause)}."), note(doubt.text)]


def _note_doubts(comparison: Comparison, doubts: Sequence[Doubt], claims: Sequence[Claim]) -> list[Note]:
    """Return the notes on doubts with the same clause: one for all columns in which they are about the same rows."""
    if doubts[0].kind in {Kind.ESTIMATE, Kind.COMPUTE}:
        return [note for doubt in doubts for note in note_estimate(doubt)]
    leads = [[lead for claim in claims for lead in claim.leads_favored_by(doubt)] for doubt in doubts]
    sentence = _write_for_caption(comparison, doubts, leads)
    facts: dict[object, list[int]] = {}
    for position, doubt in enumerate(doubts):
        rows = (tuple(doubt.favored), tuple(doubt.harmed), bool(doubt.text)) if doubt.favored else doubt.text
        facts.setdefault(rows, []).append(position)
    notes = []
    for positions in facts.values():
        first, text = doubts[positions[0]], _write_for_appendix(comparison, [doubts[each] for each in positions])
        if not first.favored or any(leads[position] for position in positions):
            notes.append(Note.caveat(text, sentence))
        else:
            notes.append(Note.detail(text) if first.is_expected else Note.remark(text))
    return notes


def _name_places(comparison: Comparison, columns: Sequence[str]) -> list[str]:
    return name_columns(comparison, columns, comparison.compared_columns) if all(columns) else []


def _write_for_appendix(comparison: Comparison, doubts: Sequence[Doubt]) -> str:
    """Say a fact once, with the columns in which it holds. If its numbers differ, they are those of the first."""
    first, places = doubts[0], _name_places(comparison, [doubt.column for doubt in doubts])
    where = list_names(places, len(places))
    if any(doubt.text != first.text for doubt in doubts):
        return f"{first.text} These numbers are for {first.column}; it is similar for {where or 'all columns'}."
    return f"{first.text} This holds for {where}." if first.text and places else first.text


def _write_for_caption(comparison: Comparison, doubts: Sequence[Doubt], leads: Sequence[Sequence[Lead]]) -> str:
    """Return one sentence on doubts with the same clause, given the leads that each favors; nothing without any."""
    clause, columns, conjunction = doubts[0].clause, [doubt.column for doubt in doubts], "and"
    start = ""
    if doubts[0].favored:
        found = [(doubt, *lead) for doubt, own in zip(doubts, leads, strict=True) for lead in own]
        if not found:
            return ""
        leaders = list(dict.fromkeys(leader for _, leader, _ in found))
        others = list(dict.fromkeys(other for *_, other in found))
        columns = [doubt.column for doubt in doubts if _holds_for_all(doubt, leaders, others)]
        if not {doubt.column for doubt, *_ in found} <= set(columns):
            start, conjunction = "In some cases, ", "or"
        ratios = [doubt.favored[leader] / doubt.harmed[other] for doubt, leader, other in found]
        least, most = _name_factor(min(ratios)), _name_factor(max(ratios))
        clause = clause.format(
            leaders=join_names(leaders, conjunction, "the leading methods"),
            others=join_names(others, conjunction, "several other methods"),
            factor=most if least == most else f"up to {most}",
        )
    places = [] if start else _name_places(comparison, columns)
    if places:
        start = f"For {join_names(places)}, " if join_names(places) else "In some cases, "
    begins_with_name = doubts[0].clause.startswith("{") and not clause.startswith("the leading methods")
    return f"{start}{clause}." if start or begins_with_name else f"{capitalize_first(clause)}."


def _holds_for_all(doubt: Doubt, leaders: Sequence[str], others: Sequence[str]) -> bool:
    """Return whether a doubt's clause is true with all these rows in its fields."""
    if "{leaders}" not in doubt.clause:
        return "{others}" not in doubt.clause or doubt.harmed.keys() >= set(others)
    if "{others}" not in doubt.clause:
        return doubt.favored.keys() >= set(leaders)
    return all(doubt.favors(leader, other) for leader in leaders for other in others)


def _name_factor(ratio: float) -> str:
    rounded = float(f"{ratio:.2g}")
    return "twice" if rounded == 2 else f"{rounded:,.12g} times"
