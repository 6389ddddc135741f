"""A paper's table: mean ± standard deviation of chosen scores, with the best of each column in bold."""

from __future__ import annotations

import itertools
import math
import re
from dataclasses import dataclass, field, replace
from functools import partial
from typing import TYPE_CHECKING, Final

import numpy as np
import pandas as pd

from structlearn.analysis import formatting, grouping
from structlearn.analysis.html_report.report_options import OptionError, unknown_value_error
from structlearn.analysis.metric_columns import logged_modes, metric_columns, metric_modes
from structlearn.analysis.paper.comparison import COLUMN, ROW, cell_name, split_words
from structlearn.analysis.paper.latex_floats import capitalize_first, write_float
from structlearn.analysis.plots.drawing import metric_name
from structlearn.analysis.records.record_schema import COMMUNICATION, VARIANT
from structlearn.analysis.script_scores import describe_compared_scores
from structlearn.analysis.seed_statistics import summarize_by_setting
from structlearn.analysis.table_writers import csv_text, escape_tex, tex_row
from structlearn.analysis.what_ran import OPTIMIZER_COLUMN, describe_loss, loss_headings
from structlearn.arguments.exchange_labels import NO_EXCHANGE

if TYPE_CHECKING:
    from collections.abc import Sequence
    from pathlib import Path

    from structlearn.analysis.paper.comparison import Comparison

_SIZES: Final = ("parameters", "flops")
_COSTS: Final = (*_SIZES, "seconds", "inference_ms", "inference_batch_ms")
_LOSSES: Final = ("train_loss", "valid_loss", "test_loss")
_GROUP_OPTIMIZER: Final = re.compile(r"config\.optimizer\.groups\.\d+\.name")
_HEADINGS: Final = {
    "seconds": "time (s)",
    "test_rmse": "test RMSE",
    "valid_rmse": "valid RMSE",
    "test_r2": "test R²",
    "valid_r2": "valid R²",
}
_MAX_DECIMALS: Final = 6
_COLUMN_CHARS: Final = 50
_PAGE_CHARS: Final = 104
"""The characters of a 9-point font that fit into a column of 8 cm, and into two; a gap counts as two."""


@dataclass(frozen=True)
class TableColumn:
    """A column as text. Neighbors with the same `block` share it as an upper heading; `bold` has row positions."""

    block: str
    heading: str
    cells: list[str]
    bold: list[int] = field(default_factory=list)
    is_score: bool = False


@dataclass(frozen=True)
class ScoreTable:
    """The columns of a table, the first with the rows' labels; their `numbers` in long form; and the caption."""

    columns: list[TableColumn]
    numbers: pd.DataFrame
    caption: str

    @property
    def warnings(self) -> list[str]:
        """A warning if it will not fit a page."""
        if self._width() <= _PAGE_CHARS:
            return []
        return ["the table is probably wider than a page; choose fewer with --score or --only, or shorten with --label"]

    def as_text(self) -> pd.DataFrame:
        """Return the cells under their headings."""
        headings = [f"{column.block}: {column.heading}" if column.block else column.heading for column in self.columns]
        return pd.DataFrame([column.cells for column in self.columns], index=headings).T

    def write(self, file: Path) -> list[Path]:
        """Write the float and, beside it, the numbers as CSV; return both paths."""
        body = [r"\small", r"\setlength{\tabcolsep}{4pt}", rf"\begin{{tabular}}{{l{'r' * (len(self.columns) - 1)}}}"]
        body += [r"\toprule", *self._block_headings()]
        body += [tex_row([escape_tex(column.heading) for column in self.columns]), r"\midrule"]
        for row in range(len(self.columns[0].cells)):
            body.append(tex_row([_tex_cell(column, row) for column in self.columns]))
        body += [r"\bottomrule", r"\end{tabular}"]
        write_float(file, "table", body, self.caption, wide=self._width() > _COLUMN_CHARS)
        file.with_suffix(".csv").write_text(csv_text(self.numbers), encoding="utf-8", newline="\n")
        return [file, file.with_suffix(".csv")]

    def _width(self) -> int:
        width = 0
        for block, columns in itertools.groupby(self.columns, lambda column: column.block):
            below = sum(2 + max(map(len, [column.heading, *column.cells])) for column in columns)
            width += max(below, 2 + len(block))
        return width

    def _block_headings(self) -> list[str]:
        headings, rules, first = [], [], 1
        for block, columns in itertools.groupby(self.columns, lambda column: column.block):
            count = len(list(columns))
            headings.append(rf"\multicolumn{{{count}}}{{c}}{{{escape_tex(block)}}}")
            if block:
                rules.append(rf"\cmidrule(lr){{{first}-{first + count - 1}}}")
            first += count
        return [tex_row(headings), " ".join(rules)] if rules else []


def build_table(comparison: Comparison, scores: str | Sequence[str]) -> ScoreTable:
    """Return the table of these scores, or of the default ones. Raises OptionError."""
    asked, rows = _check_scores(comparison, split_words(scores)), comparison.rows
    columns, numbers, gaps = [], [], []
    for block in comparison.tasks:
        runs = comparison.finished[comparison.finished[COLUMN] == block]
        for score in asked or _default_scores(comparison, block):
            summary = summarize_by_setting(runs[score], runs[ROW]).reindex(rows)
            columns.append(_score_column(comparison, block, score, summary, _direction(runs, score)))
            numbers.append(summary.assign(setting=rows, column=block, score=score))
            for row, count in runs.loc[runs[score].isna(), ROW].value_counts(sort=False).items():
                gaps.append(f"Runs of {cell_name(str(row), block)} without {metric_name(score)}: {count}.")
    title = "Results"
    if len(comparison.tasks) > 1 and len({column.heading for column in columns}) == 1:
        title = columns[0].heading  # said once in the caption, not above each column
        columns = [replace(column, block="", heading=column.block) for column in columns]
    sentences = [f"{title}{comparison.subject}: {formatting.describe_spread(comparison.seeds)}."]
    if any(column.bold for column in columns):
        sentences.append("The best mean of a column is bold.")
    long = pd.concat(numbers, ignore_index=True).rename(columns={"count": "seeds"})
    if long["score"].isin(_LOSSES).any():
        sentences.append(describe_loss(comparison.finished))
    sentences += [describe_compared_scores(comparison.runs), *_describe_what_ran(comparison), *comparison.notes, *gaps]
    long = long[["setting", "column", "score", "mean", "std", "seeds"]]
    return ScoreTable([*_label_columns(comparison), *columns], long, " ".join(sentences))


def _check_scores(comparison: Comparison, scores: list[str]) -> list[str]:
    runs = comparison.finished
    known = [str(name) for name in runs.select_dtypes("number").dropna(axis="columns", how="all")]
    usual = ("test_accuracy", "test_loss", *metric_columns(runs), "valid_accuracy", "valid_loss", *_COSTS)
    for score in scores:
        if score not in known:
            raise unknown_value_error("--score", score, [name for name in usual if name in known], known)
    if not scores and not any(task.tested in known for task in comparison.tasks.values()):
        raise OptionError(f"--score: the runs have no validation or test score; give one of {', '.join(known)}")
    return scores


def _default_scores(comparison: Comparison, block: str) -> list[str]:
    task = comparison.tasks[block]
    scores = [task.tested]
    if task.score_name == "loss" and "test_rmse" in metric_columns(task.runs):
        scores = ["test_rmse"]
    if len(comparison.tasks) == 1 and grouping.differs(comparison.finished["parameters"]):
        scores.append("parameters")
    return scores


def _direction(runs: pd.DataFrame, score: str) -> str:
    """Return whether the `min` or the `max` of a score is best; empty if that is unknown."""
    if score in _COSTS:
        return "min"
    if score in logged_modes(runs):
        return logged_modes(runs)[score]
    if score in _LOSSES:
        return "" if len(set(grouping.loss_identities(runs))) > 1 else "min"
    modes = {"accuracy": "max", "top5_accuracy": "max", "task_loss": "min"} | metric_modes(runs)
    return "max" if score == "samples_per_second" else modes.get(score.partition("_")[2], "")


def _score_column(comparison: Comparison, block: str, score: str, summary: pd.DataFrame, direction: str) -> TableColumn:
    """Format the `mean` and `std` of each row. Means that look equal are all bold, unless no row is worse."""
    heading, factor = _heading_and_factor(comparison, block, score)
    means, spreads = factor * summary["mean"].to_numpy(), factor * summary["std"].to_numpy()
    style = _number_style(means, spreads, is_count=score in _SIZES)
    cells = []
    for mean, spread in zip(means, spreads, strict=True):
        text = formatting.MISSING if math.isnan(mean) else format(mean, style).replace("-", "−")
        if math.isfinite(spread) and (spread or score not in _SIZES):
            text += f" ± {spread:{style}}"
        cells.append(text)
    shown = pd.Series([float(format(mean, style).replace(",", "")) for mean in means])
    bold = []
    if direction and grouping.differs(shown.dropna()):
        bold = np.flatnonzero(shown == shown.agg(direction)).tolist()
    return TableColumn(block, capitalize_first(heading), cells, bold, is_score=True)


def _heading_and_factor(comparison: Comparison, block: str, score: str) -> tuple[str, float]:
    """Return a score's heading with its unit, and the factor that converts to that unit."""
    column = formatting.column_format(score, comparison.names)
    headings = _HEADINGS | loss_headings(comparison.tasks[block].runs)
    if score in headings:
        return headings[score], 1
    if score in _SIZES:
        for unit, letter in ((1e9, "G"), (1e6, "M"), (1e3, "k")):
            if comparison.finished[score].median() >= unit:
                return f"{column.heading} ({letter})", 1 / unit
    return column.heading, 100 if column.write is formatting.format_percent else 1


def _number_style(means: np.ndarray, spreads: np.ndarray, *, is_count: bool) -> str:
    """Return one format for a column: three digits of its typical mean, and at least one of its typical spread."""
    decimals = _decimals_for(means, 3)
    if not is_count:
        decimals = max(decimals, _decimals_for(spreads, 1))
    return f",.{decimals}f" if decimals <= _MAX_DECIMALS else ".2e"


def _decimals_for(values: np.ndarray, digits: int) -> int:
    sizes = np.abs(values[np.isfinite(values) & (values != 0)])
    if not len(sizes):
        return 0
    typical = np.quantile(sizes, 0.5, method="lower")
    return max(0, digits - 1 - math.floor(math.log10(typical)))


def _tex_cell(column: TableColumn, row: int) -> str:
    text = escape_tex(column.cells[row])
    spread = max((cell.partition(" ± ")[2] for cell in column.cells), key=len)
    if column.is_score and spread and "±" not in column.cells[row]:
        text += rf"\phantom{{ $\pm$ {spread}}}"  # aligns the means
    text = text.replace(r" $\pm$ ", r"\,$\pm$\,")
    return rf"\textbf{{{text}}}" if row in column.bold else text


def _label_columns(comparison: Comparison) -> list[TableColumn]:
    """Return the rows' labels, and their ranks if these differ."""
    columns = [TableColumn("", "Setting", comparison.rows)]
    if VARIANT in comparison.row_keys:
        columns = [TableColumn("", comparison.names.headings.get(VARIANT, "Method"), comparison.rows)]
    if _has_rank_column(comparison):
        ranks = comparison.runs.drop_duplicates(ROW)["world_size"]
        columns.append(TableColumn("", "Ranks", list(map(str, ranks))))
    return columns


def _has_rank_column(comparison: Comparison) -> bool:
    runs = comparison.runs
    return grouping.differs(runs["world_size"]) and not grouping.varies_within(runs, "world_size", [ROW])


def _describe_what_ran(comparison: Comparison) -> list[str]:
    """Return sentences with the optimizers, ranks and exchanges that the table's labels do not show."""
    runs, sentences = comparison.runs, []
    if OPTIMIZER_COLUMN in runs and OPTIMIZER_COLUMN not in comparison.row_keys:
        optimizers = runs[OPTIMIZER_COLUMN].map(lambda name: comparison.names.value(OPTIMIZER_COLUMN, name))
        optimizers = optimizers.mask(runs[OPTIMIZER_COLUMN].isna())
        if grouping.differs(optimizers):
            optimizers = optimizers.mask(optimizers == runs[ROW])
        if optimizers.notna().any():
            sentences.append(f"Optimizer: {_describe_values(runs, optimizers)}.")
    for key in filter(_GROUP_OPTIMIZER.fullmatch, map(str, runs.columns)):
        if runs[key].notna().any():
            optimizers = runs[key].map(partial(comparison.names.value, key)).mask(runs[key].isna())
            sentences.append(f"Optimizer of some parameters: {_describe_values(runs, optimizers)}.")
    if runs["world_size"].max() > 1 and not _has_rank_column(comparison):
        sentences.append(f"Ranks: {_describe_values(runs, runs['world_size'].astype(str))}.")
    if COMMUNICATION in runs:
        exchanges = runs[COMMUNICATION].mask((runs[COMMUNICATION] == NO_EXCHANGE) & (runs["world_size"] == 1))
        if exchanges.notna().any():
            sentences.append(f"Communication: {_describe_values(runs, exchanges)}.")
    return sentences


def _describe_values(runs: pd.DataFrame, values: pd.Series[str]) -> str:
    """List the distinct values, each with the rows, the columns or else the cells that have it."""
    if not grouping.differs(values):
        return str(values.iloc[0])
    places = pd.Series(list(map(cell_name, runs[ROW], runs[COLUMN])), index=runs.index)
    for key in (COLUMN, ROW):
        if values.groupby(runs[key]).nunique(dropna=False).max() == 1:
            places = runs[key]
    separator = "; " if places.str.contains(",").any() else ", "
    parts = []
    for value, where in places.groupby(values, sort=False):
        names = separator.join(where.unique())
        parts.append(str(value) if str(value).lower().startswith(f"{names.lower()} ") else f"{value} ({names})")
    return "; ".join(parts)
