"""Find the baseline of `--baseline` in each column of a table, and what cannot be compared with it."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Final

import pandas as pd

from structlearn.analysis import grouping
from structlearn.analysis.compare.paired_differences import baseline_candidates
from structlearn.analysis.paper.comparison import COLUMN, ROW, Comparison
from structlearn.analysis.paper.notes import Note
from structlearn.analysis.paper.planned_names import cell_name
from structlearn.analysis.paper.wording import join_names, note_left_out
from structlearn.analysis.records.record_schema import VARIANT
from structlearn.analysis.report_options import OptionError
from structlearn.analysis.run_selection import match_conditions
from structlearn.analysis.what_ran import count_with_names, list_names

_IS_PAIRED: Final = "config:is_paired"


class NothingToCompareError(OptionError):
    """The options are right, but the runs that the comparison needs are not there, or not yet."""


@dataclass(frozen=True)
class BaselineColumn:
    """A column that has a baseline.

    Attributes:
        label: The column's label.
        runs: Its runs, whose `group` is their row.
        baseline: The baseline's row.
        candidates: The number of rows from which validation has chosen it.
    """

    label: str
    runs: pd.DataFrame
    baseline: str
    candidates: int

    def leads(self, gains: Mapping[str, float]) -> list[tuple[str, str]]:
        """Return the leader and the other one for each row that is ahead of the baseline, or behind it."""
        return [(row, self.baseline) if gain > 0 else (self.baseline, row) for row, gain in gains.items() if gain]


def find_baselines(comparison: Comparison, conditions: Sequence[str]) -> list[BaselineColumn]:
    """Return the columns in which a finished row meets the conditions. Raises OptionError."""
    matching = comparison.runs[_match_runs(comparison, conditions)]
    columns = []
    for label, task in comparison.tasks.items():
        finished = matching[(matching[COLUMN] == label) & grouping.is_averaged(matching)]
        row_of = dict(zip(finished["group"], finished[ROW], strict=True))
        candidates = baseline_candidates(task, row_of)
        if conditions and row_of and not candidates:
            raise OptionError(
                f"--baseline: matches several rows without a score to choose by ({list_names(list(row_of.values()))}); "
                f"add a condition"
            )
        if candidates:
            runs = comparison.runs[comparison.runs[COLUMN] == label]
            if runs["seed"].isna().all():  # a script without that key has one run of each setting
                runs = runs.assign(seed=0)
            columns.append(BaselineColumn(label, runs.assign(group=runs[ROW]), row_of[candidates[0]], len(candidates)))
    if not columns:
        raise _untrained_error(conditions)
    return columns


def _match_runs(comparison: Comparison, conditions: Sequence[str]) -> "pd.Series[bool]":
    """Return a mask of the baseline's runs. A variant that is only published, or still tuned, is no misspelling."""
    study, runs = comparison.loaded.study, comparison.runs
    known = {row.variant for row in study.published} | {cell.variant for cell in study.cells}
    untrained = known.difference(runs.get(VARIANT, ()))
    if any(f"{VARIANT}={variant}" in conditions for variant in untrained):
        raise _untrained_error(conditions)
    return pd.Series(match_conditions(runs, conditions, "--baseline"), index=runs.index)


def _untrained_error(conditions: Sequence[str]) -> NothingToCompareError:
    return NothingToCompareError(
        f"--baseline: nothing is compared, because no run of the table with {' and '.join(conditions)} has finished "
        f"and learned; train the baseline, and keep it in any --only"
    )


def note_baseline(columns: Sequence[BaselineColumn]) -> tuple[str, Note]:
    """Return the baseline's name for a caption, and a sentence if validation has chosen it."""
    name = join_names((column.baseline for column in columns), "or", "the baseline")
    candidates = max(column.candidates for column in columns)
    sentence = f"The baseline is the best of {candidates} settings by validation." if candidates > 1 else ""
    return name, Note.legend(sentence)


def name_baseline(columns: Sequence[BaselineColumn]) -> str:
    """Return the baseline's name for a CSV file."""
    names = " or ".join(dict.fromkeys(column.baseline for column in columns))
    candidates = max(column.candidates for column in columns)
    return f"{names} (the best of {candidates})" if candidates > 1 else names


def describe_left_out(
    comparison: Comparison,
    columns: Sequence[BaselineColumn],
    counted: set[str],
    *,
    table: str,
    needed: str,
    says_paired: bool = False,
) -> list[Note]:
    """Return sentences on the columns without a baseline, and on the runs that are not among the `counted` ones.

    A run with a partner lacks what the `table` has `needed`. The comparison's notes have those that did not learn.
    With `says_paired`, the caption says already that the runs are paired by seed.
    """
    labels, sentences = [column.label for column in columns], []
    lacking = [label for label in comparison.tasks if label not in labels]
    if lacking:
        sentences.append(Note.caveat(f"Not compared, for lack of a baseline: {list_names(lacking, len(lacking))}."))
        where = join_names(lacking, "or", "some columns")
        sentences.append(Note.legend(f"The baseline has no finished run for {where}."))
    runs = pd.concat([_find_uncounted(column, counted) for column in columns])
    is_finished = grouping.is_averaged(runs)
    lost = runs[~is_finished | runs[_IS_PAIRED]]
    if len(lost):
        reasons = grouping.run_outcomes(lost).mask(grouping.is_averaged(lost), f"had no {needed} to compare")
        sentences.append(note_left_out(lost[ROW].tolist(), reasons))
    if len(lost) < len(runs) and not says_paired:
        sentences.append(Note.legend("Only seeds shared with the baseline are compared."))
    # If the baseline has failed at a seed, the terminal says that instead.
    is_unpaired = is_finished & ~runs[_IS_PAIRED]
    if is_unpaired.any():
        text = f"Runs that are unpaired, without the baseline's seed: {_count_by_cell(runs[is_unpaired])}."
        sentences.append(Note.detail(text) if len(lost) else Note.remark(text))
    lacks_value = is_finished & ~is_unpaired
    if lacks_value.any():
        text = f"Runs left out of the {table}, without {needed} to compare: {_count_by_cell(runs[lacks_value])}."
        sentences.append(Note.remark(text))
    return sentences


def _count_by_cell(runs: pd.DataFrame) -> str:
    names = list(map(cell_name, runs[ROW], runs[COLUMN], strict=True))
    return count_with_names(names, len(names))


def _find_uncounted(column: BaselineColumn, counted: set[str]) -> pd.DataFrame:
    """Return a column's runs that are not counted, with whether the baseline has finished at their seed."""
    runs = column.runs
    seeds = runs.loc[grouping.is_averaged(runs) & (runs[ROW] == column.baseline), "seed"].dropna()
    return runs.assign(**{_IS_PAIRED: runs["seed"].isin(seeds)})[~runs["run"].isin(counted)]
