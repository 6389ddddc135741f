"""Find the runs at a path: each in its own folder, or many together in one collected file."""

from __future__ import annotations

import io
import json
import os
import re
from collections import deque
from dataclasses import dataclass, replace
from pathlib import Path
from typing import TYPE_CHECKING, Any, Protocol

import h5py

from structlearn.analysis.packed import copy_in, unpack
from structlearn.analysis.read import read, refused, taken
from structlearn.analysis.schema import COLLECTED, COLLECTED_VERSIONS, INFERENCE, RECORD, STATUS, RecordError
from structlearn.analysis.stored import Packed, plain

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Sequence

    import numpy as np

    from structlearn.analysis.read import Run


class Place(Protocol):
    """The location of one run."""

    @property
    def file(self) -> Path:
        """The path of the run's record. A collected file appears in it as if it were a folder."""

    def read(self) -> Run:
        """Return the content of the run. Raises RecordError if it cannot be read."""


@dataclass(frozen=True)
class InFolder:
    """A run in its own folder."""

    file: Path

    def read(self) -> Run:
        """Return the content of the record, and the state in the status file. Raises RecordError."""
        if not self.file.exists():
            raise _no_record(self.file, said(self._text(STATUS)))
        return _completed(read(self.file), self._text)

    def prefetch(self) -> None:
        """Ask the operating system to read the run's files into its cache, without waiting for them."""
        for name in (RECORD, INFERENCE) if hasattr(os, "posix_fadvise") else ():
            try:
                descriptor = os.open(self._beside(name), os.O_RDONLY | os.O_NONBLOCK)
                try:
                    os.posix_fadvise(descriptor, 0, 0, os.POSIX_FADV_WILLNEED)
                finally:
                    os.close(descriptor)
            except OSError:  # reading the file will report the error
                continue

    def _text(self, name: str) -> bytes:
        try:
            with io.FileIO(self._beside(name)) as file:
                return file.readall()
        except OSError:
            return b""

    def _beside(self, name: str) -> str:
        return str(self.file).removesuffix(self.file.name) + name  # a Path takes as long as reading a small file


@dataclass(frozen=True)
class InCollection:
    """A run in a collected file."""

    collection: Path
    name: str

    @property
    def file(self) -> Path:
        """The path of the record, as if the collected file were a folder."""
        return self.collection / self.name / RECORD

    def read(self) -> Run:
        """Return the content of the record, and the state in the status file when collected. Raises RecordError."""
        with refused(self.file), opened(self.collection) as handle:
            group = handle[self.name]
            if RECORD in group:
                run = taken(
                    self.file, group[RECORD], str(plain(group.attrs["sha256"])), int(plain(group.attrs["bytes"]))
                )
                return _completed(run, lambda name: _text(group, name))
            if plain(group.attrs["record"]) == "missing":
                raise _no_record(self.file, said(_text(group, STATUS)))
            raise RecordError(
                self.file,
                f"left out when it was collected: {plain(group.attrs['reason'])}",
                "a complete record written by a run",
                "collect the sweep again once that is mended, or leave this run out",
            )


@dataclass(frozen=True)
class InPackedCopy:
    """A run in the packed copy of a collected file: the hash and size of its record, and its files as bytes."""

    file: Path
    about: dict[str, Any]
    files: dict[str, np.ndarray]

    def read(self) -> Run:
        """Return the content of the record, and the state in the status file when collected. Raises RecordError."""
        with refused(self.file):
            run = taken(self.file, Packed(bytes(self.files[RECORD])), self.about["sha256"], self.about["bytes"])
            return _completed(run, lambda name: bytes(self.files[name]))


def expanded(path: Path | str) -> Path:
    """Expand ``~`` and environment variables in a path, unless a file has exactly that name."""
    return Path(path if os.path.lexists(path) else os.path.expanduser(os.path.expandvars(path)))  # noqa: PTH111 - never raises


def find(path: Path) -> Iterator[Place]:
    """Yield the runs at a path in natural order, run2 before run10.

    Args:
        path: A record, a collected file, a run folder, or a folder that holds run folders at any depth, also behind
            symbolic links.

    Raises:
        RecordError: If there is none.
    """
    if path.is_file():
        yield from _collected(path) if is_collection(path) else [InFolder(path)]
        return
    # A run that ended before its first record has left its config and status: it must be reported.
    folders = [folder for folder, files in _below(path) if RECORD in files or {STATUS, "config.yaml"}.issubset(files)]
    if not folders:
        raise RecordError(
            path,
            "a folder without any record" if path.is_dir() else "no such file or folder",
            f"a run folder, a {RECORD}, a folder that holds run folders, or a collected file",
            "give the run_dir of a run, the folder of a sweep, or what structlearn collect has written",
        )
    yield from (InFolder(folder / RECORD) for folder in sorted(folders, key=natural))


def prefetched(places: Sequence[Place], ahead: int = 128) -> Iterator[Place]:
    """Yield the locations in order, while prefetching the files of the following ones."""
    for start in range(0, len(places), ahead):
        for place in places[start + ahead : start + 2 * ahead]:
            if isinstance(place, InFolder):
                place.prefetch()
        yield from places[start : start + ahead]


def _below(path: Path) -> Iterator[tuple[Path, list[str]]]:
    """Yield each folder at and below a path once, with its files, skipping the checkpoints and logs of runs.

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
            if RECORD in files:
                names[:] = [name for name in names if name not in ("checkpoints", "logs")]
            waiting.extend(folder / name for name in sorted(names, key=natural) if (folder / name).is_symlink())
            yield folder, files


def is_collection(path: Path) -> bool:
    """Return whether a file holds the records of many runs."""
    try:
        with opened(path) as handle:
            return COLLECTED in handle.attrs
    except (OSError, RuntimeError, KeyError):  # a damaged file: reading it gives a better message
        return False


def opened(path: Path) -> Any:
    """Open a collected file for reading, without a lock: some cluster file systems do not support locks."""
    version = h5py.version.hdf5_version_tuple
    chooses = version >= (1, 12, 1) or (1, 10, 7) <= version < (1, 11)  # other versions of HDF5 refuse the option
    return h5py.File(path, "r", locking=False if chooses else None)


def said(status: bytes) -> tuple[str, str]:
    """Parse the content of a status file into its state and error; each is empty if absent."""
    values = _object(status)
    return str(values.get("state") or ""), " ".join(str(values.get("error") or "").split())


def _completed(run: Run, text: Callable[[str], bytes]) -> Run:
    """Add the status and inference time from the files beside the record. A finished record overrides the status."""
    status = ("done", "") if run.attributes["state"] == "done" else said(text(STATUS))
    return replace(run, status=status, inference=_object(text(INFERENCE)))


def _object(text: bytes) -> dict[str, Any]:
    """Parse a JSON object; return an empty one if the text is anything else."""
    try:
        values = json.loads(text) if text else None
    except (ValueError, RecursionError):
        return {}
    return values if isinstance(values, dict) else {}


def natural(value: object) -> list[tuple[int, int, str]]:
    """Return a sort key that compares digits in a text as numbers."""
    parts = re.split(r"(\d+)", str(value))
    return [(0, int(part), "") if part.isdigit() else (1, 0, part) for part in parts if part]


def _collected(path: Path) -> list[Place]:
    """Return the locations of the runs in a collected file that have started."""
    with refused(path), opened(path) as handle:
        version = handle.attrs[COLLECTED]
        if version not in COLLECTED_VERSIONS:
            raise RecordError(
                path,
                f"{COLLECTED} {version}",
                ", ".join(map(str, COLLECTED_VERSIONS)),
                "read it with the version of this package that belongs to the one that wrote it",
            )
        links: list[bytes] = []
        handle.id.links.iterate(links.append)  # in one call: HDF5 may sort all names again for each lookup
        with path.open("rb") as file:
            packed = {
                about["id"]: InPackedCopy(path.joinpath(about["id"], RECORD), about, files)
                for about, files in unpack(copy_in(file))
            }
        runs = [name for name in map(bytes.decode, links) if name in packed or _is_run(handle, name)]
        names = [name for name in runs if name in packed or _begun(handle, name)]
    if not names:
        raise RecordError(
            path,
            f"a collected file without any record; its table names {len(runs)} runs",
            "at least one run that has begun",
            "collect the sweep again when it has been made",
        )
    return [packed.get(name) or InCollection(path, name) for name in sorted(names, key=natural)]


def _is_run(handle: h5py.File, name: str) -> bool:
    """Return whether a group is a run, not sweep metadata. A damaged group counts as a run, so that it is reported."""
    try:
        return "record" in handle[name].attrs
    except (OSError, RuntimeError, KeyError):
        return True


def _begun(handle: h5py.File, name: str) -> bool:
    """Return whether a run has left a record or a status file."""
    try:
        return plain(handle[name].attrs["record"]) != "missing" or STATUS in handle[name]
    except (OSError, RuntimeError, KeyError):
        return True


def _no_record(file: Path, status: tuple[str, str]) -> RecordError:
    """Return the error for a run that ended before it wrote a record."""
    state, error = status
    words = f"status.json says: {state or 'nothing'}" + (f" ({error})" if error else "")
    return RecordError(file, f"no record; {words}", "a finished epoch or more", "read the run's logs")


def _text(group: h5py.Group, name: str) -> bytes:
    """Return a text file that was collected; empty if there was none."""
    return b"\n".join(group[name][()].tolist()) if name in group else b""
