"""The starting file for a table: its target column and its task, found with the reader that training uses."""

import contextlib
import re
import tempfile
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any, Final

import numpy as np

from structlearn.hpc.config.data_files.locate import locate_data_files
from structlearn.hpc.config.loading import validate_config
from structlearn.hpc.config.sections.data import Tabular
from structlearn.hpc.data.tables.column_roles import UNNAMED
from structlearn.hpc.data.tables.csv_dialect import open_binary
from structlearn.hpc.data.tables.frame_converter import UNLABELLED, TableOptions, row_counter_note
from structlearn.hpc.data.tables.table_file import Table, read_column_names, read_table
from structlearn.hpc.data.tables.target_classes import check_classes, distinct_classes
from structlearn.hpc.errors import ConfigError, RunError
from structlearn.jobs.starter.starter_file import StarterFile
from structlearn.jobs.starter.training_file import TRAINING_FRACTION, DataKeys, training_file

SAMPLE_BYTES: Final = 8 << 20
"""Of a text table that is larger, only so much is read."""
_LINE_FORMATS: Final = frozenset({".csv", ".tsv", ".txt", ".data", ".jsonl", ".ndjson"})
_TARGET_NAMES: Final = ("target", "label", "labels", "class", "outcome")
_MAX_NAMED: Final = 8


def table_file(root: Path, given: Mapping[str, Any]) -> StarterFile:
    """Return the starting file for a table, or for a folder with a table for each split.

    Raises:
        RunError: the table cannot be read, or its target suits no task. The message names the key that helps.
    """
    section = validate_config({"data": {**given, "name": "tabular", "root": str(root)}}).data
    assert isinstance(section, Tabular)
    files, options = locate_data_files(section), TableOptions.from_config(section)._replace(unlabelled="drop")
    first = next(iter(files.values()))
    with _sample_of(first) as path:
        is_whole, names = path == first, _column_names(path, options)
        only_in_training = [name for name in names if name not in _test_columns(files, options, names)]
        if only_in_training:  # as in a competition: the test file has no targets
            root = first
        targets, why = _choose_targets(section, names, only_in_training)
        table, task, classes = _read_for_task(
            path, targets, section.task if "task" in given else "", options, whole=is_whole
        )
    data: DataKeys = {
        "name": ("tabular", ""),
        "root": (str(root), "the test file has no targets" if only_in_training else ""),
    }
    if targets:
        others = _format_some([name for name in names if name not in table.target_names])
        data["target"] = (targets[0], f"{why}; the others: {others}")
    data["task"] = (task, "classification, regression or multilabel")
    if any(note.endswith(UNLABELLED) for note in table.notes):
        data["unlabelled"] = ("drop", "some rows have no target")
    if len(table.columns) > 1 and row_counter_note(table.columns[0].name) in table.notes:
        data["columns"] = ({"ignore": [table.columns[0].name]}, "it only counts the rows")
    rows = f"{'' if is_whole else 'more than '}{len(table.inputs):,} rows"
    what = f"has {len(classes)} classes ({_format_some(classes)})" if classes else f"is the target of a {task}"
    found = f"a table of {rows}; {', '.join(table.target_names)} {what}"
    model = ("cnn" if table.inputs.ndim == 4 else "mlp", "structlearn models lists the others")
    return training_file(found, data, given, model, int(TRAINING_FRACTION * len(table.inputs)), 32)


@contextlib.contextmanager
def _sample_of(path: Path) -> Iterator[Path]:
    """Yield a file with the first rows of a large text table; any other table itself."""
    head = b""
    if Path(path.name.lower().removesuffix(".gz")).suffix in _LINE_FORMATS:
        with contextlib.suppress(EOFError, OSError), open_binary(path) as file:  # the reader reports these
            head = file.read(SAMPLE_BYTES)
    if len(head) < SAMPLE_BYTES or b"\0" in head or b"\n" not in head:  # UTF-16 cannot be cut at any byte
        yield path
        return
    end = head.rindex(b"\n")
    if head.count(b'"', 0, end) % 2:  # within a quoted cell
        ends = [match.start() for match in re.finditer(b"\n", head)][-1000:]
        end = next((each for each in reversed(ends) if not head.count(b'"', 0, each) % 2), end)
    with tempfile.TemporaryDirectory() as folder:
        sample = Path(folder, path.name.removesuffix(".gz"))
        sample.write_bytes(head[: end + 1])
        try:
            yield sample
        except RunError as error:
            raise type(error)(str(error).replace(str(sample), str(path))) from None


def _column_names(path: Path, options: TableOptions) -> list[str]:
    """Return the names of a table's columns that are not ignored; none for an npz file, whose target is its array y."""
    if path.suffix.lower() == ".npz":
        return []
    names = read_column_names(path, options)
    return [name for name in names if not name.startswith(UNNAMED) and name not in options.ignore]


def _test_columns(files: Mapping[str, Path], options: TableOptions, default: Sequence[str]) -> Sequence[str]:
    if "test" not in files:
        return default
    with _sample_of(files["test"]) as path:
        return _column_names(path, options)


def _choose_targets(
    section: Tabular, names: Sequence[str], only_in_training: Sequence[str]
) -> tuple[tuple[str, ...] | None, str]:
    """Return the target columns (None: the file's own), and why they were chosen."""
    if section.target is not None:
        return (section.target,) if isinstance(section.target, str) else section.target, "as given"
    if only_in_training:
        return (only_in_training[-1],), "the column that the test file lacks"
    by_name = {name.lower(): name for name in names}
    wanted = _TARGET_NAMES if "x" in by_name else (*_TARGET_NAMES, "y")  # beside x, y is a coordinate
    if found := next((by_name[name] for name in wanted if name in by_name), None):
        return (found,), "guessed from its name"
    return (names[-1],) if names else None, "a guess: the last column"


def _read_for_task(
    path: Path, targets: tuple[str, ...] | None, task: str, options: TableOptions, *, whole: bool
) -> tuple[Table, str, tuple[str, ...]]:
    """Return the table, its task and its classes. Unless `task` is given, it is a regression if classes do not fit."""
    if task not in {"", "classification"}:
        return read_table(path, targets, numeric=True, options=options), task, ()
    try:
        table = read_table(path, targets, numeric=False, options=options)
        classes = distinct_classes(table)
        if whole or len(classes) > 1:  # the rows may be sorted by class
            check_classes(table, classes, sure=table.target_names[0] in options.categorical)
    except RunError as error:
        with contextlib.suppress(RunError):
            if not task and (table := read_table(path, targets, numeric=True, options=options)) and _varies(table):
                return table, "regression", ()
        raise ConfigError(f"{error}. init takes such keys as options, as in --data.target NAME") from None
    return table, "classification", classes


def _varies(table: Table) -> bool:
    return bool(np.ptp(np.asarray(table.targets), axis=0).any())


def _format_some(names: Sequence[str]) -> str:
    return ", ".join(name[:30] for name in names[:_MAX_NAMED]) + ", ..." * (len(names) > _MAX_NAMED)
