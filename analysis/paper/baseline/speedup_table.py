"""A paper's table of speed-ups: the baseline's cost to its own final score, over each row's cost to that score."""

import math
from collections.abc import Mapping, Sequence
from typing import Any, Final

import numpy as np
import pandas as pd

from structlearn.analysis.compare.mean_estimates import estimate_mean, mean_and_limits
from structlearn.analysis.compare.speedups import log_speedups
from structlearn.analysis.compare.training_costs import name_cost
from structlearn.analysis.first_training import has_first_training
from structlearn.analysis.formatting import MISSING
from structlearn.analysis.paper.baseline.column_speedups import ColumnSpeedups, compare_column
from structlearn.analysis.paper.baseline.columns import (
    BaselineColumn,
    NothingToCompareError,
    describe_left_out,
    name_baseline,
    note_baseline,
)
from structlearn.analysis.paper.baseline.interval_table import (
    AGGREGATE,
    IntervalColumn,
    IntervalTable,
)
from structlearn.analysis.paper.baseline.lower_ends import advise_on_cheaper_rows, describe_lower_ends
from structlearn.analysis.paper.claims import Claim, describe_doubts
from structlearn.analysis.paper.comparison import Comparison
from structlearn.analysis.paper.notes import Note
from structlearn.analysis.paper.wording import count_seeds, name_scores
from structlearn.analysis.records.column_table import COLUMNS

_METHOD: Final = (
    "Speed-ups are paired by seed. Each curve is replaced by its isotonic regression, on which costs are interpolated. "
    "Two curves are compared at the baseline's final score, but at least three times their noise below the end of "
    "either fit. A seed that never arrives is compared at its own best score, and one that failed counts as the "
    "slowest other seed, both with at most 1. No speed-up is given unless most seeds arrive."
)


def build_speedups(
    comparison: Comparison, columns: Sequence[BaselineColumn], scores: Mapping[str, Sequence[str]]
) -> IntervalTable:
    """Compare the validation curves of each column's first score. Raises NothingToCompareError."""
    cost = comparison.options.x or "steps"
    compared = [compare_column(comparison, column, scores[column.label][0], cost) for column in columns]
    if not any(len(found.pairs) > 1 for found in compared):
        raise NothingToCompareError(
            f"there is no speed-up in {cost}, because the baseline and another row need curves with {cost} above 0; "
            f"that takes {COLUMNS[cost].needs}, or give another --x"
        )
    parts = [(found.column.label, [found]) for found in compared]
    if len(compared) > 1 and not comparison.is_ladder:
        parts.append((AGGREGATE, compared))
    shown, cells = [], []
    for label, part in parts:
        rows = [row for row in comparison.rows if all(row in found.pairs for found in part)]
        own = [{"setting": row, "column": label, "cost": cost} | _summarize_row(row, part) for row in rows]
        shown.append(_format_column(label or "Speed-up", own))
        cells += own
    numbers = pd.DataFrame(cells)
    counted = set.union(*(found.counted for found in compared))
    claims = [_claim_speedups(found, numbers, cost) for found in compared]
    caveats = describe_doubts(comparison, claims, with_unknown_devices=True)
    caveats += describe_left_out(comparison, columns, counted, table="speed-ups", needed=name_cost(cost))
    notes = [*_describe_table(compared, numbers, cost), *describe_lower_ends(compared), *caveats]
    notes += advise_on_cheaper_rows(comparison, compared, cost)
    if comparison.names.length_key:
        notes.append(Note.advice("paper --against tokens or steps gives the speed-ups between finished runs"))
    if numbers["at_first_evaluation"].any():
        notes.append(
            Note.advice("a speed-up with † is rough, as a run was there at its first evaluation; evaluate more often")
        )
    return IntervalTable(shown, numbers, notes)


def _claim_speedups(found: ColumnSpeedups, numbers: pd.DataFrame, cost: str) -> Claim:
    """Return the claim of one column. The baseline leads a row that has not arrived, and so has no number."""
    cells = numbers[numbers["column"] == found.column.label]
    leads = found.column.leads(dict(zip(cells["setting"], cells["speedup"].fillna(0) - 1, strict=True)))
    overall = numbers[numbers["column"] == AGGREGATE]  # each column enters the lead of an aggregate
    leads += found.column.leads(dict(zip(overall["setting"], overall["speedup"].fillna(1) - 1, strict=True)))
    tables = {run: table for run, table in found.tables.items() if run in found.counted}
    return Claim(found.column.label, found.score, cost, leads, tables)


def _summarize_row(row: str, part: Sequence[ColumnSpeedups]) -> dict[str, Any]:
    """Return a row's geometric mean over the seeds of one column, or of all."""
    logs = [log_speedups(found.pairs[row]) for found in part]
    speedup, low, high = np.exp(mean_and_limits(estimate_mean(logs))) if all(logs) else [math.nan] * 3
    pairs = [pair for found in part for pair in found.pairs[row]]
    target = part[0].sign * pd.Series([pair.target for pair in pairs]).mean()
    return {
        "speedup": speedup,
        "low": low,
        "high": high,
        "runs": len(pairs),
        "never": sum(not pair.arrived for pair in pairs),
        "at_first_evaluation": sum(pair.unresolved for pair in pairs) if all(logs) else 0,
        "score": part[0].score if len(part) == 1 else "",
        "baseline": name_baseline([found.column for found in part]),
        "target": target if len(part) == 1 else math.nan,
    }


def _format_column(heading: str, cells: Sequence[dict[str, Any]]) -> IntervalColumn:
    column = IntervalColumn("", heading)
    for cell in cells:
        arrived = cell["runs"] - cell["never"]
        text = MISSING if math.isnan(cell["speedup"]) else format_ratio(cell["speedup"])
        if cell["at_first_evaluation"]:
            text += "†"
        if cell["never"]:
            text = f"{text} ({arrived}/{cell['runs']})" if arrived else "never"
        column.estimates[cell["setting"]] = text
        if not math.isnan(cell["low"]):
            column.intervals[cell["setting"]] = f"[{format_ratio(cell['low'])}, {format_ratio(cell['high'])}]"
    return column


def format_ratio(ratio: float) -> str:
    """Return the text of a speed-up."""
    return f"{ratio:.2f}" if 0.1 <= ratio < 10 else f"{ratio:.{2 if ratio < 1 else 3}g}"


def note_ratios(numbers: pd.DataFrame) -> Note:
    """Say over which seeds the speed-ups of some cells are averaged."""
    if numbers["runs"].max() == 1:
        return Note.legend("Each cell shows a single seed.")
    interval = ", with 95 % confidence intervals" if (numbers["low"] * numbers["high"]).notna().any() else ""
    return Note.legend(f"Cells show the geometric mean over {count_seeds(numbers['runs'])}{interval}.")


def _describe_table(compared: Sequence[ColumnSpeedups], numbers: pd.DataFrame, cost: str) -> list[Note]:
    baseline, choice = note_baseline([found.column for found in compared])
    scores = name_scores((found.score for found in compared), "or").replace(" or validation ", " or ")
    has_noise = any(pair.margin for found in compared for pairs in found.pairs.values() for pair in pairs)
    margin = ", with a margin for noise" if has_noise else ""
    sentences = [
        Note.legend(f"Speed-up in {name_cost(cost)} to reach the final {scores} of {baseline}."),
        Note.legend(f"Values are read from the learning curves, not from finished runs{margin}."),
        note_ratios(numbers[numbers["score"] != ""]),
        choice,
    ]
    if numbers["never"].between(1, numbers["runs"] - 1).any():
        sentences.append(Note.legend("Parentheses give the number of seeds that reached the target."))
    if (numbers["never"] == numbers["runs"]).any():
        sentences.append(Note.legend("“Never” means that no seed reached the target."))
    if numbers["at_first_evaluation"].any():
        text = "A dagger marks a rough value, where a run had reached the target at its first evaluation."
        sentences.append(Note.legend(text))
    if any(has_first_training(found.column.runs) for found in compared):
        sentences.append(Note.legend("Costs include the training of the initial model."))
    return [*sentences, Note.detail(_METHOD)]
