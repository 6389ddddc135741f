"""A paper's table of differences from a baseline, with marks that hold for the whole table."""

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from functools import cached_property

import numpy as np
import pandas as pd

from structlearn.analysis.compare.mean_estimates import ERROR_RATE, adjust_p_values, estimate_mean, mean_and_limits
from structlearn.analysis.compare.paired_differences import PairedScores, pair_scores
from structlearn.analysis.grouping import is_averaged
from structlearn.analysis.metric_columns import higher_is_better
from structlearn.analysis.paper.baseline.columns import (
    BaselineColumn,
    NothingToCompareError,
    describe_left_out,
    name_baseline,
    note_baseline,
)
from structlearn.analysis.paper.baseline.interval_table import (
    AGGREGATE,
    AGGREGATE_SOURCE,
    IntervalColumn,
    IntervalTable,
)
from structlearn.analysis.paper.claims import Claim, describe_doubts
from structlearn.analysis.paper.comparison import Comparison
from structlearn.analysis.paper.latex_floats import capitalize_first
from structlearn.analysis.paper.notes import Note
from structlearn.analysis.paper.number_cells import format_differences, least_decimals_of
from structlearn.analysis.paper.score_table import heading_and_factor
from structlearn.analysis.paper.scored_samples import describe_fixed_samples
from structlearn.analysis.paper.wording import count_seeds, name_scores
from structlearn.analysis.what_ran import list_names


@dataclass(frozen=True)
class _ComparedScore:
    """One score of one column, with the pairs of each row that has any."""

    column: BaselineColumn
    name: str
    pairs: dict[str, PairedScores]

    @cached_property
    def high(self) -> bool:
        return higher_is_better(self.column.runs, self.name)


def build_differences(
    comparison: Comparison, columns: Sequence[BaselineColumn], scores: Mapping[str, Sequence[str]]
) -> IntervalTable:
    """Compare the `scores` of each column, and aggregate the first ones. Raises NothingToCompareError."""
    compared = [
        _ComparedScore(column, name, pair_scores(column.runs, column.baseline, name))
        for column in columns
        for name in scores[column.label]
    ]
    cells = [cell for score in compared for cell in _difference_cells(score)]
    if not cells:
        raise NothingToCompareError(
            "--baseline: nothing is compared, because no other row has finished with a score and a seed of the "
            "baseline in its column; train them with the same seeds"
        )
    first = [score for score in compared if score.name == scores[score.column.label][0]]
    has_mean = len(first) > 1 and not comparison.is_ladder  # a ladder is to show how a gain changes with the scale
    gains, advice = _gain_cells(first, comparison.rows) if has_mean else ([], [])
    numbers = pd.DataFrame([*cells, *gains])
    numbers["p_holm"] = adjust_p_values(numbers["p"].tolist())
    numbers["significant"] = (numbers["p_holm"] < ERROR_RATE) & ~numbers["leader_failed"]
    shown = [_score_column(comparison, score, numbers) for score in compared]
    if len(shown) > 1 and all(column.heading.startswith("Test ") for column in shown):
        # The caption says it once, so that four data sets fit a page.
        shown = [replace(column, heading=capitalize_first(column.heading.removeprefix("Test "))) for column in shown]
    if gains:
        shown.append(_format_column(AGGREGATE, "Gain (%) ↑", numbers.iloc[len(cells) :], 100))
        if len({column.baseline for column in columns}) == 1:
            shown[-1].estimates[columns[0].baseline] = "baseline"
    counted = set.union(*map(_counted_runs, first))
    has_means = numbers["seeds"].max() > 1
    left_out = describe_left_out(
        comparison, columns, counted, table="differences", needed="score", says_paired=has_means
    )
    baseline, choice = note_baseline(columns)
    names = list(dict.fromkeys(score.name for score in compared))
    title = f"{capitalize_first(name_scores(names))} minus {'those' if names[1:] else 'that'} of {baseline}."
    caption = _describe_table(title, numbers, has_means=has_means, has_gains=bool(gains))
    if numbers["p"].notna().any():
        shown_runs = [(score.column.runs[is_averaged(score.column.runs)], score.name) for score in compared]
        caption[2:2] = describe_fixed_samples(comparison.loaded, shown_runs)
    claims = [claim_differences(score.column, score.name, numbers) for score in compared]
    if gains:  # the leader of the aggregate has profited in every column, also where it is behind
        overall = numbers.iloc[len(cells) :]
        gain_of = dict(zip(overall["setting"], overall["difference"], strict=True))
        claims += [Claim(score.column.label, score.name, leads=score.column.leads(gain_of)) for score in first]
    notes = [*map(Note.legend, caption), choice, *describe_doubts(comparison, claims), *left_out]
    return IntervalTable(shown, numbers, [*notes, *map(Note.advice, [*advice, *_advise(numbers)])])


def claim_differences(column: BaselineColumn, score: str, numbers: pd.DataFrame) -> Claim:
    """Return the claim of the table's numbers for one score. A difference shows a leader, also without a star."""
    cells = numbers[(numbers["column"] == column.label) & (numbers["score"] == score)]
    gains = cells["difference"] if higher_is_better(column.runs, score) else -cells["difference"]
    return Claim(column.label, score, leads=column.leads(dict(zip(cells["setting"], gains, strict=True))))


def _difference_cells(score: _ComparedScore) -> list[dict[str, object]]:
    place = {"column": score.column.label, "score": score.name, "baseline": score.column.baseline}
    return [{"setting": row, **place, **pairs.summarize(high=score.high)} for row, pairs in score.pairs.items()]


def _gain_cells(scores: Sequence[_ComparedScore], rows: list[str]) -> tuple[list[dict[str, object]], list[str]]:
    """Return the geometric mean of each row's ratios to the baseline, less 1, and notes on the rows without one."""
    cells: list[dict[str, object]] = []
    lacking = []
    baseline = name_baseline([score.column for score in scores])
    for row in rows:
        against = [score for score in scores if score.column.baseline != row]
        if not against:
            continue
        if not all(row in score.pairs and score.pairs[row].are_positive for score in against):
            lacking.append(row)
            continue
        logs = [score.pairs[row].log_ratios(high=score.high) for score in against]
        logs += [dict.fromkeys(logs[0], 0.0)] * (len(scores) - len(against))  # where the row is itself the baseline
        estimate = estimate_mean(logs)
        failed = any(score.pairs[row].leader_failed(is_better=estimate.mean > 0) for score in against)
        place = {"setting": row, "column": AGGREGATE, "score": "gain", "baseline": baseline}
        limits = dict(zip(("difference", "low", "high"), np.expm1(mean_and_limits(estimate)).tolist(), strict=True))
        cells.append({**place, **limits, "seeds": estimate.seeds, "leader_failed": failed, "p": estimate.p_value})
    if not lacking:
        return cells, []
    return cells, [
        f"a geometric mean needs positive scores in every column, so there is none for {list_names(lacking)}"
    ]


def _counted_runs(score: _ComparedScore) -> set[str]:
    runs = score.column.runs
    runs = runs[is_averaged(runs) & np.isfinite(runs[score.name])]
    return set(runs.loc[runs["seed"].isin(runs.loc[runs["group"] == score.column.baseline, "seed"].dropna()), "run"])


def _score_column(comparison: Comparison, score: _ComparedScore, numbers: pd.DataFrame) -> IntervalColumn:
    label = score.column.label
    heading, factor = heading_and_factor(comparison, label, score.name, score.column.runs[score.name])
    heading = f"{capitalize_first(heading).replace('(%)', '(pp)')} {'↑' if score.high else '↓'}"
    cells = numbers[(numbers["column"] == label) & (numbers["score"] == score.name)]
    column = _format_column(label, heading, cells, factor, least_decimals_of(score.column.runs, score.name))
    column.estimates[score.column.baseline] = "baseline"
    if heading.startswith("Valid ") and not comparison.names.headings.get(score.name):
        return replace(column, printed_heading=heading.replace("Valid", "Validation", 1))
    return column


def _format_column(block: str, heading: str, cells: pd.DataFrame, factor: float, decimals: int = 0) -> IntervalColumn:
    column = IntervalColumn(block, heading)
    values = factor * cells[["difference", "low", "high"]].to_numpy()
    texts = format_differences(values, decimals)
    for row, is_marked, limits, text in zip(cells["setting"], cells["significant"], values, texts, strict=True):
        difference, low, high = text
        column.estimates[row] = f"{difference}*" if is_marked else difference
        if not math.isnan(limits[1]):
            column.intervals[row] = f"[{low}, {high}]"
    return column


def _describe_table(title: str, numbers: pd.DataFrame, *, has_means: bool, has_gains: bool) -> list[str]:
    sentences = [title, "Each cell compares two runs with the same seed."]
    if has_means:
        interval = ", with 95 % confidence intervals" if numbers["p"].notna().any() else ""
        sentences[1] = f"Cells show the mean over {count_seeds(numbers['seeds'])}, paired by seed{interval}."
    if numbers["p"].notna().any():
        subject = "Stars mark differences that are" if numbers["significant"].any() else "No difference is"
        correction = ""
        if len(numbers) > 1:
            correction = f" after Holm's correction for {len(numbers)} comparisons; the intervals are not corrected"
        if numbers["significant"].any() or not numbers["leader_failed"].any():
            sentences.append(f"{subject} significant at 5 %{correction}.")
    if has_gains:
        sentences.append(f"The gain is the geometric mean of the scores' ratios ({AGGREGATE_SOURCE}).")
    return sentences


def _advise(numbers: pd.DataFrame) -> list[str]:
    """Return the reasons why cells have no interval or no mark."""
    reasons = {
        "one shared seed gives no interval and no mark; train more seeds": numbers["seeds"] == 1,
        "the same difference at each seed gives no interval and no mark": numbers["p"].isna() & (numbers["seeds"] > 1),
        "a difference gets no mark if its leader failed at a seed at which the other learned": numbers["leader_failed"],
        "an interval that excludes 0 has no mark if it does not hold after the correction; more seeds would decide": (
            (numbers["p"] < ERROR_RATE) & (numbers["p_holm"] >= ERROR_RATE)
        ),
    }
    return [
        f"{reason} ({list_names(numbers.loc[applies, 'setting'].tolist())})"
        for reason, applies in reasons.items()
        if applies.any()
    ]
