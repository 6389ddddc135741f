"""Fit the table of a ladder to a page: its sizes stand below each other, and share the columns of the lengths."""

from dataclasses import replace

from structlearn.analysis.formatting import MISSING
from structlearn.analysis.paper.comparison import COLUMN, Comparison
from structlearn.analysis.paper.text_table import ScoreTable, TableColumn
from structlearn.analysis.paper.wording import size_heading
from structlearn.analysis.setting_labels import format_tokens


def stack_sizes(comparison: Comparison, table: ScoreTable) -> ScoreTable:
    """Return a table with a block of rows for each size; as it is unless it has lengths at several sizes."""
    labels: list[TableColumn] = []
    by_size: dict[str, dict[tuple[str, str], TableColumn]] = {}
    lengths: dict[tuple[str, str], float] = {}
    for column in table.columns:
        task = comparison.tasks.get(column.block or column.heading)
        if task and task.length:
            headings = (task.length, column.heading) if column.block else ("", task.length)
            by_size.setdefault(task.size, {})[headings] = column
            lengths[headings] = task.runs[comparison.names.length_key].iloc[0]
        else:
            labels.append(column)
    if len(by_size) < 2:
        return table
    height = len(labels[0].cells)
    sizes = [text for size in by_size for text in _label_size(comparison, size, height)]
    heading = size_heading(comparison.names)
    stacked = [TableColumn("", heading, sizes), replace(labels[0], cells=labels[0].cells * len(by_size), is_text=True)]
    stacked += [replace(column, cells=column.cells * len(by_size)) for column in labels[1:]]
    absent = TableColumn("", "", [MISSING if label else "" for label in labels[0].cells])
    for block, name in sorted(lengths, key=lengths.__getitem__):
        parts = [columns.get((block, name), absent) for columns in by_size.values()]
        cells = [cell for part in parts for cell in part.cells]
        bold = [position * height + row for position, part in enumerate(parts) for row in part.bold]
        stacked.append(TableColumn(block, name, cells, bold, is_score=any(part.is_score for part in parts)))
    return replace(table, columns=stacked, rules=list(range(height, len(sizes), height)))


def _label_size(comparison: Comparison, size: str, height: int) -> list[str]:
    """Return the cells beside a size's rows: its label, and below it the parameters if all its runs share them."""
    labels = [label for label, task in comparison.tasks.items() if task.size == size]
    counts = comparison.finished.loc[comparison.finished[COLUMN].isin(labels), "parameters"]
    cells = [
        size,
        f"({format_tokens(counts.iloc[0])} param.)" if counts.nunique() == 1 and counts.notna().all() else "",
    ]
    return [*cells, *[""] * height][:height]
