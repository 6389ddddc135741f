"""What the table of speed-ups says of the rows that are sooner than the baseline, but end worse."""

import shlex
from collections.abc import Sequence
from decimal import ROUND_FLOOR, Context

import numpy as np

from structlearn.analysis.compare.speedups import SeedSpeedup, log_speedups
from structlearn.analysis.paper.baseline.column_speedups import ColumnSpeedups
from structlearn.analysis.paper.comparison import COLUMN, Comparison
from structlearn.analysis.paper.notes import Note
from structlearn.analysis.paper.planned_names import cell_name
from structlearn.analysis.paper.wording import name_scores
from structlearn.analysis.report_options import split_words
from structlearn.analysis.what_ran import list_names


def describe_lower_ends(compared: Sequence[ColumnSpeedups]) -> list[Note]:
    """Return a note on the rows that are faster short of the noise, and end worse at each seed."""
    worse = [
        (cell_name(row, found.column.label), found.score)
        for found in compared
        for row, pairs in found.pairs.items()
        if sum(log_speedups(pairs).values()) > 0 and _ends_worse(pairs)
    ]
    if not worse:
        return []
    names, score = [name for name, _ in worse], name_scores((score for _, score in worse), "or")
    text = f"Ending with a worse {score} than the baseline at each seed: {list_names(names, len(names))}."
    return [Note.caveat(text, f"Some methods that are faster end with a worse {score} than the baseline.")]


def advise_on_cheaper_rows(comparison: Comparison, compared: Sequence[ColumnSpeedups], cost: str) -> list[Note]:
    """Name the options that compare the rows without a number, if these were sooner at their own best scores."""
    names, goals = [], {}
    for found in compared:
        cheaper = [row for row, pairs in found.pairs.items() if not log_speedups(pairs) and _is_mostly_sooner(pairs)]
        if cheaper:
            names += [cell_name(row, found.column.label) for row in cheaper]
            reached = np.nanmin([pair.shared for row in cheaper for pair in found.pairs[row]])
            goals[found.column.label] = _format_goal(found.score, found.sign, reached)
    if not names:
        return []
    values = []
    for label, task in comparison.tasks.items():  # `--reach` takes a value for each column
        sign = 1 if task.high else -1
        scores = comparison.finished.loc[comparison.finished[COLUMN] == label, task.chosen_by]
        worst = (sign * scores).min() if scores.notna().any() else 0
        values.append(goals.get(label) or _format_goal(task.chosen_by, sign, worst))
    given = split_words(comparison.options.reach, distinct=False)
    if given == values:
        return []
    options = shlex.join(["--reach", ",".join(values), "--x", cost])
    action = "replace this call's --reach by" if given else "repeat this call with"
    return [
        Note.advice(
            f"there is no speed-up for {list_names(names)}, which costs less but ends worse than the baseline; to "
            f"compare them at a score that both reach, {action} {options}"
        )
    ]


def _ends_worse(pairs: Sequence[SeedSpeedup]) -> bool:
    is_level_somewhere = any(pair.lead >= 0 for pair in pairs)  # a failed seed has no lead, and is worse
    return any(pair.margin for pair in pairs) and not is_level_somewhere


def _is_mostly_sooner(pairs: Sequence[SeedSpeedup]) -> bool:
    return 2 * sum(pair.ratio > 1 for pair in pairs) > len(pairs)


def _format_goal(score: str, sign: int, reached: float) -> str:
    """Return a value of `--reach` with four digits, which is no better than a point of a curve."""
    rounded = Context(prec=4, rounding=ROUND_FLOOR).create_decimal(float(reached))
    return f"{score}={sign * float(rounded):g}"
