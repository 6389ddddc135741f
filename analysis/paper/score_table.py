"""A paper's table: mean ± standard deviation of chosen scores, with the best of each column in bold."""

import math
from collections.abc import Iterator, Sequence
from dataclasses import replace
from functools import partial
from typing import Final

import numpy as np
import pandas as pd

from structlearn.analysis import formatting, grouping
from structlearn.analysis.evaluated_scores import advise_on_absent_score
from structlearn.analysis.first_training import (
    FIRST_TRAINING_COLUMNS,
    has_first_training,
    total_column,
)
from structlearn.analysis.metric_columns import (
    counterpart_on_test,
    find_column,
    logged_modes,
    metric_columns,
    metric_modes,
    results_on_test_sets,
)
from structlearn.analysis.paper.claims import Claim, Lead, claim_value, describe_doubts, leads_of
from structlearn.analysis.paper.column_scores import assign_scores
from structlearn.analysis.paper.comparison import COLUMN, ROW, Comparison, group_by_cell
from structlearn.analysis.paper.latex_floats import capitalize_first
from structlearn.analysis.paper.notes import Note, Place
from structlearn.analysis.paper.number_cells import MAX_DECIMALS, format_means, least_decimals_of
from structlearn.analysis.paper.planned_names import cell_name
from structlearn.analysis.paper.published_values import PlacedValues, place_published, source_marks
from structlearn.analysis.paper.text_table import ScoreTable, TableColumn
from structlearn.analysis.paper.time_to_score import Goal, claim_goal, goal_cost, parse_goals, spent_until
from structlearn.analysis.paper.unit_counts import UNIT_COUNTS, expand_widths
from structlearn.analysis.paper.wording import count_runs, name_scores, note_loss, note_means, spell_out
from structlearn.analysis.plots.drawing import metric_name
from structlearn.analysis.records.column_table import COLUMNS, RANK_SCORES, Column, Role, model_sizes, names_of
from structlearn.analysis.records.record_schema import COMMUNICATION, SELECTED_EPOCH, VARIANT
from structlearn.analysis.records.sweep_files import PublishedRow
from structlearn.analysis.report_options import OptionError, split_words, unknown_value_error
from structlearn.analysis.script_scores import describe_compared_scores
from structlearn.analysis.seed_statistics import summarize_by_setting
from structlearn.analysis.what_ran import count_with_names, list_names, loss_headings
from structlearn.arguments.exchange_labels import NO_EXCHANGE

_LOSSES: Final = ("train_loss", "valid_loss", "test_loss", *(name for name in RANK_SCORES if "_loss_" in name))
_MAX_NAMED_SCORES: Final = 3  # in a caption's title
_HEADINGS: Final = {
    "test_rmse": "test RMSE",
    "valid_rmse": "valid RMSE",
    "test_r2": "test R²",
    "valid_r2": "valid R²",
    "test_relative_l2": "test relative L2",
    "valid_relative_l2": "valid relative L2",
}


def build_table(comparison: Comparison, scores: str | Sequence[str]) -> ScoreTable:
    """Return the table of these scores, or of the default ones. Raises OptionError."""
    assigned = assign_scores(comparison, split_words(scores), "--score")
    asked = {block: _check_scores(comparison, names) for block, names in assigned.items()}
    goals = parse_goals(comparison)
    placed, unshown = place_published(comparison)
    scores_of = {block: asked[block] or _default_scores(comparison, block, placed) for block in comparison.tasks}
    unshown += _describe_unshown_scores(placed, scores_of)
    notes = list(map(Note.remark, unshown))
    placed = [values for values in placed if values.published.scores.keys() & scores_of[values.column]]
    rows, marks = _table_rows(comparison, placed), source_marks(placed)
    columns, numbers, gaps, claims = [], [], [], []
    for block, block_scores in scores_of.items():
        runs = comparison.finished[comparison.finished[COLUMN] == block]
        for score in block_scores:
            summary = _summarize_rows(runs[score], runs, rows).assign(column=block, score=score)
            beside = [values for values in placed if values.column == block and score in values.published.scores]
            if not beside and runs[score].isna().all() and runs[block_scores].notna().to_numpy().any():
                numbers.append(summary)
                advice = "--score DATA=NAME gives a data set its own score"
                notes.append(Note.advice(f"{block} has no {score}, and so no such column; {advice}"))
                continue
            heading, factor = heading_and_factor(comparison, block, score, comparison.finished[score])
            cells, bold = _format_score(
                comparison, block, score, summary, factor, counts_seeds=score == block_scores[0]
            )
            columns.append(TableColumn(block, capitalize_first(heading), cells, bold, is_score=True))
            claims.append(claim_value(comparison, block, score, _bold_leads(comparison, block, rows, bold)))
            if beside:
                published = _published_numbers(beside, score)
                name = "Published" if score == block_scores[0] else f"Publ. {heading}"
                cells = _published_cells(beside, score, rows, factor, marks)
                columns.append(TableColumn(block, name, cells, is_published=True))
                summary = summary.merge(published, on="setting", how="left")
            numbers.append(summary)
            gaps += _describe_gaps(runs, block, score)
        if goals:
            column, summary, unreached = _goal_column(comparison, block, goals[block], rows)
            columns.append(column)
            numbers.append(summary)
            notes += unreached
            claims.append(
                claim_goal(comparison, block, goals[block], _bold_leads(comparison, block, rows, column.bold))
            )
        if has_first_training(comparison.finished):
            for column, summary, claim in _total_columns(comparison, block, block_scores, goals, rows):
                columns.append(column)
                numbers.append(summary)
                claims.append(claim)
    long = pd.concat(numbers, ignore_index=True).rename(columns={"count": "seeds"})
    shown = list(dict.fromkeys(score for block_scores in scores_of.values() for score in block_scores))
    title, columns = _share_heading(comparison, columns, shown)
    sentences = [
        *_describe_means(comparison, title, columns, placed, shown),
        *_describe_columns(comparison, shown, marks, goals),
    ]
    claims = [replace(claim, shows_size=not set(shown).isdisjoint(model_sizes())) for claim in claims]
    sentences += [*_describe_ranks(comparison), *describe_doubts(comparison, claims), *comparison.notes, *gaps]
    long = long[list(dict.fromkeys(["setting", "column", "score", "mean", "std", "seeds", *long.columns]))]
    return ScoreTable([*_label_columns(comparison, rows), *columns], long, [*sentences, *notes])


def _format_score(
    comparison: Comparison, block: str, score: str, summary: pd.DataFrame, factor: float, *, counts_seeds: bool
) -> tuple[list[str], list[int]]:
    """Return the cells of a score's column, and its bold rows."""
    runs = comparison.finished[comparison.finished[COLUMN] == block]
    failed = _count_failed_seeds(comparison, block, summary["setting"].tolist())
    is_count, decimals = _is_scaled(find_column(runs, score)), least_decimals_of(runs, score)
    cells, bold = format_means(
        summary, factor, score_direction(runs, score), is_count=is_count, rivals=failed == 0, least_decimals=decimals
    )
    if counts_seeds:
        cells = list(map(_count_seeds, cells, summary["count"], failed, strict=True))
    return cells, bold


def _count_failed_seeds(comparison: Comparison, block: str, rows: list[str]) -> "pd.Series[int]":
    """Return how many seeds of each row diverged or stayed at chance. Its mean omits them, and so is never bold."""
    runs = comparison.runs[comparison.runs[COLUMN] == block]
    return grouping.is_excluded(runs).astype(int).groupby(runs[ROW]).sum().reindex(rows, fill_value=0)


def _count_seeds(cell: str, counted: float, omitted: int) -> str:
    return f"{cell} ({counted:.0f} of {counted + omitted:.0f})" if omitted and counted > 0 else cell


def _bold_leads(comparison: Comparison, block: str, rows: Sequence[str], bold: Sequence[int]) -> list[Lead]:
    return leads_of(comparison, block, [rows[position] for position in bold])


def _share_heading(
    comparison: Comparison, columns: list[TableColumn], scores: Sequence[str]
) -> tuple[str, list[TableColumn]]:
    """Return the caption's title and the columns. A heading that all data sets share is said once, as the title."""
    if len(comparison.tasks) > 1 and len({column.heading for column in columns}) == 1:
        return spell_out(columns[0].heading), [replace(column, block="", heading=column.block) for column in columns]
    return name_scores(scores) if len(scores) <= _MAX_NAMED_SCORES else "results", columns


def _describe_means(
    comparison: Comparison,
    title: str,
    columns: Sequence[TableColumn],
    placed: Sequence[PlacedValues],
    scores: Sequence[str],
) -> list[Note]:
    """Return the sentences with which the caption begins."""
    sentences = [
        Note.legend(f"{capitalize_first(title)}{comparison.subject}."),
        Note.legend(describe_compared_scores(comparison.runs, scores)),
        note_means(comparison.seeds, "cell"),
    ]
    if any(column.bold for column in columns):
        has_blocks = len({task.size for task in comparison.tasks.values() if task.length}) > 1
        place = "for each size and length" if has_blocks else "in each column"
        place = f" {place}" if sum(bool(column.bold) for column in columns) > 1 else ""
        sentences.append(Note.legend(f"{'Our' if placed else 'The'} best result{place} is bold."))
    return sentences


def _describe_columns(
    comparison: Comparison, scores: Sequence[str], marks: dict[str, str], goals: dict[str, Goal]
) -> list[Note]:
    """Return the sentences that say what a heading cannot."""
    sentences = []
    if marks:
        sources = "; ".join(
            f"{source.removesuffix('.') or 'an unnamed source'}{mark}" for source, mark in marks.items()
        )
        sentences.append(Note.legend(f"Published values are from {sources}."))
    if goals:
        reached = " or ".join(dict.fromkeys(f"a {name_scores([goal.score])} of {goal.text}" for goal in goals.values()))
        sentences.append(Note.legend(f"Costs to a goal are counted until the first evaluation with {reached}."))
    runs = comparison.finished
    if any(map(_is_loss, scores)):
        sentences.append(note_loss(group_by_cell(runs)))
    sentences += [Note.legend(column.meaning) for column in map(partial(find_column, runs), scores) if column]
    sentences += _describe_rank_epochs(runs, scores)
    costs = [score for score in scores if score in FIRST_TRAINING_COLUMNS] + [goal_cost(comparison)] * bool(goals)
    if has_first_training(runs) and costs:
        sentences.append(Note.legend("Totals include the training of the model from which a run starts."))
        unknown = runs[runs[[FIRST_TRAINING_COLUMNS[cost] for cost in costs]].isna().any(axis="columns")]
        if len(unknown):
            names = list_names(list(map(cell_name, unknown[ROW], unknown[COLUMN], strict=True)))
            text = (
                f"Runs in no total, because the cost of their first training has no record: {len(unknown)} ({names})."
            )
            sentences.append(Note.caveat(text, "The totals omit runs whose first training has no known cost."))
    return sentences


def _describe_rank_epochs(runs: pd.DataFrame, scores: Sequence[str]) -> list[Note]:
    """Return notes if the ranks' last scores stand beside those of an earlier epoch."""
    others = [score for score in scores if score not in RANK_SCORES and score.startswith(("valid_", "test_"))]
    if not others or RANK_SCORES.keys().isdisjoint(scores) or not (runs[SELECTED_EPOCH] < runs["epochs"]).any():
        return []
    return [
        Note.legend("The other scores are those of the epoch that validation has selected."),
        Note.advice("the ranks' scores are of the last step; --answer last shows the other scores at that step, too"),
    ]


def _table_rows(comparison: Comparison, placed: Sequence[PlacedValues]) -> list[str]:
    """Return the rows that have runs, then the variants without a final run, then what only others have run."""
    waiting = []
    if VARIANT in comparison.row_keys:
        shown = set(comparison.runs[VARIANT])
        waiting = [
            comparison.names.value(VARIANT, cell.variant) for cell in comparison.cells if cell.variant not in shown
        ]
    return list(dict.fromkeys([*comparison.rows, *waiting, *(values.row for values in placed)]))


def _summarize_rows(values: "pd.Series[float]", runs: pd.DataFrame, rows: list[str]) -> pd.DataFrame:
    return summarize_by_setting(values, runs[ROW]).reindex(rows).assign(setting=rows)


def _describe_gaps(runs: pd.DataFrame, block: str, score: str) -> list[Note]:
    rows, name = runs.loc[runs[score].isna(), ROW], metric_name(score)
    if rows.empty:
        return []
    counts = rows.value_counts(sort=False).items()
    text = " ".join(f"Runs of {cell_name(str(row), block)} without {name}: {count}." for row, count in counts)
    return [Note(text, Place.APPENDIX, doubt=f"{count_runs(len(rows), of=rows)} without {name_scores([score])}.")]


def _describe_unshown_scores(placed: Sequence[PlacedValues], scores_of: dict[str, list[str]]) -> list[str]:
    scores = [score for values in placed for score in values.published.scores if score not in scores_of[values.column]]
    if not scores:
        return []
    return [f"Published scores that are not shown, because the table has no such column: {list_names(scores)}."]


def _published_numbers(placed: Sequence[PlacedValues], score: str) -> pd.DataFrame:
    rows = []
    for values in placed:
        published = values.published
        rows.append((values.row, published.scores[score], published.spreads.get(score, math.nan), published.source))
    return pd.DataFrame(rows, columns=["setting", "published", "published_spread", "source"]).drop_duplicates()


def _published_cells(
    placed: Sequence[PlacedValues], score: str, rows: list[str], factor: float, marks: dict[str, str]
) -> list[str]:
    """Return the published values of each row. A cell may have several sources."""
    texts: dict[str, list[str]] = {}
    for values in placed:
        text = _format_published(values.published, score, factor)
        texts.setdefault(values.row, []).append(text + marks[values.published.source])
    return ["; ".join(dict.fromkeys(texts.get(row, [formatting.MISSING]))) for row in rows]


def _format_published(published: PublishedRow, score: str, factor: float) -> str:
    """Format a published value in our unit, but with its own digits. The last zeros of a count say nothing."""
    numbers = [factor * known[score] for known in (published.scores, published.spreads) if score in known]
    texts = [f"{number:,.7g}" for number in numbers]
    for position, stored in enumerate(published.decimals.get(score, [])[: len(numbers)]):
        decimals = stored - round(math.log10(factor))
        if not _is_scaled(COLUMNS.get(score)) and 0 < decimals <= MAX_DECIMALS:
            texts[position] = f"{numbers[position]:,.{decimals}f}"
    return " ± ".join(texts).replace("-", "−")


def _total_columns(
    comparison: Comparison, block: str, scores: Sequence[str], goals: dict[str, Goal], rows: list[str]
) -> Iterator[tuple[TableColumn, pd.DataFrame, Claim]]:
    """Yield each cost of a block once more, including the first training, with its numbers and its claim."""
    runs = comparison.finished[comparison.finished[COLUMN] == block]
    for cost in filter(FIRST_TRAINING_COLUMNS.__contains__, scores):
        totals = comparison.finished[cost] + comparison.finished[FIRST_TRAINING_COLUMNS[cost]]
        summary = _summarize_rows(totals[runs.index], runs, rows).assign(column=block, score=total_column(cost))
        heading, factor = heading_and_factor(comparison, block, cost, totals)
        direction, rivals = score_direction(runs, cost), _count_failed_seeds(comparison, block, rows) == 0
        cells, bold = format_means(summary, factor, direction, is_count=_is_scaled(COLUMNS[cost]), rivals=rivals)
        claim = claim_value(comparison, block, cost, _bold_leads(comparison, block, rows, bold))
        yield TableColumn(block, f"Total {heading}", cells, bold, is_score=True), summary, claim
    if goals:
        column, summary, _ = _goal_column(comparison, block, goals[block], rows, is_total=True)
        leads = _bold_leads(comparison, block, rows, column.bold)
        yield column, summary, claim_goal(comparison, block, goals[block], leads)


def _goal_column(
    comparison: Comparison, block: str, goal: Goal, rows: list[str], *, is_total: bool = False
) -> tuple[TableColumn, pd.DataFrame, list[Note]]:
    """Return the column of `--reach`, its numbers, and sentences on the runs that are not in its means.

    With `is_total`, the costs include the first training.
    """
    runs = comparison.runs[(comparison.runs[COLUMN] == block) & (comparison.runs["state"] == "done")]
    cost = goal_cost(comparison)
    direction = "min" if goal.score in _LOSSES else score_direction(runs, goal.score)
    # A run that failed to learn has not reached the goal, whatever it touched on its way.
    costs = spent_until(comparison, block, goal, cost, direction).reindex(runs.index, fill_value=math.inf)
    if is_total:
        costs = costs.mask(np.isfinite(costs), costs + runs[FIRST_TRAINING_COLUMNS[cost]])
    finite = costs.where(np.isfinite(costs))
    score = f"{total_column(cost) if is_total else cost} to {goal.score}={goal.value:g}"
    summary = _summarize_rows(finite, runs, rows).assign(column=block, score=score)
    summary["never"] = (costs == math.inf).groupby(runs[ROW]).sum().reindex(rows, fill_value=0)
    heading, factor = heading_and_factor(comparison, block, cost, finite)
    cells, bold = format_means(summary, factor, "min", is_count=_is_scaled(COLUMNS[cost]), rivals=summary["never"] == 0)
    for position, (reached, never) in enumerate(zip(summary["count"], summary["never"], strict=True)):
        if never:
            cells[position] = _count_seeds(cells[position], reached, never) if reached else "never"
    notes, unknown = [], "Runs without a known cost to the goal are left out."
    if any(" of " in cell for cell in cells):
        notes.append(Note.legend("Parentheses count the seeds that reached the goal; the means omit the others."))
    for reason, applies, doubt in (
        (f"that never reached {goal}", costs == math.inf, ""),
        (f"that have no known cost to {goal}", costs.isna(), unknown),
    ):
        names = [cell_name(row, block) for row in runs.loc[applies, ROW]]
        if names:
            notes.append(
                Note.caveat(f"Runs {reason}, and are in no mean of its cost: {count_with_names(names)}.", doubt)
            )
    heading = f"Total {heading}" if is_total else capitalize_first(heading)
    return TableColumn(block, f"{heading} to {goal.text}", cells, bold), summary, notes


def _check_scores(comparison: Comparison, scores: list[str]) -> list[str]:
    runs, known = comparison.finished, _known_scores(comparison)
    usual = (
        "test_accuracy",
        "test_loss",
        *metric_columns(runs),
        "valid_accuracy",
        "valid_loss",
        *(name for name, column in COLUMNS.items() if column.direction == "min" and not column.is_score),
        *UNIT_COUNTS,
        *RANK_SCORES,
    )
    scores = expand_widths(scores, known)
    for score in scores:
        if score not in known and score in names_of(Role.COST):
            raise OptionError(f"--score: the {score} of the runs are unknown; that needs {COLUMNS[score].needs}")
        if score not in known and score in RANK_SCORES:
            needs = f"{COLUMNS[score].needs}, with a {metric_name(RANK_SCORES[score][0])}"
            raise OptionError(f"--score: the runs have no {score}; that needs {needs}")
        if score not in known:
            error = unknown_value_error("--score", score, [name for name in usual if name in known], known)
            raise OptionError(f"{error}{advise_on_absent_score(comparison.loaded, runs, score)}")
    results = (score for block in comparison.tasks for score in _result_scores(comparison, block))
    if not scores and not any(score in known for score in results):
        raise OptionError(f"--score: the runs have no validation or test score; give one of {', '.join(known)}")
    return scores


def _result_scores(comparison: Comparison, block: str) -> list[str]:
    """Return the score on a column's test split, or else that on each named test set, or else the validation's."""
    task = comparison.tasks[block]
    errors = ["test_rmse"] if task.score_name == "loss" and not comparison.options.metric else []
    if errors and "test_rmse" in metric_columns(task.runs):
        return errors
    return results_on_test_sets(task.runs, [*errors, counterpart_on_test(task.chosen_by)]) or [task.tested]


def _default_scores(comparison: Comparison, block: str, placed: Sequence[PlacedValues]) -> list[str]:
    scores = _result_scores(comparison, block)
    if len(comparison.tasks) == 1 and grouping.differs(comparison.finished["parameters"]):
        scores.append("parameters")
    if len(comparison.tasks) == 1 and has_first_training(comparison.finished):
        scores.append("seconds")
    if comparison.options.x and COLUMNS[comparison.options.x].unit == "bytes":
        scores.append(comparison.options.x)
    elif comparison.cells and comparison.finished["bytes_sent"].any():
        scores.append("network_bytes" if comparison.finished["network_bytes"].notna().all() else "bytes_sent")
    known = _known_scores(comparison)
    for values in placed:
        if values.column == block:
            scores += [score for score in values.published.scores if score in known]
    return list(dict.fromkeys(scores))


def _known_scores(comparison: Comparison) -> list[str]:
    return [str(name) for name in comparison.finished.select_dtypes("number").dropna(axis="columns", how="all")]


def _is_loss(score: str) -> bool:
    return score.partition("_on_")[0] in _LOSSES


def score_direction(runs: pd.DataFrame, score: str) -> str:
    """Return whether the `min` or the `max` of a score is best; empty if that is unknown."""
    column = find_column(runs, score)
    if column and column.direction and not column.is_score:
        return column.direction
    if score in logged_modes(runs):
        return logged_modes(runs)[score]
    if _is_loss(score) and len(set(grouping.loss_identities(runs))) > 1:
        return ""
    return column.direction if column else metric_modes(runs).get(score.partition("_")[2], "")


def compared_scores(comparison: Comparison, label: str, table: ScoreTable) -> list[str]:
    """Return a column's scores that are no costs and have a known direction, or else its test score."""
    runs = comparison.runs[comparison.runs[COLUMN] == label]
    numbers = table.numbers[(table.numbers["column"] == label) & table.numbers["mean"].notna()]
    scores = []
    for name in numbers["score"].unique():
        known = find_column(runs, name)
        is_cost = known is not None and bool(known.direction) and not known.is_score
        if not is_cost and name in runs and score_direction(runs, name):
            scores.append(name)
    return scores or [comparison.tasks[label].tested]


def heading_and_factor(comparison: Comparison, block: str, score: str, values: "pd.Series[float]") -> tuple[str, float]:
    """Return a score's heading with its unit, and the factor that converts to that unit."""
    headings = _HEADINGS | loss_headings(comparison.tasks[block].runs)
    if score in headings:
        return headings[score], 1
    own, _, data = score.partition("_on_")
    if own in headings and score in comparison.names.evaluated:
        return f"{headings[own]} on {data}", 1
    column = find_column(comparison.runs, score)
    if column:
        return heading_with_unit(column, values)
    shown = formatting.column_format(score, comparison.names)
    return shown.heading, 100 if shown.write is formatting.format_percent else 1


def heading_with_unit(column: Column, values: "pd.Series[float]") -> tuple[str, float]:
    """Return the heading of an entry of `COLUMNS` in a unit that suits its values, and the factor to that unit."""
    suffix = {"bytes": "B", "s": "s"}.get(column.unit, "")
    if _is_scaled(column):
        units = [(1e9, "G"), (1e6, "M"), (1e3, "k")]
        if column is COLUMNS["tokens"]:
            units[0] = (1e9, "B")
        if column is COLUMNS["compute"]:
            units = [(1e21, "Z"), (1e18, "E"), (1e15, "P"), (1e12, "T"), *units]
        for unit, letter in units:
            if values[values > 0].median() >= unit:
                return f"{column.heading} ({letter}{suffix})", 1 / unit
    if suffix:
        return f"{column.heading} ({suffix})", 1
    return formatting.format_of(column).heading, 100 if column.unit == "fraction" else 1


def _is_scaled(column: Column | None) -> bool:
    """Return whether a column is a count that is shown in thousands, millions or billions."""
    return column is not None and column.unit in {"amount", "bytes"}


def _label_columns(comparison: Comparison, rows: list[str]) -> list[TableColumn]:
    """Return the rows' labels, and their ranks if these differ."""
    columns = [TableColumn("", "Setting", rows)]
    if VARIANT in comparison.row_keys:
        columns = [TableColumn("", comparison.names.headings.get(VARIANT, "Method"), rows)]
    if _has_rank_column(comparison):
        ranks = dict(zip(comparison.runs[ROW], comparison.runs["world_size"], strict=True))
        columns.append(TableColumn("", "Ranks", [str(ranks.get(row, formatting.MISSING)) for row in rows]))
    return columns


def _has_rank_column(comparison: Comparison) -> bool:
    runs = comparison.runs
    return grouping.differs(runs["world_size"]) and not grouping.varies_within(runs, "world_size", [ROW])


def _describe_ranks(comparison: Comparison) -> list[Note]:
    """Return the appendix's notes on the ranks, and on the exchanges as they have run."""
    runs, sentences = comparison.runs, []
    if runs["world_size"].max() > 1 and not _has_rank_column(comparison):
        sentences.append(f"Ranks: {_describe_values(runs, runs['world_size'].astype(str))}.")
    if COMMUNICATION in runs:
        exchanges = runs[COMMUNICATION].mask((runs[COMMUNICATION] == NO_EXCHANGE) & (runs["world_size"] == 1))
        if exchanges.notna().any():
            sentences.append(f"Communication: {_describe_values(runs, exchanges)}.")
    return list(map(Note.detail, sentences))


def _describe_values(runs: pd.DataFrame, values: "pd.Series[str]") -> str:
    """List the distinct values, each with the rows, the columns or else the cells that have it."""
    if not grouping.differs(values):
        return str(values.iloc[0])
    places = pd.Series(list(map(cell_name, runs[ROW], runs[COLUMN], strict=True)), index=runs.index)
    for key in (COLUMN, ROW):
        if values.groupby(runs[key]).nunique(dropna=False).max() == 1:
            places = runs[key]
    separator = "; " if places.str.contains(",").any() else ", "
    parts = []
    for value, where in places.groupby(values, sort=False):
        names = separator.join(where.unique())
        parts.append(str(value) if str(value).lower().startswith(f"{names.lower()} ") else f"{value} ({names})")
    return "; ".join(parts)
