"""`code.json` in a run's folder: the code that has trained the run. The record and the status take it from there."""

import json
import os
from collections.abc import Callable, Collection, Iterable
from contextlib import suppress
from dataclasses import asdict, dataclass, field, replace
from pathlib import Path
from typing import Any, Final, Self

from structlearn.arguments.code_versions import list_files
from structlearn.hpc.code_copy.overlay import STARTED, WRITTEN_SUFFIX, read_names, read_original
from structlearn.hpc.code_copy.scan import CodeScanner, file_checksum, is_installed, short_hash
from structlearn.hpc.code_copy.snapshot import CodeStore, Snapshot, git_state
from structlearn.hpc.locks.atomic_write import write_atomically
from structlearn.hpc.run_folder import CODE_FILE, CODE_READS_LOG

ATTEMPT_VARIABLE: Final = "STRUCTLEARN_SUBMITTED_CODE"
"""Environment variable with a run's folder and the id of its snapshot, as JSON. A start by hand does not have it."""


@dataclass(frozen=True)
class RunCode:
    """The code of a run.

    Attributes:
        root: the directory that its files are named relative to.
        files: the checksums with which each file has trained, oldest first.
        commit: as in a snapshot.
        dirty: as in a snapshot.
        snapshot: the id of the snapshot of its last attempt; empty after a start by hand.
        replaced: the checksums of the originals that differed from their copies when that attempt began.
    """

    root: str
    files: dict[str, list[str]]
    commit: str = ""
    dirty: bool = False
    snapshot: str = ""
    replaced: dict[str, str] = field(default_factory=dict)

    @classmethod
    def read(cls, run_dir: Path) -> Self | None:
        """Return the code of a run; None if it is not known."""
        try:
            return cls(**json.loads((run_dir / CODE_FILE).read_bytes()))
        except (OSError, ValueError, TypeError):
            return None

    def write(self, run_dir: Path) -> None:
        """Replace the file. Raises OSError."""
        write_atomically(run_dir / CODE_FILE, json.dumps(asdict(self), indent=1) + "\n", durable=bool(self.files))

    @property
    def checksum(self) -> str:
        """One checksum of all files and versions."""
        return short_hash(json.dumps(self.files, sort_keys=True).encode())

    def record_attributes(self) -> dict[str, Any]:
        """Return the attributes of the run's record."""
        return {
            "code_checksum": self.checksum,
            "code_files": json.dumps(self.files, sort_keys=True, separators=(",", ":")),
            "git_commit": self.commit,
            "git_dirty": int(self.dirty),
        }


def prepare_attempt(run_dir: Path) -> dict[str, str]:
    """In a job, return the environment variable that gives all ranks of a run's next attempt the same snapshot."""
    for log in (CODE_READS_LOG, CODE_READS_LOG + WRITTEN_SUFFIX):
        with suppress(OSError):
            (run_dir / log).unlink()
    identifier = CodeStore(run_dir.parent).index().get(run_dir.name, "")
    return {ATTEMPT_VARIABLE: json.dumps([str(run_dir.absolute()), identifier])}


def submitted_snapshot(run_dir: Path) -> str:
    """Return the id of the snapshot that a job has given this process for a run; empty if there is none."""
    folder, identifier = json.loads(os.environ.get(ATTEMPT_VARIABLE, '["", ""]'))
    return str(identifier) if identifier and Path(folder).resolve() == run_dir.resolve() else ""


def begin_run_code(
    run_dir: Path, names: Collection[str], *, resumes: bool, reads_copy: Callable[[str], bool] = lambda _: True
) -> list[str]:
    """Store the code with which an attempt begins, and return warnings if it is not what was submitted.

    Args:
        run_dir: the run's folder, which the caller has locked.
        names: what the run names.
        resumes: whether the attempt builds on earlier ones.
        reads_copy: returns whether the run's program can be made to read the copy of a file.
    """
    store, identifier = CodeStore(run_dir.parent), submitted_snapshot(run_dir)
    submitted = store.load(identifier) if identifier else None
    snapshot = submitted or Snapshot.take(CodeScanner(Path.cwd()), names)
    root, checksums = snapshot.directory, snapshot.checksums_of(names)
    earlier = RunCode.read(run_dir) if resumes else None
    files = dict(earlier.files) if earlier else {}
    # A search may draw a name that its submission has not seen, and earlier attempts may have computed imports.
    unseen = CodeScanner(root).scan(name for name in names if name not in snapshot.names)
    further = {os.path.relpath(file, root) for behind in unseen.values() for file in behind} | files.keys()
    for file in further - checksums.keys():
        source = store.copy_of(snapshot, file) or root / file
        if source.exists():
            checksums[file] = file_checksum(source)

    edited = find_edits(store, snapshot, checksums) if submitted else {}
    replaced = {file: now for file, now in edited.items() if store.copy_of(snapshot, file) and reads_copy(file)}
    uncopied = {file: now for file, now in edited.items() if file not in replaced}
    for file, checksum in (checksums | uncopied).items():
        files[file] = _with_version(files.get(file, []), checksum)
    commit, dirty = git_state(root, [root / file for file in files]) if uncopied else (snapshot.commit, snapshot.dirty)
    RunCode(str(root), files, commit, dirty, identifier, replaced).write(run_dir)
    if identifier and not submitted and files:
        return ["the copy of the submitted code is gone, so this run uses the files as they are, changed or not"]
    return _describe_uncopied(uncopied)


def find_edits(store: CodeStore, snapshot: Snapshot, checksums: dict[str, str]) -> dict[str, str]:
    """Return the present checksums of the originals that no longer have the given ones."""
    root, edited = snapshot.directory, {}
    for file in checksums.keys() - store.outputs():
        copy = store.copy_of(snapshot, file)
        with suppress(OSError):
            if copy and read_original(copy) == read_original(root / file):  # far quicker than a checksum
                continue
        now = file_checksum(root / file)
        if now != checksums[file]:
            edited[file] = now
    return edited


def update_run_code(run_dir: Path) -> RunCode | None:
    """Return a run's code, after adding the files that it has loaded by computed names, and dropping its outputs."""
    code = RunCode.read(run_dir)
    if code is None or not code.snapshot or not code.files:
        return code
    store, root, files = CodeStore(run_dir.parent), Path(code.root), dict(code.files)
    loaded = read_names(run_dir / CODE_READS_LOG) - {STARTED, *files}
    added = [file for file in loaded if not _is_foreign(file, root, run_dir.resolve())]
    if added and (snapshot := store.load(code.snapshot)):
        files |= {file: [file_checksum(store.copy_of(snapshot, file) or root / file)] for file in added}
    for file in store.outputs():
        files.pop(file, None)
    if files != code.files:
        code = replace(code, files=files)
        with suppress(OSError):  # the record reports a full disk
            code.write(run_dir)
    return code


def confirm_copies(run_dir: Path, certain: Collection[str]) -> list[str]:
    """After a script, record the originals whose copies no Python has read, except `certain`; return warnings."""
    code, reads = update_run_code(run_dir), read_names(run_dir / CODE_READS_LOG)
    if code is None:
        return []
    unread = (code.replaced.keys() & code.files.keys()) - {*reads, *certain}
    if STARTED in reads:  # such a module was not needed
        unread = {file for file in unread if not file.endswith(".py")}
    if unread:
        corrected = {file: _with_version(code.files[file][:-1], code.replaced[file]) for file in unread}
        replace(code, files=code.files | corrected, dirty=bool(code.commit), replaced={}).write(run_dir)
    return _describe_uncopied(unread)


def _is_foreign(file: str, root: Path, run_dir: Path) -> bool:
    """Return whether a loaded file is a library's, or was generated into a cache or the run's folder."""
    is_hidden = any(part.startswith(".") and part != ".." for part in Path(file).parts)
    return is_hidden or is_installed(root / file) or run_dir in (root / file).parents


def _with_version(versions: list[str], checksum: str) -> list[str]:
    return versions if versions[-1:] == [checksum] else [*versions, checksum]


def _describe_uncopied(files: Iterable[str]) -> list[str]:
    named = list_files(files)
    return [f"the code of {named} has changed since submit, and this run uses it, not a copy"] if named else []
