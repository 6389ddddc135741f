"""The record of a run's metrics, ``record.h5``.

The tables are kept in memory and in every checkpoint, so that a resumed run has no duplicate or missing rows. The file
is rewritten from them and renamed into place, so a reader never sees a partial file. (An HDF5 file that is appended to
in place can become unreadable if its writer is killed.) HDF5's own checksums cover the whole file, so that a damaged
record gives an error and not a wrong figure. The columns have fletcher32 checksums. The structure has those of the
HDF5 1.10 format, which older formats lack. Strings have a fixed length (UTF-8 bytes), because HDF5 stores
variable-length strings without a checksum.

`record_layout.py` describes the format.
"""

import json
import math
import time
from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

import numpy as np
import torch

from structlearn.hpc.files.record_file import COLUMNS, OPTIONAL_COLUMNS, SCHEMA_VERSION, RecordContents
from structlearn.hpc.files.record_tables import (
    AlraoTable,
    ChangesTable,
    IncrementalArray,
    SparsityTable,
    StructureTable,
)
from structlearn.hpc.files.writer_thread import WriterThread
from structlearn.hpc.runtime.errors import RunError

if TYPE_CHECKING:
    from concurrent.futures import Future

OPTIONAL_TABLES: Final = frozenset(
    {"steps", "consensus", "ranks", "resized", "lost", "noise", "smoothness", "sizes", "shares", "marks", "partition"}
)
"""Tables that are left out of the file while they are empty."""

OPTIONAL_IN_CHECKPOINTS: Final = frozenset({"noise", "smoothness", "sizes", "shares", "marks", "partition"})
"""Tables that are left out of a checkpoint while they are empty."""

_TABLES_WITH_SERIES: Final = ("epochs", "steps")

MIN_WRITE_INTERVAL_S: Final = 2.0
"""Minimum seconds between two writes during training. One takes 10 ms, and checkpoints hold all rows anyway."""


class Table:
    """Rows of numbers under fixed columns. The `optional` ones are left out while they are all nan."""

    def __init__(self, columns: Mapping[str, type], optional: Iterable[str] = ()) -> None:
        self._types = dict(columns)
        self.columns: dict[str, list[Any]] = {name: [] for name in columns}
        self._converted = {name: IncrementalArray(kind) for name, kind in columns.items()}
        self._optional = set(optional)
        self._omissible = set(self._optional)

    def __len__(self) -> int:
        return len(next(iter(self.columns.values())))

    def add_column(self, name: str) -> None:
        """Add a column of floats, unless it exists. It is nan in the rows so far, and in those that omit it."""
        if name not in self.columns:
            self.columns[name] = [math.nan] * len(self)
            self._types[name], self._converted[name] = float, IncrementalArray(float)
            self._omissible.add(name)

    def reset_column(self, name: str, *, optional: bool) -> None:
        """Add a column of floats, in place of any that has its name."""
        self.add_column(name)
        self.columns[name] = [math.nan] * len(self)
        if optional:
            self._optional.add(name)
        else:
            self._optional.discard(name)

    def append(self, **row: float) -> None:
        """Add a row. Raises KeyError where its keys are not the columns."""
        row = dict.fromkeys(self._omissible, math.nan) | row
        if row.keys() != self.columns.keys():
            raise KeyError(f"got the columns {sorted(row)}, but the table has {sorted(self.columns)}")
        values = {name: self._types[name](value) for name, value in row.items()}  # convert all before appending any
        for name, value in values.items():
            self.columns[name].append(value)

    def last(self) -> dict[str, Any]:
        """Return the last row; empty if there is none."""
        return {name: values[-1] for name, values in self.columns.items()} if len(self) else {}

    def drop_last(self, count: int) -> None:
        """Remove the last rows."""
        kept = len(self) - count
        for name, values in self.columns.items():
            del values[kept:]
            self._converted[name].truncate(kept)

    def clear(self) -> None:
        """Remove all rows."""
        self.columns = {name: [] for name in self.columns}

    def arrays(self) -> dict[str, np.ndarray[Any, Any]]:
        """Return each column as an int64 or float64 array."""
        arrays = {name: self._converted[name](values) for name, values in self.columns.items()}
        return {
            name: values for name, values in arrays.items() if name not in self._optional or not np.isnan(values).all()
        }

    def load(self, arrays: Mapping[str, torch.Tensor]) -> None:
        """Replace all rows by the given columns."""
        rows = len(next(iter(arrays.values())))
        for name in self.columns:
            is_omitted = name in self._omissible and name not in arrays
            self.columns[name] = [math.nan] * rows if is_omitted else arrays[name].tolist()


class Record:
    """All tables of one run."""

    def __init__(self) -> None:
        self.tables = {name: Table(columns, OPTIONAL_COLUMNS[name]) for name, columns in COLUMNS.items()}
        self.alrao = AlraoTable()
        self.structure = StructureTable()
        self.changes = ChangesTable()
        self.sparsity = SparsityTable()
        self.selected_epoch = 0
        """Epoch of the selected model, which is the run's result; 0: the last epoch."""
        self.metrics: dict[str, str] = {}
        """The direction of each metric that the run has ever had, by name: min, max, or empty if it is unknown."""
        self.series: list[str] = []
        """The columns of /epochs and /steps that the methods' `metrics()` have added."""
        self.monitor = ""
        """The column of /epochs that selects the model; empty for the default rule."""
        self.exchange_choice: dict[str, Any] = {}
        """What ``exchange.name: auto`` has chosen; empty if it has not."""
        self.devices: list[str] = []
        """Each kind of device on which a rank has trained."""
        self.last_correction = 0
        """The record's attribute of this name; 0 if the run has none."""
        self.shared_beginning: dict[str, Any] = {}
        """The shorter run whose first steps this one has taken over, and their costs; empty if there is none."""

    def declare_metrics(self, modes: Mapping[str, str | None], monitor: str) -> None:
        """Give /epochs the columns `valid_NAME` and `test_NAME` of some metrics, and note the monitor."""
        self.monitor = monitor
        for name, mode in modes.items():
            self.metrics[name] = mode or ""
            for part in ("valid", "test"):
                self["epochs"].add_column(f"{part}_{name}")

    def declare_series(self, names: Iterable[str]) -> None:
        """Give /epochs and /steps a column for each new series. One with the name of a newer column takes that over."""
        for name in names:
            if name not in self.series:
                self.series.append(name)
                self["epochs"].reset_column(name, optional=False)
                self["steps"].reset_column(name, optional=True)

    def selected_row(self) -> dict[str, Any]:
        """Return the row of /epochs for the selected model; empty if there is none."""
        return self.epoch_row(self.selected_epoch) if self.selected_epoch else self["epochs"].last()

    def epoch_row(self, epoch: int, table: str = "epochs") -> dict[str, Any]:
        """Return the row of /epochs or /marks for an epoch (from 1)."""
        columns = self[table].columns
        index = columns["epoch"].index(epoch)
        return {name: values[index] for name, values in columns.items()}

    def __getitem__(self, name: str) -> Table:
        return self.tables[name]

    @property
    def _has_metrics(self) -> bool:
        return bool(self.metrics or self.monitor)

    def state_dict(self) -> dict[str, dict[str, Any]]:
        """Return every column as a tensor."""
        columns = {
            name: {column: torch.from_numpy(array) for column, array in table.arrays().items()}
            for name, table in self.tables.items()
            if len(table) or name not in OPTIONAL_IN_CHECKPOINTS
        }
        return {
            **columns,
            "alrao": self.alrao.state_dict(),
            "structure": self.structure.state_dict(),
            "changes": self.changes.state_dict(),
            **({"sparsity": self.sparsity.state_dict()} if len(self.sparsity) else {}),
            "answer": {"epoch": torch.tensor(self.selected_epoch)},
            **({"metrics": {"modes": dict(self.metrics), "monitor": self.monitor}} if self._has_metrics else {}),
            **({"series": {"names": list(self.series)}} if self.series else {}),
            **({"exchange_choice": self.exchange_choice} if self.exchange_choice else {}),
            **({"devices": {"names": list(self.devices)}} if self.devices else {}),
            **({"corrections": {"last": self.last_correction}} if self.last_correction else {}),
            **({"shared_beginning": self.shared_beginning} if self.shared_beginning else {}),
        }

    def load_state_dict(self, state: Mapping[str, Mapping[str, Any]]) -> None:
        """Restore what :meth:`state_dict` returned."""
        self.tables |= {name: Table(COLUMNS[name], OPTIONAL_COLUMNS[name]) for name in _TABLES_WITH_SERIES}
        self.metrics = {}
        self.declare_metrics(**state.get("metrics", {"modes": {}, "monitor": ""}))
        self.series = []
        self.declare_series(state.get("series", {}).get("names", ()))
        for name, table in self.tables.items():
            if name in OPTIONAL_IN_CHECKPOINTS and name not in state:
                table.clear()
            else:
                table.load(state[name])
        self.alrao.load(state["alrao"])
        self.structure.load(state["structure"])
        self.changes.load(state["changes"])
        self.sparsity.load(state.get("sparsity", {}))
        self.selected_epoch = int(state["answer"]["epoch"])
        self.exchange_choice = dict(state.get("exchange_choice", {}))
        self.devices = list(state.get("devices", {}).get("names", ()))
        self.last_correction = int(state.get("corrections", {}).get("last", 0))
        self.shared_beginning = dict(state.get("shared_beginning", {}))

    def contents(self, attributes: Mapping[str, Any]) -> RecordContents:
        """Return a snapshot of the file's contents, which later rows do not change."""
        groups: dict[str, Table | AlraoTable | StructureTable | ChangesTable | SparsityTable] = {
            **self.tables, "alrao": self.alrao, "structure": self.structure, "changes": self.changes,
            "sparsity": self.sparsity,
        }  # fmt: skip
        always = COLUMNS.keys() - OPTIONAL_TABLES
        if self._has_metrics:
            attributes = {**attributes, "metrics": json.dumps(self.metrics), "monitor": self.monitor}
        if self.series:
            attributes = {**attributes, "series": json.dumps(self.series)}
        if self.exchange_choice:
            attributes = {**attributes, "exchange_choice": json.dumps(self.exchange_choice)}
        if self.devices:
            attributes = {**attributes, "devices": json.dumps(self.devices)}
        if self.last_correction:
            attributes = {**attributes, "last_correction": self.last_correction}
        if self.shared_beginning:
            attributes = {**attributes, "shared_beginning": json.dumps(self.shared_beginning)}
        return RecordContents(
            {"schema_version": SCHEMA_VERSION, **attributes, "answer_epoch": self.selected_row().get("epoch", 0)},
            {name: table.arrays() for name, table in groups.items() if len(table) or name in always},
        )

    def write(self, path: Path, attributes: Mapping[str, Any]) -> None:
        """Replace the record's file; see :meth:`RecordContents.write`."""
        self.contents(attributes).write(path)


class RecordWriter:
    """Writes the record of a run: during training in the background, and rate-limited when epochs are short.

    Args:
        path: the file; None on a rank that does not write it.
        attributes: returns the file's attributes for (record, state, ended_by).
        deadline_s: longest wait for the disk.
    """

    def __init__(
        self, path: Path | None, attributes: Callable[[Record, str, str], Mapping[str, Any]], deadline_s: float
    ) -> None:
        self._path, self._attributes, self._writer = path, attributes, WriterThread(path, deadline_s)
        self._writing: Future[None] | None = None
        self._unwritten: RecordContents | None = None
        self._next = 0.0

    @property
    def failed(self) -> bool:
        """Whether a file could not be written. :meth:`write` then raises the error."""
        return self._writer.failed

    def write_if_due(self, record: Record) -> None:
        """Start writing the record in the background, unless the last write is recent or still in progress."""
        self._capture(record, "running", "")
        if time.monotonic() >= self._next and (self._writing is None or self._writing.done()):
            self._start_write()

    def write(self, record: Record, state: str, ended_by: str) -> None:
        """Write the record, and wait until it is on disk. Raises RunError if this or an earlier write failed."""
        self._capture(record, state, ended_by)
        self._flush()

    def flush_quietly(self) -> None:
        """Write the latest record if possible, ignoring errors. Called when the run has already failed."""
        with suppress(Exception):
            self._flush()

    def _capture(self, record: Record, state: str, ended_by: str) -> None:
        if self._path is not None:
            self._unwritten = record.contents(self._attributes(record, state, ended_by))

    def _flush(self) -> None:
        try:
            self._start_write()
            self._wait()
        finally:
            self._writer.close()

    def _start_write(self) -> None:
        self._wait()
        if self._unwritten is not None and self._path is not None:
            self._writing = self._writer.submit(partial(self._unwritten.write, self._path))
            self._unwritten, self._next = None, time.monotonic() + MIN_WRITE_INTERVAL_S

    def _wait(self) -> None:
        try:
            if self._writing is not None:
                self._writer.wait(self._writing)
        except OSError as error:
            raise RunError(f"{self._path} could not be written ({error}); make room and start again") from error
