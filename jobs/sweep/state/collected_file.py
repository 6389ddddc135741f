"""Write the records of a sweep into one HDF5 file, laid out like the sweep's folder.

Each record keeps its layout, attributes and checksums. So one reader serves both folders and collected files, and gives
identical data frames; one table for all runs would need a second reader. The file is written here and not by
`analysis`, because a login node may not have pandas. h5py is imported inside functions; otherwise every command on a
login node would wait for it.

## Collected file

`structlearn collect` copies a sweep's records into one HDF5 file, and replaces an earlier one atomically.
If that has a record which the new one lacks, as after a purge, it is kept as `NAME.earlier-1.h5`, and so on.
`structlearn report` and `structlearn.analysis.load` read it like the folder.

| path | content |
|---|---|
| `/ID/record.h5` | a group: the run's whole [record](#record), with its attributes; absent if it was not readable |
| `/ID/config.yaml`, `/ID/status.json`, `/ID/attempts.jsonl`, `/ID/inference.json` | those of the files that exist |
| `/ID/variant.json`, `/ID/warnings.json`, `/ID/scores.json` | likewise |
| `/sweep/runs` | a table of all runs, in order |
| `/sweep/runs.json`, `/sweep/submissions.jsonl` | these files |
| `/sweep/harmless.json` | the edits that were declared harmless, if any |
| `/sweep/published.json`, `/sweep/ladder.json`, `/sweep/tuning.json`, `/sweep/files/` | those of the files that exist |

The columns of `/sweep/runs` are `id`, `label`, `state`, `record`, `reason`, `epoch` (finished), `epochs` (planned),
`starts` and `stops`. A text file is a dataset of bytes with an element per line, so
`[json.loads(line) for line in file["ID/attempts.jsonl"]]` reads a log. All datasets have checksums.

| attribute | of | meaning |
|---|---|---|
| `collected_version` | the file | 1 |
| `folder`, `time` | the file | the sweep's folder, and the Unix time of collecting |
| `label` | a run | the keys that vary: `lr=0.1 seed=2` |
| `state` | a run | `new`, `pending`, `running`, `paused`, `stopped`, `lost`, `failed` or `done` |
| `error` | a run | the first line of its error |
| `record` | a run | `here`, `missing` or `unreadable` |
| `reason` | a run | what is missing, and why; empty if the run is done or paused and its record is here |
| `sha256`, `bytes` | a run | of the record's file; empty and 0 without a readable one |

A record is readable if HDF5 can read all of its numbers. One that is open in HDF5's SWMR mode is copied as it is at
that moment, column by column.

With `--strip-paths`, `folder` and each configuration's `run_dir` keep only their last part. In the files of `/sweep`,
the paths of the working directory, the environment and the site preset are empty.

All texts have a stand-in for each [secret](../guides/analysis.md#what-counts-as-secret), as records do. If that or
`--strip-paths` changes anything, the file has no packed copy. `sha256` and `bytes` still describe the original record.
"""

import errno
import hashlib
import io
import json
import os
import stat
import tempfile
import time
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import IO, Any, Final, Literal

from structlearn.arguments.code_versions import HARMLESS_FILE
from structlearn.arguments.ladder_file import LADDER_FILE
from structlearn.arguments.tuning_file import TUNING_FILE
from structlearn.hpc.files.secret_hider import SecretHider
from structlearn.hpc.locks.atomic_write import replacing_atomically
from structlearn.hpc.locks.hdf5_unlocked import open_unlocked
from structlearn.hpc.run_folder import CONFIG_FILE, RECORD_FILE, SCORES_FILE, STATUS_FILE, VARIANT_FILE, WARNINGS_FILE
from structlearn.hpc.runtime.errors import RunError
from structlearn.jobs.sweep.published_values.published import PUBLISHED_FILE
from structlearn.jobs.sweep.state.attempts import ATTEMPTS_FILE
from structlearn.jobs.sweep.state.run_states import RunStatus
from structlearn.jobs.sweep.state.strip_paths import STORED_FILE, rewrite_texts, strip_folders
from structlearn.jobs.sweep.state.sweep_folder import METADATA_DIR, RUNS_FILE, SUBMISSIONS_FILE, SweepFolder

VERSION_ATTRIBUTE: Final = "collected_version"
"""The attribute that identifies a collected file."""
VERSION: Final = 1
RUNS_TABLE: Final = "runs"
COMPLETE_STATES: Final = ("done", "paused")
"""States of a run that has trained as far as requested."""
INFERENCE_FILE: Final = "inference.json"
_ANALYZED_FILES: Final = (STATUS_FILE, INFERENCE_FILE, VARIANT_FILE, WARNINGS_FILE, SCORES_FILE)
_TEXT_FILES: Final = (CONFIG_FILE, ATTEMPTS_FILE, *_ANALYZED_FILES)
_READ_AHEAD: Final = 64
"""Number of runs whose files are read ahead. Reading ahead hides a file server's latency, but records take memory."""
_NO_RECORD: Final = "no record"
_HDF5_ERRORS: Final = (OSError, RuntimeError, KeyError, ValueError, TypeError)
"""Errors that h5py raises for a damaged file."""


@dataclass(frozen=True)
class CollectedRun:
    """A run's entry in the collected file.

    Attributes:
        state: the run's state.
        record: whether its record is in the file, does not exist, or cannot be read.
        reason: what is missing and why; empty if the run is done or paused and its record is in the file.
    """

    state: RunStatus
    record: Literal["here", "missing", "unreadable"]
    reason: str

    @property
    def is_incomplete(self) -> bool:
        """Whether the sweep needs the run, but it is unfinished or has no record."""
        return self.state.is_needed and (self.record != "here" or self.state.kind not in COMPLETE_STATES)


@dataclass(frozen=True)
class _RunFiles:
    """The contents of a run's small text files and of its record (None if there is none)."""

    texts: dict[str, bytes]
    record: bytes | None
    problem: str


def is_collected(path: Path) -> bool:
    """Return whether a file was written by :func:`write_collected_file`."""
    try:
        with open_unlocked(path) as file:
            return VERSION_ATTRIBUTE in file.attrs
    except _HDF5_ERRORS:
        return False


def collected_ids(path: Path) -> set[str]:
    """Return the ids of the runs whose records a collected file has; none if it is missing or damaged."""
    try:
        with open_unlocked(path) as file:
            table = file[METADATA_DIR][RUNS_TABLE]
            return {each.decode() for each in table["id"][()][table["record"][()] == b"here"]}
    except _HDF5_ERRORS:
        return set()


def write_collected_file(
    out: Path,
    folder: SweepFolder,
    states: Sequence[RunStatus],
    *,
    strip_paths: bool = False,
    before_replacing: Callable[[Sequence[CollectedRun]], None] | None = None,
) -> list[CollectedRun]:
    """Write the collected file atomically, without secrets.

    Args:
        out: the file; an existing one is replaced.
        folder: the sweep's folder, which is not modified.
        states: the states of its runs, in order. They must have been read before this call, so that a run whose state
            is done has its final record.
        strip_paths: whether to leave out the absolute paths that structlearn has added.
        before_replacing: called with the result while an existing file is still unchanged.

    Returns:
        A :class:`CollectedRun` for each run.

    Raises:
        RunError: the file cannot be written. An existing one is left unchanged.
    """
    from structlearn.hpc.files.hdf5_create import create_hdf5_file

    try:
        out.parent.mkdir(parents=True, exist_ok=True)
        with (
            replacing_atomically(out) as temporary,
            tempfile.TemporaryDirectory(dir=out.parent, prefix=".collect-") as private,  # the draft may hold secrets
            tempfile.TemporaryFile(dir=out.parent) as packed,
        ):
            draft, hider = Path(private, RECORD_FILE), SecretHider()
            # A copied object stays in the format in which it was written, which may be newer than that of our records.
            with create_hdf5_file(draft, "latest", packed) as file:
                parts = _write_contents(file, packed, folder, states, hider)
            if hider.has_found:
                rewrite_texts(draft, draft, partial(_hide_secrets, hider), columns=True)
            if strip_paths:
                rewrite_texts(draft, draft, strip_folders)
            draft.replace(temporary)
            if before_replacing is not None:
                before_replacing(parts)
            return parts
    except OSError as error:
        raise RunError(
            f"{out} cannot be written ({error.strerror or error}); free some space, or choose another --out"
        ) from None


def _write_contents(
    file: Any, packed: IO[bytes], folder: SweepFolder, states: Sequence[RunStatus], hider: SecretHider
) -> list[CollectedRun]:
    file.attrs[VERSION_ATTRIBUTE] = VERSION
    file.attrs["folder"] = _encode_text(str(folder.path.absolute()))
    file.attrs["time"] = time.time()
    parts = []
    with ThreadPoolExecutor(_READ_AHEAD // 4) as pool:
        for start in range(0, len(states), _READ_AHEAD):
            some = states[start : start + _READ_AHEAD]
            found = pool.map(lambda state: _read_run_files(folder.run_dir(state.id)), some)
            parts += [
                _write_run(file, packed, folder.run_dir(state.id), state, each, hider)
                for state, each in zip(some, found, strict=True)
            ]
    sweep_group = file.create_group(METADATA_DIR)
    stored = sorted(str(path.relative_to(folder.metadata)) for path in folder.stored_files.glob("*.json"))
    names = (RUNS_FILE, SUBMISSIONS_FILE, PUBLISHED_FILE, LADDER_FILE, HARMLESS_FILE, folder.tuning_file.name)
    for name in (*names, *stored):
        try:
            content = _read_regular_file(folder.metadata / name)
        except OSError:  # never submitted, or the sweep has no such file
            continue
        _write_lines(sweep_group, name, content)
        _learn_secrets(hider, name, content, is_submitted=name in stored)
    _write_runs_table(sweep_group.create_group(RUNS_TABLE), parts)
    return parts


def _learn_secrets(hider: SecretHider, name: str, content: bytes, *, is_submitted: bool = False) -> None:
    """Note the secrets in a text file. A submitted sweep file may have some in a variant that has no run."""
    from structlearn.jobs.sweep.state.stored_file import decode_object  # loads the sweep's parser

    text = content.decode(errors="replace")
    if name == CONFIG_FILE:
        hider.learn_config(text)
        return
    for document in text.splitlines() if name.endswith(".jsonl") else [text]:
        values: Any = document
        with suppress(ValueError, TypeError):
            values = json.loads(document, object_hook=decode_object)
        if is_submitted:
            hider.learn_settings(values)
        else:
            hider.learn_messages(values)
        if name == TUNING_FILE and isinstance(values, dict):
            hider.learn_settings(values.get("files"))


def _hide_secrets(hider: SecretHider, name: str, content: bytes) -> bytes:
    """Return a text without its secrets. In a submitted sweep file, JSON's wrappers part some from their names."""
    from structlearn.jobs.sweep.state.stored_file import decode_object, encode_values  # loads the sweep's parser

    if name in {STORED_FILE, TUNING_FILE}:
        with suppress(ValueError, TypeError):
            values = json.loads(content, object_hook=decode_object)
            return json.dumps(encode_values(hider.hide(values))).encode()
    return hider.edit(name, content)


def _read_run_files(run_dir: Path) -> _RunFiles:
    texts: dict[str, bytes] = {}
    for name in _TEXT_FILES:
        try:
            texts[name] = _read_regular_file(run_dir / name)
        except OSError:
            continue
    try:
        return _RunFiles(texts, _read_regular_file(run_dir / RECORD_FILE), "")
    except FileNotFoundError:
        return _RunFiles(texts, None, _NO_RECORD)
    except OSError as error:
        return _RunFiles(texts, None, f"{RECORD_FILE} cannot be read ({error.strerror or error})")


def _read_regular_file(path: Path) -> bytes:
    """Return the content of a file. Raises OSError, also if it is no regular file: reading a pipe would block."""
    descriptor = os.open(path, os.O_RDONLY | os.O_NONBLOCK)
    with os.fdopen(descriptor, "rb") as file:
        if not stat.S_ISREG(os.fstat(descriptor).st_mode):
            raise OSError(errno.EINVAL, "not a regular file", str(path))
        return file.read()


def _write_run(
    file: Any, packed: IO[bytes], run_dir: Path, state: RunStatus, found: _RunFiles, hider: SecretHider
) -> CollectedRun:
    """Write the group of one run, and its entry in the packed copy."""
    import numpy as np

    from structlearn.hpc.files.record_packed_copy import extract_packed_copy, pack_nodes

    group, problem, content = file.create_group(state.id), found.problem, found.record or b""
    for name, text in found.texts.items():
        _write_lines(group, name, text)
        _learn_secrets(hider, name, text)
    hider.learn_messages([state.label, state.error])
    if found.record is not None:
        try:
            with _open_snapshot(run_dir / RECORD_FILE, found.record) as (record, content):
                # The copy's checksum covers the whole record.
                copy = extract_packed_copy(content) or _verify_record(record)
                record.file.copy(record, group, name=RECORD_FILE)
                hider.learn_record(record.attrs, record.get("changes", {}))
        except _HDF5_ERRORS as error:
            problem = f"{RECORD_FILE} cannot be read ({' '.join(str(error).split())})"
            if RECORD_FILE in group:  # what was copied before the copy failed
                del group[RECORD_FILE]
    presence: Literal["here", "missing", "unreadable"] = (
        "here" if RECORD_FILE in group else "missing" if problem == _NO_RECORD else "unreadable"
    )
    part = CollectedRun(state, presence, _explain_incomplete(state, problem))
    for name in ("label", "error"):
        group.attrs[name] = _encode_text(getattr(state, name))
    group.attrs["state"] = _encode_text(state.kind)
    group.attrs["record"] = _encode_text(part.record)
    group.attrs["reason"] = _encode_text(part.reason)
    group.attrs["sha256"] = _encode_text(sha256 := hashlib.sha256(content).hexdigest() if content else "")
    group.attrs["bytes"] = len(content)
    if presence == "here" and copy:
        files = {RECORD_FILE: copy} | {name: found.texts.get(name, b"") for name in _ANALYZED_FILES}
        arrays = {name: np.frombuffer(each, np.uint8) for name, each in files.items()}
        packed.write(pack_nodes({"id": state.id, "sha256": sha256, "bytes": len(content)}, arrays))
    return part


@contextmanager
def _open_snapshot(path: Path, content: bytes) -> Iterator[tuple[Any, bytes]]:
    """Yield (an open record, its bytes) from an in-memory snapshot that no process writes to.

    A run replaces its record atomically. If a process has the file open for writing in HDF5's single-writer,
    multiple-reader mode (SWMR), HDF5 itself makes the copy, and sees a consistent state of each column. If the writer
    does not use that mode, HDF5 refuses.
    """
    import h5py

    if content[8:9] >= b"\x03" and content[11:12] != b"\0":  # since HDF5 1.10, a flag marks files open for writing
        memory = io.BytesIO()
        with (
            open_unlocked(path, libver="latest", swmr=True) as live,
            h5py.File(memory, "w", libver=("v110", "latest")) as still,
        ):
            live.copy(live["/"], still, name=RECORD_FILE)
            still.flush()
            yield still[RECORD_FILE], memory.getvalue()
        return
    with h5py.File(io.BytesIO(content), "r") as still:
        yield still["/"], content


def _verify_record(record: Any) -> bytes:
    """Read the whole record, because HDF5 copies damaged columns without checking them. Raises one of _HDF5_ERRORS.

    Numbers are read through h5py's low-level interface: creating a Dataset takes longer than reading a short column.

    Returns:
        The record's packed copy; empty if it cannot have one.
    """
    import h5py
    import numpy as np

    from structlearn.hpc.files.record_packed_copy import pack_record

    if "schema_version" not in record.attrs:
        raise ValueError("an HDF5 file of something else, without the attribute schema_version")

    def read(name: bytes) -> Any:
        node = h5py.h5o.open(record.id, name)
        if h5py.h5a.get_num_attrs(node):
            list(record[name].attrs.values())
        if not isinstance(node, h5py.h5d.DatasetID):
            return None
        shape, dtype = node.shape, node.dtype
        if not shape or dtype.kind not in "iuf":
            return np.asarray(record[name][()])
        node.read(h5py.h5s.ALL, h5py.h5s.ALL, values := np.zeros(shape, dtype))
        return values

    names: list[bytes] = []
    links: list[bytes] = []
    h5py.h5o.visit(record.id, names.append)
    record.id.links.visit(links.append)
    copy = pack_record(record.attrs, {name.decode(errors="replace"): read(name) for name in names})
    return copy if len(links) == len(names) else b""  # a copy cannot give an object a second name


def _explain_incomplete(state: RunStatus, problem: str) -> str:
    """Return what is missing from a run, and why."""
    why = [problem] if problem else []
    if state.kind not in COMPLETE_STATES and not problem:
        why = [f"as far as epoch {state.epoch}" + (f" of {state.epochs}" if state.epochs else "")]
    return ": ".join([*why, state.error] if state.error else why)


def _write_lines(group: Any, name: str, content: bytes) -> None:
    """Write a text file as a dataset, one element per line."""
    import numpy as np

    lines = content.removesuffix(b"\n").split(b"\n")
    group.create_dataset(name, data=np.array(lines, "S"), compression="gzip", fletcher32=True)


def _write_runs_table(group: Any, parts: Sequence[CollectedRun]) -> None:
    """Write the table of all runs, in their order."""
    import numpy as np

    states = [part.state for part in parts]
    texts = {"id": [state.id for state in states], "label": [state.label for state in states]}
    texts |= {"state": [state.kind for state in states], "reason": [part.reason for part in parts]}
    texts |= {"record": [part.record for part in parts]}
    numbers = {name: [getattr(state, name) for state in states] for name in ("epoch", "epochs", "starts", "stops")}
    columns = {name: np.array([text.encode() for text in column], "S") for name, column in texts.items()}
    columns |= {name: np.array(column, np.int64) for name, column in numbers.items()}
    for name, column in columns.items():
        group.create_dataset(name, data=column, fletcher32=len(column) > 0)


def _encode_text(text: str) -> Any:
    """Encode a string as records store it: fixed-length UTF-8."""
    import numpy as np

    return np.bytes_(text.encode())
