"""Find the runs at a path: each in its own folder, or many together in one collected file."""

import io
import json
import logging
import os
import re
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any, NamedTuple, Protocol

import h5py
import numpy as np

from structlearn.analysis.records.artifact_file import open_artifact_records
from structlearn.analysis.records.listed_rows import parse_rows
from structlearn.analysis.records.reader import RunRecord, parse_record, read_record, translate_hdf5_errors
from structlearn.analysis.records.record_schema import (
    COLLECTED_ATTRIBUTE,
    COLLECTED_VERSIONS,
    INFERENCE_FILE,
    PLAN_FILE,
    RECORD_FILE,
    REHEARSAL_PREFIX,
    SCORES_FILE,
    STATUS_FILE,
    SWEEP_DIR,
    VARIANT_FILE,
    WARNINGS_FILE,
    RecordError,
)
from structlearn.analysis.records.run_secrets import hide_run_secrets, read_known_secrets
from structlearn.analysis.records.storage import PackedRecord, read_packed_copy, to_python_value, unpack_entries
from structlearn.analysis.records.stored_scores import add_stored_scores
from structlearn.analysis.records.sweep_files import PUBLISHED_FILE, STAGE, ListedRow, one_line
from structlearn.arguments.code_versions import HARMLESS_FILE
from structlearn.arguments.ladder_file import LADDER_FILE
from structlearn.arguments.tuning_file import TUNING_FILE


class RunLocation(Protocol):
    """The location of one run."""

    @property
    def file(self) -> Path:
        """The path of the run's record. A collected file appears in it as if it were a folder."""

    def read(self) -> RunRecord:
        """Return the content of the run. Raises RecordError if it cannot be read."""


@dataclass(frozen=True)
class FolderLocation:
    """A run in its own folder."""

    file: Path

    def read(self) -> RunRecord:
        """Return the content of the record, and the state in the status file. Raises RecordError."""
        if not self.file.exists():
            state, error = parse_status(self._read_sibling(STATUS_FILE))
            raise _no_record_error(self.file, (state, read_known_secrets(self._read_sibling).hide(error)))
        return _add_sibling_files(read_record(self.file), self._read_sibling)

    def prefetch(self) -> None:
        """Ask the operating system to read the run's files into its cache, without waiting for them."""
        for name in (RECORD_FILE, INFERENCE_FILE) if hasattr(os, "posix_fadvise") else ():
            try:
                descriptor = os.open(self._sibling_path(name), os.O_RDONLY | os.O_NONBLOCK)
                try:
                    os.posix_fadvise(descriptor, 0, 0, os.POSIX_FADV_WILLNEED)
                finally:
                    os.close(descriptor)
            except OSError:  # reading the file will report the error
                continue

    def _read_sibling(self, name: str) -> bytes:
        try:
            with io.FileIO(self._sibling_path(name)) as file:
                return file.readall()
        except OSError:
            return b""

    def _sibling_path(self, name: str) -> str:
        return str(self.file).removesuffix(self.file.name) + name  # a Path takes as long as reading a small file


@dataclass(frozen=True)
class CollectionLocation:
    """A run in a collected file."""

    collection: Path
    name: str

    @property
    def file(self) -> Path:
        """The path of the record, as if the collected file were a folder."""
        return self.collection / self.name / RECORD_FILE

    def read(self) -> RunRecord:
        """Return the content of the record, and the state in the status file when collected. Raises RecordError."""
        with translate_hdf5_errors(self.file), open_collection(self.collection) as handle:
            group = handle[self.name]
            if RECORD_FILE in group:
                run = parse_record(
                    self.file,
                    group[RECORD_FILE],
                    str(to_python_value(group.attrs["sha256"])),
                    int(to_python_value(group.attrs["bytes"])),
                )
                return _add_sibling_files(run, lambda name: _read_collected_text(group, name))
            if to_python_value(group.attrs["record"]) == "missing":
                raise _no_record_error(self.file, parse_status(_read_collected_text(group, STATUS_FILE)))
            raise RecordError(
                self.file,
                f"left out when it was collected: {to_python_value(group.attrs['reason'])}",
                "a complete record written by a run",
                "collect the sweep again once that is fixed, or leave this run out",
            )


@dataclass(frozen=True)
class PackedLocation:
    """A run in the packed copy of a collected file: the hash and size of its record, and its files as bytes."""

    file: Path
    about: dict[str, Any]
    files: dict[str, np.ndarray]

    def read(self) -> RunRecord:
        """Return the content of the record, and the state in the status file when collected. Raises RecordError."""
        with translate_hdf5_errors(self.file):
            run = parse_record(
                self.file, PackedRecord(bytes(self.files[RECORD_FILE])), self.about["sha256"], self.about["bytes"]
            )
            return _add_sibling_files(run, lambda name: bytes(self.files.get(name, b"")))


class FoundRuns(NamedTuple):
    """The runs at a path that have begun, and the rows of each run that a sweep there lists, by its folder."""

    locations: list[RunLocation]
    planned: dict[Path, list[ListedRow]]


def find_runs(path: Path) -> Iterator[RunLocation]:
    """Yield the runs that `scan_runs` finds to have begun."""
    yield from scan_runs(path).locations


def scan_runs(path: Path) -> FoundRuns:
    """Return the runs at a path in natural order, run2 before run10, and the runs that were planned there.

    Args:
        path: A record, a collected file, a run folder, or a folder that holds run folders at any depth, also behind
            symbolic links.

    Raises:
        RecordError: If there is none.
    """
    if path.is_file():
        if is_collection(path):
            return FoundRuns(_collected_locations(path), _read_plan(path))
        return FoundRuns([FolderLocation(path)], {})
    folders: list[Path] = []
    planned: dict[Path, list[ListedRow]] = {}
    for folder, files in _walk_folders(path):
        # A run that ended before its first record has left its config and status: it must be reported.
        if RECORD_FILE in files or {STATUS_FILE, "config.yaml"}.issubset(files):
            folders.append(folder)
        elif folder.name == SWEEP_DIR and PLAN_FILE in files and folder != path:
            planned |= _read_plan(folder.parent)
    if not folders:
        collected = next((file for file in sorted(path.glob("*.h5")) if file.is_file() and is_collection(file)), None)
        raise RecordError(
            path,
            "a folder without any record" if path.is_dir() else "no such file or folder",
            f"a run folder, a {RECORD_FILE}, a folder that holds run folders, or a collected file",
            f"give the collected file in it, {collected}"
            if collected
            else "give the run_dir of a run, the folder of a sweep, or what structlearn collect has written",
        )
    return FoundRuns(
        [FolderLocation(folder / RECORD_FILE) for folder in sorted(folders, key=natural_sort_key)], planned
    )


def read_study_files(sweep: Path) -> dict[str, bytes]:
    """Return a sweep's files on its tuning, published values, ladder and edits. An unreadable one is empty."""
    files = {}
    for name in (TUNING_FILE, PUBLISHED_FILE, LADDER_FILE, HARMLESS_FILE):
        try:
            files[name] = _read_sweep_file(sweep, name)
        except FileNotFoundError:
            continue
        except OSError, RuntimeError, LookupError, ValueError, TypeError:
            files[name] = b""
    return files


def _read_sweep_file(sweep: Path, name: str) -> bytes:
    """Return one of a sweep's own files, from its folder or its collected file."""
    if not sweep.is_file():
        return (sweep / SWEEP_DIR / name).read_bytes()
    with open_collection(sweep) as handle:
        if name not in handle[SWEEP_DIR]:
            raise FileNotFoundError(name)
        return _read_collected_text(handle[SWEEP_DIR], name)


def _read_plan(sweep: Path) -> dict[Path, list[ListedRow]]:
    """Return the rows of each run that a sweep's folder or collected file lists, by the run's folder."""
    file = sweep / SWEEP_DIR / PLAN_FILE
    try:
        entries = json.loads(_read_sweep_file(sweep, PLAN_FILE))["runs"]
        return {sweep / run: parse_rows(entry) for run, entry in entries.items()}
    except OSError, RuntimeError, LookupError, ValueError, TypeError, AttributeError:  # the records may be whole
        logging.getLogger(__name__).warning("%s cannot be read, so runs that have not begun are not named", file)
        return {}


def iter_prefetched(places: Sequence[RunLocation], ahead: int = 128) -> Iterator[RunLocation]:
    """Yield the locations in order, while prefetching the files of the following ones."""
    for start in range(0, len(places), ahead):
        for location in places[start + ahead : start + 2 * ahead]:
            if isinstance(location, FolderLocation):
                location.prefetch()
        yield from places[start : start + ahead]


def _walk_folders(path: Path) -> Iterator[tuple[Path, list[str]]]:
    """Yield each folder at and below a path once, with its files, skipping rehearsals and runs' checkpoints and logs.

    Symbolic links are followed last, so that a run that is also here directly keeps its name. Cycles are cut.
    """
    seen: set[tuple[str, ...]] = set()
    waiting = deque([path])
    while waiting:
        top = waiting.popleft()
        real_top = Path(os.path.realpath(top)).parts
        for where, names, files in os.walk(top):
            folder = Path(where)
            real = real_top + folder.parts[len(top.parts) :]  # the walk follows no link
            if real in seen:
                names.clear()
                continue
            seen.add(real)
            names[:] = [name for name in names if not name.startswith(REHEARSAL_PREFIX)]
            if folder.name == SWEEP_DIR:  # copies of code, and the results that `submit --outdated` has replaced
                names[:] = [name for name in names if name not in ("code", "outdated")]
            if RECORD_FILE in files:
                names[:] = [name for name in names if name not in ("checkpoints", "logs")]
            waiting.extend(
                folder / name for name in sorted(names, key=natural_sort_key) if (folder / name).is_symlink()
            )
            yield folder, files


def is_collection(path: Path) -> bool:
    """Return whether a file holds the records of many runs."""
    try:
        with open_collection(path) as handle:
            return COLLECTED_ATTRIBUTE in handle.attrs
    except OSError, RuntimeError, KeyError:  # a damaged file: reading it gives a better message
        return False


def open_collection(path: Path) -> Any:
    """Open a collected file for reading, without a lock: some cluster file systems do not support locks."""
    if path.suffix.lower() == ".zip" and not h5py.is_hdf5(path):
        return h5py.File(open_artifact_records(path), "r")
    version = h5py.version.hdf5_version_tuple
    chooses = version >= (1, 12, 1) or (1, 10, 7) <= version < (1, 11)  # other versions of HDF5 refuse the option
    return h5py.File(path, "r", locking=False if chooses else None)


def parse_status(status: bytes) -> tuple[str, str]:
    """Parse the content of a status file into its state and error; each is empty if absent."""
    values = _parse_json_object(status)
    return str(values.get("state") or ""), " ".join(str(values.get("error") or "").split())


def _add_sibling_files(run: RunRecord, text: Callable[[str], bytes]) -> RunRecord:
    """Add what the files beside the record say. A finished record overrides the status."""
    status = ("done", "") if run.attributes["state"] == "done" else parse_status(text(STATUS_FILE))
    messages = _parse_json_object(text(WARNINGS_FILE))
    variant = _parse_json_object(text(VARIANT_FILE))
    run = replace(
        run,
        attributes=run.attributes | {STAGE: str(variant.get(STAGE) or "")},
        status=status,
        inference=_parse_json_object(text(INFERENCE_FILE)),
        variant=_named_position(variant),
        shared_with=tuple(_further_variants(variant)),
        warnings=(*_lines(messages.get("attempt")), *_lines(messages.get("run"))),
        notes=_lines(messages.get("notes")),
    )
    return hide_run_secrets(add_stored_scores(run, text(SCORES_FILE)), text)


def parse_variant(content: bytes) -> tuple[int, str] | None:
    """Return the position and the name in a run's variant file; None if it has none."""
    return _named_position(_parse_json_object(content))


def _further_variants(values: dict[str, Any]) -> Iterator[tuple[tuple[int, str], str]]:
    """Yield each further variant that a variant file lists, with the run's stage there."""
    with suppress(LookupError, TypeError, AttributeError):  # like a damaged variant, that hides no record
        for row in values["shared_with"]:
            if variant := _named_position(row["variant"]):
                yield variant, str(row["variant"].get(STAGE) or "")


def _named_position(values: dict[str, Any]) -> tuple[int, str] | None:
    position, name = values.get("position"), one_line(values.get("name", ""))
    return (position, name) if isinstance(position, int) and name else None


def _lines(texts: object) -> tuple[str, ...]:
    return tuple(map(one_line, texts)) if isinstance(texts, list) else ()


def _parse_json_object(text: bytes) -> dict[str, Any]:
    """Parse a JSON object; return an empty one if the text is anything else."""
    try:
        values = json.loads(text) if text else None
    except ValueError, RecursionError:
        return {}
    return values if isinstance(values, dict) else {}


def natural_sort_key(value: object) -> list[tuple[int, int, str]]:
    """Return a sort key that compares digits in a text as numbers."""
    parts = re.split(r"(\d+)", str(value))
    return [(0, int(part), "") if part.isdigit() else (1, 0, part) for part in parts if part]


def _collected_locations(path: Path) -> list[RunLocation]:
    """Return the locations of the runs in a collected file that have started."""
    with translate_hdf5_errors(path), open_collection(path) as handle:
        version = handle.attrs[COLLECTED_ATTRIBUTE]
        if version not in COLLECTED_VERSIONS:
            raise RecordError(
                path,
                f"{COLLECTED_ATTRIBUTE} {version}",
                ", ".join(map(str, COLLECTED_VERSIONS)),
                "read it with the version of this package that belongs to the one that wrote it",
            )
        links: list[bytes] = []
        handle.id.links.iterate(links.append)  # in one call: HDF5 may sort all names again for each lookup
        with path.open("rb") as file:
            packed = {
                about["id"]: PackedLocation(path.joinpath(about["id"], RECORD_FILE), about, files)
                for about, files in unpack_entries(read_packed_copy(file))
            }
        runs = [name for name in map(bytes.decode, links) if name in packed or _is_run(handle, name)]
        names = [name for name in runs if name in packed or _has_started(handle, name)]
    if not names:
        raise RecordError(
            path,
            f"a collected file without any record; its table names {len(runs)} runs",
            "at least one run that has begun",
            "collect the sweep again when it has been made",
        )
    return [packed.get(name) or CollectionLocation(path, name) for name in sorted(names, key=natural_sort_key)]


def _is_run(handle: h5py.File, name: str) -> bool:
    """Return whether a group is a run, not sweep metadata. A damaged group counts as a run, so that it is reported."""
    try:
        return "record" in handle[name].attrs
    except OSError, RuntimeError, KeyError:
        return True


def _has_started(handle: h5py.File, name: str) -> bool:
    """Return whether a run has left a record or a status file."""
    try:
        return to_python_value(handle[name].attrs["record"]) != "missing" or STATUS_FILE in handle[name]
    except OSError, RuntimeError, KeyError:
        return True


def _no_record_error(file: Path, status: tuple[str, str]) -> RecordError:
    """Return the error for a run that ended before it wrote a record."""
    state, error = status
    words = f"status.json says: {state or 'nothing'}" + (f" ({error})" if error else "")
    return RecordError(file, f"no record; {words}", "a finished epoch or more", "read the run's logs")


def _read_collected_text(group: h5py.Group, name: str) -> bytes:
    """Return a text file that was collected; empty if there was none."""
    return b"\n".join(group[name][()].tolist()) if name in group else b""
