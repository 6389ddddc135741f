"""The tables that `--baseline` adds to a table of scores."""

from dataclasses import dataclass, field, replace
from functools import partial

from structlearn.analysis.paper.baseline.columns import BaselineColumn, NothingToCompareError, find_baselines
from structlearn.analysis.paper.baseline.difference_table import build_differences
from structlearn.analysis.paper.baseline.finished_speedups import build_finished_speedups
from structlearn.analysis.paper.baseline.speedup_table import build_speedups
from structlearn.analysis.paper.comparison import Comparison, describe_unaveraged
from structlearn.analysis.paper.notes import Note, essential
from structlearn.analysis.paper.score_table import compared_scores
from structlearn.analysis.paper.stacked_sizes import stack_sizes
from structlearn.analysis.paper.text_table import ScoreTable
from structlearn.analysis.paper.wording import join_names
from structlearn.analysis.report_options import OptionValues, read_options


@dataclass(frozen=True)
class BaselineTables:
    """What is compared with a baseline.

    Attributes:
        tables: The tables by the names of their files.
        columns: Their columns for the rows of the scores.
        omissions: Why a table is missing, for the author.
        baselines: The baseline of each column that has one.
    """

    tables: dict[str, ScoreTable] = field(default_factory=dict)
    columns: dict[str, list[str]] = field(default_factory=dict)
    omissions: list[str] = field(default_factory=list)
    baselines: list[BaselineColumn] = field(default_factory=list)

    def terminal_notes(self) -> list[Note]:
        """Return the notes of all tables, and the omissions."""
        notes = [note for table in self.tables.values() for note in (*table.notes, *table.advice)]
        return [*notes, *map(Note.advice, self.omissions)]


def compare_with_baseline(
    comparison: Comparison, scores: ScoreTable, baseline: OptionValues, *, or_best: bool = False, length: str = ""
) -> BaselineTables:
    """Return the differences and the speed-ups. Raises OptionError.

    Without a baseline, return nothing, or with `or_best` the differences from the row that is best by validation.
    `length` adds the speed-ups between the finished runs of a ladder, in `tokens` or `steps`.
    """
    conditions, found = read_options(baseline=baseline).baseline, BaselineTables()
    if not conditions and not or_best:
        return found
    builders = {"differences": build_differences}
    if conditions:
        builders["speedup"] = build_speedups
    if length:
        builders["speedup_finished"] = partial(build_finished_speedups, cost=length)
    labels, rows = scores.columns[0], comparison.rows
    trained = set(rows)
    untrained = [row for row in labels.cells if row not in trained]
    unaveraged = describe_unaveraged(comparison.runs)  # these tables count such runs in their own ways
    shared = essential(note for note in comparison.notes if note not in unaveraged)
    if untrained:
        shared.append(
            Note.legend(f"There are no runs of {join_names(untrained, 'or', 'the other methods')} to compare.")
        )
    try:
        columns = find_baselines(comparison, conditions)
    except NothingToCompareError as error:
        return BaselineTables(omissions=[str(error)])
    found.baselines.extend(columns)
    names = {label: compared_scores(comparison, label, scores) for label in comparison.tasks}
    for name, build in builders.items():
        if name == "speedup" and "differences" not in found.tables:  # the same pairs are missing
            continue
        try:
            table = build(comparison, columns, names)
        except NothingToCompareError as error:
            found.omissions.append(str(error))
            continue
        table = replace(table, notes=[*table.notes, *shared])
        found.tables[name] = stack_sizes(comparison, table.lay_out(labels.heading, rows))
        for column in table.columns:
            heading = ": ".join(filter(None, [name, column.block, column.heading]))
            found.columns[heading if len(table.columns) > 1 else name] = column.in_one_line(labels.cells)
    return found
