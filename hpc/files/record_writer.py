"""Background writing of the record during training, rate-limited when epochs are short."""

import time
from collections.abc import Callable, Mapping
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

from structlearn.hpc.files.record import Record
from structlearn.hpc.files.writer_thread import WriterThread
from structlearn.hpc.runtime.errors import RunError

if TYPE_CHECKING:
    from concurrent.futures import Future

    from structlearn.hpc.files.record_file import RecordContents

MIN_WRITE_INTERVAL_S: Final = 2.0
"""Minimum seconds between two writes during training. One takes 10 ms, and checkpoints hold all rows anyway."""


class RecordWriter:
    """Writes the record of a run.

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
