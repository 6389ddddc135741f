"""Tables as earlier releases read them: literally under ``data.legacy_reader``, and with any mark as a class."""

from collections.abc import Callable
from dataclasses import replace
from pathlib import Path

import numpy as np

from structlearn._compat.data.notes import legacy_reading_note
from structlearn.hpc.config.sections.data import Tabular
from structlearn.hpc.data.prior_training import PriorTraining
from structlearn.hpc.data.tables import thousands
from structlearn.hpc.data.tables.cells import TextColumn
from structlearn.hpc.data.tables.column_roles import TableSchema
from structlearn.hpc.data.tables.frame_converter import TableOptions, UnlabelledError
from structlearn.hpc.data.tables.table_file import Table, read_table
from structlearn.hpc.runtime.errors import RunError


def run_table_options(config: Tabular, prior: PriorTraining) -> TableOptions:
    """Return the options of a ``data`` section. Only the run's own files keep the literal reading."""
    return TableOptions.from_config(config)._replace(is_literal=config.legacy_reader and prior.evaluated is None)


def read_as_begun(
    read: Callable[[TableOptions], dict[str, Table]], options: TableOptions, prior: PriorTraining
) -> dict[str, Table]:
    """Read a run's tables. If it could begin with missing targets, it took their marks for classes, and still does."""
    try:
        return read(options)
    except UnlabelledError:
        if not prior.resumed or options.missing is not None:
            raise
        return read(options._replace(missing=()))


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
