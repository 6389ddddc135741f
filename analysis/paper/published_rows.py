"""Move published values from columns into rows, if the table would not fit a page otherwise."""

from dataclasses import replace

from structlearn.analysis.formatting import MISSING
from structlearn.analysis.paper.text_table import ScoreTable, TableColumn


def fit_published_values(table: ScoreTable) -> ScoreTable:
    """Return a table that is too wide with its published values below the measured ones; any other as it is."""
    labels, *columns = table.columns
    published = _filled_rows([column for column in columns if column.is_published])
    if table.fits_page or not published:
        return table
    measured = _filled_rows([column for column in columns if not column.is_published])
    kept = [row for row in range(len(labels.cells)) if row in measured or row not in published]

    def stack(column: TableColumn, below: list[str]) -> TableColumn:
        cells = [column.cells[row] for row in kept] + [below[row] for row in published]
        return replace(column, cells=cells, bold=[kept.index(row) for row in column.bold])

    stacked = [stack(labels, [f"{label} (published)" for label in labels.cells])]
    empty = [MISSING] * len(labels.cells)
    for column, following in zip(columns, [*columns[1:], None], strict=True):
        if not column.is_published:
            stacked.append(stack(column, following.cells if following and following.is_published else empty))
    return replace(table, columns=stacked)


def _filled_rows(columns: list[TableColumn]) -> list[int]:
    return sorted({row for column in columns for row, cell in enumerate(column.cells) if cell != MISSING})
