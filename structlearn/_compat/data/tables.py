"""Tables under ``data.legacy_reader``: the literal reading, with a warning where today's gives other samples."""

from dataclasses import replace
from pathlib import Path

import numpy as np

from structlearn._compat.data.notes import legacy_reading_note
from structlearn.hpc.data.tables import thousands
from structlearn.hpc.data.tables.cells import TextColumn
from structlearn.hpc.data.tables.column_roles import TableSchema
from structlearn.hpc.data.tables.frame_converter import TableOptions
from structlearn.hpc.data.tables.table_file import Table, read_table
from structlearn.hpc.runtime.errors import RunError


def read_run_table(
    path: Path, targets: tuple[str, ...] | None, *, numeric: bool, known: TableSchema | None, options: TableOptions
) -> Table:
    """Call :func:`read_table`, and compare a literal reading with today's."""
    table = read_table(path, targets, numeric=numeric, known=known, options=options)
    if not (options.is_literal and table.may_differ):
        return table
    try:
        right = read_table(path, targets, numeric=numeric, known=known, options=options._replace(is_literal=False))
    except RunError:  # then nothing shows that the run's reading is wrong
        return table
    doubts = [note for note in right.notes if note.startswith(thousands.AMBIGUOUS)]
    fault = f"{path} is misread: its thousands are taken for fractions, or the wrong sheet is read"
    warnings = () if _have_same_values(table, right) else (legacy_reading_note(fault),)
    return replace(table, notes=(*table.notes, *doubts), warnings=warnings)


def _have_same_values(first: Table, second: Table) -> bool:
    if not np.array_equal(first.inputs, second.inputs, equal_nan=True):
        return False
    return isinstance(first.targets, TextColumn) or np.array_equal(first.targets, np.asarray(second.targets))
