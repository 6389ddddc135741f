"""A paper's table of speed-ups between finished runs, as Wen et al. 2025 compare optimizers.

A speed-up is the length that the baseline needs for a run's final score, over that run's own length.
"""

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Any, Final

import numpy as np
import pandas as pd

from structlearn.analysis import grouping
from structlearn.analysis.compare.mean_estimates import estimate_mean, mean_and_limits
from structlearn.analysis.compare.needed_length import Bound, FinishedRuns, NeededLength
from structlearn.analysis.compare.speedups import SeedSpeedup, log_speedups
from structlearn.analysis.first_training import has_first_training
from structlearn.analysis.formatting import MISSING
from structlearn.analysis.metric_columns import higher_is_better
from structlearn.analysis.paper.baseline.columns import (
    BaselineColumn,
    NothingToCompareError,
    describe_left_out,
    name_baseline,
    note_baseline,
)
from structlearn.analysis.paper.baseline.interval_table import IntervalColumn, IntervalTable
from structlearn.analysis.paper.baseline.speedup_table import format_ratio, note_ratios
from structlearn.analysis.paper.claims import Claim, describe_doubts
from structlearn.analysis.paper.comparison import COLUMN, ROW, Comparison
from structlearn.analysis.paper.notes import Note
from structlearn.analysis.paper.run_lengths import read_lengths
from structlearn.analysis.paper.wording import name_scores
from structlearn.analysis.what_ran import list_names

_METHOD: Final = (
    "Speed-ups between finished runs (Wen et al. 2025) are paired by seed. The baseline's final score is interpolated "
    "on a monotone cubic in the logarithm of its length, between its runs of the same size, and never extrapolated. "
    "Each interval is Student's, widened to include that of a power law through the same runs. If the baseline does "
    "not improve with each length, the least length with a score counts. A seed that failed counts as the slowest "
    "other seed, with at most 1."
)
_MAX_REPEATED_WORDS: Final = 2  # of a baseline's name that a sentence says twice


@dataclass
class _Cell:
    """The seeds of a row in one column, and whether the ratios of some are only bounds."""

    pairs: list[SeedSpeedup] = field(default_factory=list)
    bounds: list[Bound] = field(default_factory=list)
    errors: list[float] = field(default_factory=list)
    """The factors by which a power law in place of the cubic changes the ratios."""
    runs: list[str] = field(default_factory=list)

    @property
    def bound(self) -> str:
        """Which way the seeds' mean is only a bound: nothing, one sign, or both."""
        return "".join(sorted(set(self.bounds)))

    @property
    def failed(self) -> int:
        return sum(not pair.arrived for pair in self.pairs)

    @property
    def estimate(self) -> list[float]:
        """The geometric mean of the ratios, and its interval. NaN if most seeds failed, or if bounds contradict."""
        logs = log_speedups(self.pairs)
        if not logs or len(self.bound) > 1:
            return [math.nan] * 3
        mean, low, high = np.exp(mean_and_limits(estimate_mean([logs])))
        # With little noise, the error of the interpolation is larger than that of the mean.
        pairs = [replace(pair, ratio=pair.ratio * error) for pair, error in zip(self.pairs, self.errors, strict=True)]
        _, other_low, other_high = np.exp(mean_and_limits(estimate_mean([log_speedups(pairs)])))
        return [mean, np.minimum(low, other_low), np.maximum(high, other_high)]

    @property
    def gain(self) -> float:
        """Positive if the row is shown as ahead of the baseline, and negative if as behind it."""
        if 2 * self.failed >= len(self.pairs):
            return -1
        gain = self.estimate[0] - 1
        if math.isnan(gain) or (self.bound == ">" and gain < 0) or (self.bound == "<" and gain > 0):
            return 0
        return {">": 1, "<": -1}.get(self.bound, gain)


def build_finished_speedups(
    comparison: Comparison, columns: Sequence[BaselineColumn], scores: Mapping[str, Sequence[str]], *, cost: str
) -> IntervalTable:
    """Compare the first score of each column with the baseline's at all lengths. Raises NothingToCompareError."""
    lengths, is_counted = read_lengths(comparison, cost)
    shown, rows, claims, compared, counted, uneven = [], [], [], [], set[str](), []
    is_straight = False
    for label, task in comparison.tasks.items():
        of_size = [column for column in columns if comparison.tasks[column.label].size == task.size]
        if not of_size:
            continue
        column, score = _find_column(comparison, label, of_size), scores[label][0]
        sign = 1 if higher_is_better(column.runs, score) else -1
        baselines = _read_baselines(of_size, lengths, score, sign)
        if not all(runs.improves for runs in baselines.values()):
            uneven.append(task.size)
        is_straight |= max((len(runs.points) for runs in baselines.values()), default=0) == 2
        cells = _compare_runs(column, baselines, lengths, score, sign)
        place = {"column": label, "cost": cost}
        facts = {"score": score, "baseline": name_baseline(of_size)}
        rows += [{"setting": row} | place | _summarize(cell, facts) for row, cell in cells.items()]
        shown.append(_format_column(label, cells))
        runs = [run for cell in cells.values() for run in cell.runs]
        leads = column.leads({row: cell.gain for row, cell in cells.items()})
        claims.append(Claim(label, score, cost, leads, dict.fromkeys(runs)))
        compared.append((column, cells))
        counted.update(runs)
    if all(cells.keys() <= {column.baseline} for column, cells in compared):
        raise NothingToCompareError(
            "there are no speed-ups between finished runs, because no other row has finished with a score, a size and "
            "a seed of the baseline; train them with the same sizes and seeds"
        )
    numbers = pd.DataFrame(rows)
    notes = _describe_table(columns, numbers, cost)
    notes += _describe_marks([cell for _, cells in compared for cell in cells.values()])
    notes += [*_describe_dashes(comparison, compared), Note.detail(_METHOD)]
    if uneven:
        where = f" ({list_names(uneven, len(uneven))})" if any(uneven) else ""
        text = f"At some seeds, a longer run of the baseline ends no better than a shorter one{where}."
        notes.append(Note.caveat(text, "The baseline does not always improve with the length of its training."))
    if is_straight and (numbers["speedup"].dropna() != 1).any():
        text = "The baseline has only two lengths, and a straight line between them overstates a speed-up."
        notes.append(Note.caveat(text, "The baseline has only two lengths, so the interpolation is optimistic."))
    if not is_counted:
        notes.append(Note.detail(f"The {cost} are those of the scripts' key, as not all runs have logged them."))
    if has_first_training(comparison.finished):
        notes.append(Note.legend("Costs include the training of the initial model."))
    notes = [*describe_doubts(comparison, claims), *notes]
    paired, name = [column for column, _ in compared], "speed-ups between finished runs"
    notes += describe_left_out(comparison, paired, counted, table=name, needed=f"score or {cost}")
    return IntervalTable(shown, numbers, notes)


def _find_column(comparison: Comparison, label: str, of_size: Sequence[BaselineColumn]) -> BaselineColumn:
    """Return a column with its baseline. At a length that the baseline lacks, it is that of another length."""
    for column in of_size:
        if column.label == label:
            return column
    runs = comparison.runs[comparison.runs[COLUMN] == label]
    if runs["seed"].isna().all():
        runs = runs.assign(seed=0)
    return BaselineColumn(label, runs.assign(group=runs[ROW]), of_size[0].baseline, of_size[0].candidates)


def _read_baselines(
    of_size: Sequence[BaselineColumn], lengths: "pd.Series[float]", score: str, sign: int
) -> dict[int, FinishedRuns]:
    """Return the baseline's finished runs of one size, by their seed."""
    points: dict[int, list[tuple[float, float]]] = {}
    for column in of_size:
        runs = column.runs[grouping.is_averaged(column.runs) & (column.runs[ROW] == column.baseline)]
        for seed, length, value in zip(runs["seed"], lengths[runs.index], runs[score], strict=True):
            if math.isfinite(length) and math.isfinite(value):
                points.setdefault(seed, []).append((length, sign * value))
    return {seed: FinishedRuns(sorted(found)) for seed, found in points.items()}


def _compare_runs(
    column: BaselineColumn, baselines: Mapping[int, FinishedRuns], lengths: "pd.Series[float]", score: str, sign: int
) -> dict[str, _Cell]:
    """Return the cell of each row that shares a seed with the baseline."""
    runs = column.runs[(column.runs["state"] == "done") & column.runs["seed"].isin(list(baselines))]
    cells: dict[str, _Cell] = {}
    values = (
        runs["run"],
        runs[ROW],
        runs["seed"],
        grouping.is_averaged(runs),
        lengths.reindex(runs.index),
        runs[score],
    )
    for run, row, seed, has_learned, length, value in zip(*values, strict=True):
        needed = NeededLength(length)
        if not has_learned and row != column.baseline:
            pair = SeedSpeedup(seed)
        elif not (has_learned and math.isfinite(length) and math.isfinite(value)):
            continue
        elif row == column.baseline:
            pair = SeedSpeedup(seed, 1.0, arrived=True, target=value)
        else:
            needed = baselines[seed].length_to(sign * value)
            pair = SeedSpeedup(seed, needed.length / length, arrived=True, target=value)
        cell = cells.setdefault(row, _Cell())
        cell.pairs.append(pair)
        cell.bounds.append(needed.bound)
        cell.errors.append(needed.error)
        cell.runs.append(run)
    return cells


def _summarize(cell: _Cell, facts: Mapping[str, str]) -> dict[str, Any]:
    """Return a cell's numbers, as `speedup.csv` names them. A bound is no `speedup`, but its `low` or its `high`."""
    speedup, low, high = cell.estimate
    if cell.bound:
        speedup, low, high = (
            math.nan,
            speedup if cell.bound == ">" else math.nan,
            speedup if cell.bound == "<" else math.nan,
        )
    targets = [pair.target for pair in cell.pairs if pair.arrived]
    return {
        "speedup": speedup,
        "low": low,
        "high": high,
        "runs": len(cell.pairs),
        "never": cell.failed,
        "at_first_evaluation": cell.bounds.count("<"),
        **facts,
        "target": np.mean(targets) if targets else math.nan,
    }


def _format_column(heading: str, cells: Mapping[str, _Cell]) -> IntervalColumn:
    column = IntervalColumn("", heading)
    for row, cell in cells.items():
        speedup, low, high = cell.estimate
        text = MISSING if math.isnan(speedup) else f"{cell.bound} {format_ratio(speedup)}".strip()
        learned = len(cell.pairs) - cell.failed
        if cell.failed:
            text = f"{text} ({learned}/{len(cell.pairs)})" if learned else "failed"
        column.estimates[row] = text
        if not cell.bound and not math.isnan(low):
            column.intervals[row] = f"[{format_ratio(low)}, {format_ratio(high)}]"
    return column


def _describe_table(columns: Sequence[BaselineColumn], numbers: pd.DataFrame, cost: str) -> list[Note]:
    (baseline, choice), scores = note_baseline(columns), name_scores(numbers["score"], "or")
    subject = baseline if len(baseline.split()) <= _MAX_REPEATED_WORDS else "the baseline"
    title = (
        f"Speed-up over {baseline}: the number of {cost} that {subject} needs to reach a method's final {scores}, "
        f"divided by the number that the method used. The baseline is interpolated between its finished runs."
    )
    return [Note.legend(title), note_ratios(numbers), choice]


def _describe_marks(cells: Sequence[_Cell]) -> list[Note]:
    """Explain the signs, the parentheses and the word `failed`, as far as the table has them."""
    notes = []
    bounds = {cell.bound for cell in cells if not math.isnan(cell.estimate[0])}
    signs = " or ".join(sign for sign in "><" if sign in bounds)
    if signs:
        notes.append(Note.legend(f"Values with {signs} are bounds, because nothing is extrapolated."))
        text = (
            "a speed-up with > or < is a bound, and has no interval; for a number, train the baseline longer or shorter"
        )
        notes.append(Note.advice(text))
    if any(0 < cell.failed < len(cell.pairs) for cell in cells):
        notes.append(Note.legend("Parentheses give the number of seeds that learned."))
    if any(cell.failed == len(cell.pairs) for cell in cells):
        notes.append(Note.legend("“Failed” means that every seed diverged or did no better than chance."))
    return notes


def _describe_dashes(
    comparison: Comparison, compared: Sequence[tuple[BaselineColumn, Mapping[str, _Cell]]]
) -> list[Note]:
    """Give each reason for which a cell of the table has a dash."""
    tasks = [comparison.tasks[column.label] for column, _ in compared]
    # Sizes share the columns of their lengths, so a length that one of them lacks has a dash in each of its rows.
    has_gaps = len(tasks) < len({task.size for task in tasks}) * len({task.length for task in tasks})
    lacks_baseline = any(column.baseline not in cells for column, cells in compared)
    lacks_method = any(set(comparison.rows) - {column.baseline, *cells} for column, cells in compared)
    all_cells = [cell for _, cells in compared for cell in cells.values()]
    reasons = []
    if has_gaps or lacks_method:
        reasons.append("there is no run to compare")
    if any(len(cell.pairs) / 2 <= cell.failed < len(cell.pairs) for cell in all_cells):
        reasons.append("at most half of the seeds learned")
    if any(len(cell.bound) > 1 for cell in all_cells):
        reasons.append("the seeds lie beyond both ends of the baseline's runs")
    sentences = []
    if lacks_baseline:
        sentences.append("A dash in the baseline's row means that its runs of that length are missing or left out.")
    if reasons:
        sentences.append(f"{'Any other' if lacks_baseline else 'A'} dash means that {', or that '.join(reasons)}.")
    return list(map(Note.legend, sentences))
