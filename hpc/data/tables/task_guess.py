"""Guess the target column and the task of a table, for ``structlearn init``, with the reader that training uses."""

import contextlib
import re
import tempfile
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Final

import numpy as np

from structlearn.hpc.config.data_files.locate import locate_data_files
from structlearn.hpc.config.sections.data import Tabular
from structlearn.hpc.data.tables.column_roles import UNNAMED
from structlearn.hpc.data.tables.csv_dialect import open_binary
from structlearn.hpc.data.tables.frame_converter import UNLABELLED, TableOptions
from structlearn.hpc.data.tables.table_file import Table, read_column_names, read_table
from structlearn.hpc.data.tables.target_classes import check_classes, distinct_classes
from structlearn.hpc.runtime.errors import ConfigError, RunError

SAMPLE_BYTES: Final = 8 << 20
"""Of a text table that is larger, only so much is read."""
_LINE_FORMATS: Final = frozenset({".csv", ".tsv", ".txt", ".data", ".jsonl", ".ndjson"})
_TARGET_NAMES: Final = ("target", "label", "labels", "class", "outcome")


@dataclass(frozen=True)
class TableGuess:
    """What a table seems to be for.

    Attributes:
        table: its rows, or only the first ones, with the target that was chosen.
        is_whole: whether these are all rows.
        names: its columns; none for an npz file.
        why: how the target was chosen.
        task: classification, regression or multilabel.
        classes: those of a classification.
        alone: the training file, if it must be used without the test file, which has no targets.
        has_unlabelled: whether some rows have no target.
    """

    table: Table
    is_whole: bool
    names: list[str]
    why: str
    task: str
    classes: tuple[str, ...]
    alone: Path | None
    has_unlabelled: bool


def guess_task(section: Tabular, task: str = "") -> TableGuess:
    """Guess a table's target, unless the section names it, and its task, unless `task` does.

    Raises:
        RunError: the table cannot be read, or its target suits no task. The message names the key that helps.
    """
    files, options = locate_data_files(section), TableOptions.from_config(section)._replace(unlabelled="drop")
    first = next(iter(files.values()))
    with _sample_of(first) as path:
        is_whole, names = path == first, _column_names(path, options, section.target)
        tested = set(_test_columns(files, options, names))
        only_in_training = [name for name in names if name not in tested]
        targets, why = _choose_targets(section, names, only_in_training)
        table, task, classes = _read_for_task(path, targets, task, options, whole=is_whole)
    has_unlabelled = any(note.endswith(UNLABELLED) for note in table.notes)
    return TableGuess(table, is_whole, names, why, task, classes, first if only_in_training else None, has_unlabelled)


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


def _column_names(path: Path, options: TableOptions, target: str | tuple[str, ...] | None = None) -> list[str]:
    """Return the names of a table's columns that are not ignored; none for an npz file, whose target is its array y."""
    if path.suffix.lower() == ".npz":
        return []
    names = read_column_names(path, options, (target,) if isinstance(target, str) else target or ())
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
    targets = np.asarray(table.targets)
    return bool((np.fmax.reduce(targets) > np.fmin.reduce(targets)).any())
