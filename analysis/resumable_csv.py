"""A CSV file of experiment results that grows run by run, so that a restarted script resumes where it stopped."""

import csv
import io
import os
from collections.abc import Callable, Iterable, Iterator, Mapping
from concurrent.futures import FIRST_COMPLETED, Future, ProcessPoolExecutor, wait
from multiprocessing import get_context
from pathlib import Path
from typing import Any

from structlearn.analysis.records.record_schema import RecordError


class ResumableCsv:
    """A CSV file with one row per finished run. It outlives the script, so that no run is repeated.

    A missing file is created. If a script was killed while writing, the incomplete last line is removed and its run is
    repeated. Iteration yields the rows, with their values as the text that was written.

    Only one script may write the file at a time. It is read only once, so a second script would repeat the same runs;
    and over NFS, two machines may overwrite each other's lines (open(2), O_APPEND; all versions).

    Args:
        path: The file; its folder is created if necessary.
        columns: All columns, in order.
        key: The columns that identify a run.

    Raises:
        RecordError: If the file has other columns, or a row has the wrong number of values.
    """

    def __init__(self, path: Path, columns: Iterable[str], key: Iterable[str]) -> None:
        self._path, self._columns, self._key = path, list(columns), list(key)
        self._rows: dict[tuple[str, ...], dict[str, str]] = {}
        path.parent.mkdir(parents=True, exist_ok=True)
        whole = self._read_complete_lines()
        if not whole:
            path.write_text(_to_csv([self._columns]), encoding="utf-8")
            return
        reader = csv.reader(io.StringIO(whole.decode(), newline=""))
        if (found := next(reader)) != self._columns:
            got, wanted = (f"the columns {', '.join(names)}" for names in (found, self._columns))
            raise RecordError(path, got, wanted, "give --results another folder, or move that file away")
        for values in reader:
            if len(values) != len(self._columns):
                got = f"{len(values)} values in line {reader.line_num}"
                raise RecordError(path, got, f"{len(self._columns)}, one a column", "fix that line, or delete it")
            self._add_if_new(values)

    def __iter__(self) -> Iterator[dict[str, str]]:
        return iter(list(self._rows.values()))

    def has(self, *key: object) -> bool:
        """Return whether there is a row with these values of its key. Numbers are compared as written text."""
        return tuple(_to_text(each) for each in key) in self._rows

    def append(self, *rows: Mapping[str, Any]) -> None:
        """Write rows in a single call, skipping those whose key already exists. Missing columns stay empty.

        Values must not contain line breaks, since a line break marks a complete row.

        Raises:
            ValueError: If a row has a column that the file does not have.
        """
        new = []
        for row in rows:
            if unknown := row.keys() - set(self._columns):
                raise ValueError(f"{self._path} has no columns {', '.join(sorted(unknown))}")
            values = [_to_text(row.get(name)) for name in self._columns]
            assert not any({"\n", "\r"} & set(value) for value in values), f"a line break in {row}"
            if self._add_if_new(values):
                new.append(values)
        with self._path.open("a", newline="", encoding="utf-8") as file:
            file.write(_to_csv(new))

    def complete[RunT](
        self, missing: Callable[[], list[RunT]], compute: Callable[[RunT], Mapping[str, Any]], processes: int
    ) -> Iterator[RunT]:
        """Compute and append rows in new processes until none is missing, and yield each finished run.

        Args:
            missing: Returns the runs without a row, in the order to start them. They may depend on earlier rows.
            compute: Returns a run's row. Other processes must be able to import it.
            processes: The number of runs at a time.
        """
        running: dict[Future[Mapping[str, Any]], RunT] = {}
        with ProcessPoolExecutor(processes, get_context("spawn")) as pool:
            while runs := missing():
                for run in [each for each in runs if each not in running.values()][: processes - len(running)]:
                    running[pool.submit(compute, run)] = run
                for future in wait(running, timeout=3600, return_when=FIRST_COMPLETED).done:
                    self.append(future.result())
                    yield running.pop(future)

    def _add_if_new(self, values: list[str]) -> bool:
        """Store a row if its key is new; return whether it was."""
        row = dict(zip(self._columns, values, strict=True))
        key = tuple(row[name] for name in self._key)
        return self._rows.setdefault(key, row) is row

    def _read_complete_lines(self) -> bytes:
        """Return the content of the file, after truncating an incomplete last line."""
        try:
            found = self._path.read_bytes()
        except FileNotFoundError:
            return b""
        whole = found[: found.rfind(b"\n") + 1]
        if whole != found:
            os.truncate(self._path, len(whole))
        return whole


def _to_text(value: object) -> str:
    """Return a value as written text."""
    return "" if value is None else str(value)


def _to_csv(rows: list[list[str]]) -> str:
    """Return rows as csv."""
    buffer = io.StringIO(newline="")
    csv.writer(buffer, lineterminator="\n").writerows(rows)
    return buffer.getvalue()
