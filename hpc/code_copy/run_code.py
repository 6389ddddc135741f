"""`code.json` in a run's folder: the code and the data that have trained the run, for its record and status.

The checksums cover the code and settings that the run has loaded or, after a start by hand, those that it names or
imports. They also cover each edited file that another program may have read. They do not cover installed packages, or
objects that were passed to `structlearn.train`. A checksum is ``unknown`` if nobody can tell which version was read.
"""

import json
import math
import os
from collections.abc import Collection, Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from itertools import groupby
from pathlib import Path
from typing import Annotated, Any, Final, Self

from structlearn.arguments.code_versions import list_files
from structlearn.arguments.even_spacing import evenly_spaced
from structlearn.arguments.stored_json import from_json, to_json
from structlearn.hpc.code_copy.checksums import code_checksum, file_checksum
from structlearn.hpc.code_copy.comparison import Comparison, find_edits, note_outputs
from structlearn.hpc.code_copy.data_checksums import (
    MAX_NAMED_BYTES,
    MAX_NAMED_FILES,
    MAX_READ_BYTES,
    MAX_READ_FILES,
    data_checksum,
    find_input_files,
)
from structlearn.hpc.code_copy.git import git_state
from structlearn.hpc.code_copy.overlay.files import MISSING, short_hash, stamp_of, stat_original, unobserved
from structlearn.hpc.code_copy.overlay.journal import Journal
from structlearn.hpc.code_copy.overlay.project import SubmittedProject
from structlearn.hpc.code_copy.scan import CodeScanner
from structlearn.hpc.code_copy.snapshot import CodeStore, Snapshot
from structlearn.hpc.locks.atomic_write import write_atomically
from structlearn.hpc.run_folder import CODE_FILE, CODE_READS_LOG
from structlearn.hpc.run_warnings import remove_warnings, save_warnings
from structlearn.hpc.runtime.console import print_notice
from structlearn.hpc.runtime.errors import RunError

ATTEMPT_VARIABLE: Final = "STRUCTLEARN_SUBMITTED_CODE"
"""Environment variable with a run's folder and the id of its snapshot, as JSON. A start by hand does not have it."""
_compared: Final[dict[Path, tuple[int, list[int]]]] = {}
"""For each run of this process, the attempt and the stamp of its journal at the last update."""


@dataclass(frozen=True)
class RunCode:
    """The code of a run.

    Attributes:
        root: the directory that its files are named relative to.
        files: the checksums with which each file has trained, oldest first.
        commit: as in a snapshot.
        dirty: whether its code differs from that commit.
        snapshot: the id of the snapshot of its last attempt; empty after a start by hand.
        began: the time in that attempt's journal; 0 once it has ended, or if it has none.
        named: the files behind its names.
        earlier: `files` before that attempt.
        edits: the hashes of the files that differed from the snapshot when that attempt began.
        messages: what that attempt has warned of and noted so far.
        scores: the record's attribute `score_code`, as of that attempt.
        data: like `files`, for its data. Those without `data_paths` are named by their path.
        data_paths: where that attempt has found its built-in data.
        arguments: a script's arguments. The files that they name are data, unless the attempt turns out to write them.
        checked: the data whose checksums that attempt has taken.
    """

    root: Annotated[str, "root"]
    files: Annotated[dict[str, list[str]], "files"]
    commit: Annotated[str, "commit"] = ""
    dirty: Annotated[bool, "dirty"] = False
    snapshot: Annotated[str, "snapshot"] = ""
    began: Annotated[int, "began"] = 0
    named: Annotated[list[str], "named"] = field(default_factory=list)
    earlier: Annotated[dict[str, list[str]], "earlier"] = field(default_factory=dict)
    edits: Annotated[dict[str, str], "edits"] = field(default_factory=dict)
    messages: Annotated[list[str], "messages"] = field(default_factory=list)
    scores: Annotated[dict[str, Any], "scores"] = field(default_factory=dict)
    data: Annotated[dict[str, list[str]], "data"] = field(default_factory=dict)
    data_paths: Annotated[dict[str, list[str]], "data_paths"] = field(default_factory=dict)
    arguments: Annotated[list[str], "arguments"] = field(default_factory=list)
    checked: Annotated[list[str], "checked"] = field(default_factory=list)

    @classmethod
    def read(cls, run_dir: Path) -> Self | None:
        """Return the code of a run; None if it is not known."""
        try:
            return from_json(cls, json.loads((run_dir / CODE_FILE).read_bytes()))
        except OSError, ValueError, TypeError:
            return None

    def write(self, run_dir: Path) -> None:
        """Replace the file. Raises OSError."""
        write_atomically(run_dir / CODE_FILE, json.dumps(to_json(self), indent=1) + "\n", durable=bool(self.files))

    @property
    def checksum(self) -> str:
        """One checksum of all files and versions."""
        return short_hash(json.dumps([self.files, self.data] if self.data else self.files, sort_keys=True).encode())

    def max_bytes_of(self, name: str) -> int:
        """Return how much of some data their checksum covers."""
        return MAX_READ_BYTES if name in self.data_paths else MAX_NAMED_BYTES

    def with_data(self, locations: Mapping[str, Sequence[str]]) -> Self:
        """Return a copy with the present checksums of further data, given their paths by their names."""
        data, checked = dict(self.data), list(self.checked)
        for name, paths in locations.items():
            if name not in checked and (checksum := data_checksum(paths, self.max_bytes_of(name))):
                data[name] = _with_versions(data.get(name, []), [checksum])
                checked.append(name)
        return replace(self, data=data, checked=checked)

    def record_attributes(self) -> dict[str, Any]:
        """Return the attributes of the run's record."""
        return {
            "code_checksum": self.checksum,
            "code_files": json.dumps(self.files, sort_keys=True, separators=(",", ":")),
            "data_files": json.dumps(self.data, sort_keys=True, separators=(",", ":")),
            "git_commit": self.commit,
            "git_dirty": int(self.dirty),
            **({"score_code": json.dumps(self.scores, sort_keys=True, separators=(",", ":"))} if self.scores else {}),
        }


def prepare_attempt(run_dir: Path) -> dict[str, str]:
    """In a job, return the environment variable that gives all ranks of a run's next attempt the same snapshot."""
    with suppress(OSError):
        (run_dir / CODE_READS_LOG).unlink()
    Journal(str(run_dir / CODE_READS_LOG)).add_timed("begin")
    identifier = CodeStore(run_dir.parent).index().get(run_dir.name, "")
    return {ATTEMPT_VARIABLE: json.dumps([str(run_dir.absolute()), identifier])}


def submitted_snapshot(run_dir: Path) -> str:
    """Return the id of the snapshot that a job has given this process for a run; empty if there is none."""
    folder, identifier = json.loads(os.environ.get(ATTEMPT_VARIABLE, '["", ""]'))
    return str(identifier) if identifier and Path(folder).resolve() == run_dir.resolve() else ""


def begin_run_code(
    run_dir: Path,
    names: Collection[str],
    *,
    resumes: bool,
    scores: dict[str, Any] | None = None,
    locations: Mapping[str, Sequence[str]] | None = None,
    options: Iterable[str] = (),
    arguments: Iterable[str] = (),
) -> None:
    """Store the code and the data with which an attempt begins, and warn if it is not what was submitted.

    Args:
        run_dir: the run's folder, which the caller has locked.
        names: what the run names.
        resumes: whether the attempt builds on earlier ones.
        scores: as in `RunCode`.
        locations: the paths of its built-in data, by their names.
        options: texts that may be paths of further inputs.
        arguments: as in `RunCode`.

    Raises:
        RunError: the copy of a file is gone, and the file has changed.
    """
    before = RunCode.read(run_dir)
    earlier = before.files if before and resumes else {}
    if before and not resumes:
        remove_warnings(run_dir, before.messages)
    store, identifier = CodeStore(run_dir.parent), submitted_snapshot(run_dir)
    snapshot = store.load(identifier) if identifier else None
    with unobserved:
        if snapshot is None:
            code = _unobserved_code(names, earlier, identifier)
            if identifier:
                _refuse_edits(Path(code.root), _recorded_checksums(run_dir.parent, identifier, code.files))
        else:
            root, submitted = snapshot.directory, snapshot.checksums_of(names)
            lost = {file for file in submitted.keys() & snapshot.copies if not store.copy_of(snapshot, file)}
            _refuse_edits(root, {file: submitted[file] for file in lost - store.outputs(root)})
            code = RunCode(str(root), earlier, snapshot.commit, snapshot.dirty, identifier, earlier=earlier)
        paths = {name: evenly_spaced(files, MAX_READ_FILES) for name, files in (locations or {}).items()}
        data = before.data if before and resumes else {}
        code = replace(code, scores=scores or {}, data=data, data_paths=paths).with_data(paths)
        if snapshot and names:
            project = _open_project(run_dir, identifier)
            named = sorted(snapshot.checksums_of(names))
            code = replace(code, began=_begin_of(project), named=named, edits=find_edits(project, snapshot))
            for file in [file for file, now in code.edits.items() if now == MISSING]:
                project.journal.add("gone", file=file)
            code = replace(code, arguments=[word for word in arguments if stat_original(os.path.expanduser(word))])
        _with_input_files(code, options, run_dir, snapshot).write(run_dir)
    _compared.pop(run_dir, None)
    update_run_code(run_dir)


def update_run_code(run_dir: Path, *, has_ended: bool = False) -> RunCode | None:
    """Return a run's code, after adding what its attempt has used so far. New warnings are printed and stored."""
    code = RunCode.read(run_dir)
    if code is None or not code.began:
        return code
    progress = (code.began, stamp_of(stat_original(run_dir / CODE_READS_LOG)))
    if _compared.get(run_dir) == progress and not has_ended:
        return code
    _compared[run_dir] = progress
    snapshot = CodeStore(run_dir.parent).load(code.snapshot)
    if snapshot is None:
        return code
    with unobserved, suppress(OSError):  # the record reports a full disk
        project = _open_project(run_dir, code.snapshot)
        if _begin_of(project) != code.began:  # this attempt only restores the record
            return code
        late_edits = find_edits(project, snapshot) if has_ended else None
        comparison = Comparison(project, snapshot, code.named, code.edits, late_edits)
        files = {file: versions for file, versions in code.earlier.items() if file not in comparison.written}
        for file, checksums in comparison.files.items():
            files[file] = _with_versions(files.get(file, []), checksums)
        warnings, notes = comparison.warnings(), comparison.notes()
        dirty = _is_dirty(snapshot, files, has_used_edits=comparison.has_used_edits)
        data = {name: versions for name, versions in code.data.items() if name not in comparison.written}
        before, code = code, replace(code, files=files, data=data, dirty=dirty, messages=[*warnings, *notes])
        code = _with_input_files(code, _opened_data(project, comparison.written), run_dir, snapshot)
        if has_ended:
            code = _with_input_files(code, code.arguments, run_dir, snapshot)
            note_outputs(project, [file for file, _ in (late_edits or {}).items() - code.edits.items()])
            code = replace(code, began=0, named=[], earlier={}, edits={}, arguments=[], checked=[])
        if code.messages != before.messages:
            remove_warnings(run_dir, before.messages)
            _report(run_dir, warnings, notes, known=before.messages)
        if code != before:
            code.write(run_dir)
    return code


def _unobserved_code(names: Collection[str], earlier: dict[str, list[str]], identifier: str) -> RunCode:
    """Return the code of an attempt without a snapshot: the files behind its names, as they are now."""
    root, files = Path.cwd(), dict(earlier)
    scanner = CodeScanner(root)
    scanner.scan(names)
    checksums = {file: file_checksum(root / file) for file in earlier if (root / file).exists()}
    for path, content in scanner.contents.items():
        checksums[os.path.relpath(path, root)] = code_checksum(path.name, content)
    for file, checksum in checksums.items():
        files[file] = _with_versions(files.get(file, []), [checksum])
    commit, dirty, untracked = git_state(root, list(scanner.contents))
    return RunCode(str(root), files, commit, dirty or bool(untracked), identifier)


def _recorded_checksums(sweep_dir: Path, identifier: str, files: Collection[str]) -> dict[str, str]:
    """Return the checksums that some files have in a lost snapshot, as far as its runs have recorded them."""
    checksums: dict[str, str] = {}
    for path in sweep_dir.glob(f"*/{CODE_FILE}"):
        code = RunCode.read(path.parent)
        if code and code.snapshot == identifier:
            checksums |= {file: code.files[file][-1] for file in code.files.keys() & files}
    return checksums


def _refuse_edits(root: Path, submitted: Mapping[str, str]) -> None:
    """Raise RunError if a file that has lost its copy no longer has the submitted checksum."""
    if edited := [file for file, checksum in submitted.items() if file_checksum(root / file) != checksum]:
        raise RunError(
            f"the code of {list_files(edited)} has changed since submit, and its copy is gone; restore the submitted "
            f"version, or call retry --failed to train the present code"
        )


def _opened_data(project: SubmittedProject, written: Collection[str]) -> list[str]:
    """Return the first data files that an attempt's Pythons are known to have read."""
    entries = project.journal.events("disk", "opened")
    names = dict.fromkeys(entry["file"] for entry in entries if not entry.get("hash"))
    return [name for name in names if name not in written][:MAX_NAMED_FILES]


def _with_input_files(code: RunCode, words: Iterable[str], run_dir: Path, snapshot: Snapshot | None) -> RunCode:
    """Add the files that some words name, unless they count as code or as built-in data."""
    words = [word for word in words if word not in code.checked]
    locations = {}
    known = {os.path.realpath(path) for paths in code.data_paths.values() for path in paths} if words else set()
    for name in find_input_files(words, run_dir, code.began if code.began > 0 else math.inf):
        path = os.path.expanduser(name)
        is_copied = snapshot is not None and os.path.relpath(path, code.root) in snapshot.copies
        if not is_copied and os.path.realpath(path) not in known:
            locations[name] = [path]
    return code.with_data(locations)


def _open_project(run_dir: Path, identifier: str) -> SubmittedProject:
    return SubmittedProject(str(CodeStore(run_dir.parent).snapshot_file(identifier)), str(run_dir / CODE_READS_LOG))


def _begin_of(project: SubmittedProject) -> int:
    """Return the time at which an attempt began; -1 if its journal lacks that."""
    return next((int(entry["time"]) for entry in project.journal.events("begin")), -1)


def _is_dirty(snapshot: Snapshot, files: Iterable[str], *, has_used_edits: bool) -> bool:
    """Return whether a run's files are not those of the snapshot's commit."""
    if not snapshot.commit:
        return False
    untracked, known = set(snapshot.untracked), snapshot.stamps or snapshot.copies or snapshot.checksums
    is_new = any(file in untracked or not (file in known or file.startswith(os.pardir)) for file in files)
    return snapshot.dirty or has_used_edits or is_new


def _report(run_dir: Path, warnings: list[str], notes: list[str], known: Collection[str]) -> None:
    save_warnings(run_dir, warnings, "run")
    save_warnings(run_dir, notes, "notes")
    for text in (*warnings, *notes):
        if text not in known:
            print_notice(f"warning: {text}" if text in warnings else text)


def _with_versions(versions: list[str], checksums: Iterable[str]) -> list[str]:
    return [checksum for checksum, _ in groupby([*versions, *checksums])]
