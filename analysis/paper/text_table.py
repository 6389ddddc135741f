"""A table of formatted cells with its caption and its numbers, for LaTeX, a terminal and the report."""

import itertools
from dataclasses import dataclass, field
from functools import cached_property
from pathlib import Path
from typing import Final

import pandas as pd

from structlearn.analysis.paper.latex_floats import float_text
from structlearn.analysis.paper.notes import Note, Place, compose_caption, texts_for
from structlearn.analysis.table_writers import TextTable, csv_text, escape_tex, tex_row

_PAGE_ROWS: Final = 50
_WRAPPED_CHARS: Final = 52  # longer texts are wrapped, in half of the page's width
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
    is_text: bool = False
    is_published: bool = False
    """Whether it has the published values of the column before it."""

    @property
    def width(self) -> int:
        """The characters in its longest line."""
        longest = max(map(len, [self.heading, *self.cells]))
        return min(longest, _WRAPPED_CHARS) if self.is_text else longest

    @cached_property
    def longest_spread(self) -> str:
        """The longest text after a ±."""
        return max((cell.partition(" ± ")[2] for cell in self.cells), key=len)

    @property
    def alignment(self) -> str:
        """Its specification in a tabular."""
        if not self.is_text:
            return "r"
        return "l" if self.width < _WRAPPED_CHARS else r"p{0.5\linewidth}"


@dataclass(frozen=True)
class ScoreTable:
    """The columns of a table, the first with the rows' labels; their `numbers` in long form; and its notes.

    A line is drawn above each row whose position is in `rules`.
    """

    columns: list[TableColumn]
    numbers: pd.DataFrame
    notes: list[Note]
    rules: list[int] = field(default_factory=list)

    @property
    def caption(self) -> str:
        """The caption for a paper."""
        return compose_caption(self.notes)

    @property
    def fits_page(self) -> bool:
        """Whether it is probably no wider than a page."""
        return self._width() <= _PAGE_CHARS

    @property
    def advice(self) -> list[Note]:
        """What to do if it will not fit a page."""
        texts = []
        if not self.fits_page:
            texts.append(
                "the table is probably wider than a page; choose fewer with --score or --only, or shorten with --label"
            )
        if len(self.columns[0].cells) > _PAGE_ROWS:
            texts.append("the table is probably longer than a page; choose fewer rows with --only")
        return list(map(Note.advice, texts))

    @property
    def warnings(self) -> list[str]:
        """The notes for a terminal."""
        return texts_for(Place.TERMINAL, [*self.notes, *self.advice])

    def as_text(self) -> pd.DataFrame:
        """Return the cells under their headings."""
        headings = [f"{column.block}: {column.heading}" if column.block else column.heading for column in self.columns]
        return pd.DataFrame([column.cells for column in self.columns], index=headings).T

    def for_report(self) -> TextTable:
        """Return the table with one line of headings."""
        cells = self.as_text()
        numeric = [False, *(not column.is_text for column in self.columns[1:])]
        bold = {(row, position) for position, column in enumerate(self.columns) for row in column.bold}
        return TextTable(cells, dict(zip(cells.columns, numeric, strict=True)), bold)

    def files(self, file: Path) -> dict[str, bytes]:
        """Return the float `file` and the numbers as CSV, by their names."""
        alignments = "".join(column.alignment for column in self.columns[1:])
        body = [r"\small", r"\setlength{\tabcolsep}{4pt}", rf"\begin{{tabular}}{{l{alignments}}}"]
        body += [r"\toprule", *self._block_headings()]
        body += [tex_row([escape_tex(column.heading) for column in self.columns]), r"\midrule"]
        for row in range(len(self.columns[0].cells)):
            if row in self.rules:
                body.append(r"\midrule")
            body.append(tex_row([_tex_cell(column, row) for column in self.columns]))
        body += [r"\bottomrule", r"\end{tabular}"]
        text = float_text(file, "table", body, self.caption, wide=self._width() > _COLUMN_CHARS)
        return {file.name: text.encode(), f"{file.stem}.csv": csv_text(self.numbers).encode()}

    def _width(self) -> int:
        width = 0
        for block, columns in itertools.groupby(self.columns, lambda column: column.block):
            below = sum(2 + column.width for column in columns)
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


def _tex_cell(column: TableColumn, row: int) -> str:
    text = escape_tex(column.cells[row])
    spread = column.longest_spread
    if column.is_score and spread and "±" not in column.cells[row]:
        text += rf"\phantom{{ $\pm$ {spread}}}"  # aligns the means
    if column.is_text and column.alignment != "l":
        text = r"\raggedright " + text.replace(" = ", "~=~")
    text = text.replace(r" $\pm$ ", r"\,$\pm$\,")
    return rf"\textbf{{{text}}}" if row in column.bold else text
