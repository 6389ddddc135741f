"""Use a run's snapshot in this process: to train the run, or to load its model afterwards."""

import os
import sys
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Final

from structlearn.arguments.code_versions import list_files
from structlearn.hpc.code_copy.overlay import canonical_path, overlaid
from structlearn.hpc.code_copy.run_code import RunCode, find_edits, submitted_snapshot
from structlearn.hpc.code_copy.snapshot import CodeStore, Snapshot
from structlearn.hpc.run_folder import CODE_READS_LOG
from structlearn.hpc.runtime.console import print_notice

CURRENT_CODE_VARIABLE: Final = "STRUCTLEARN_CURRENT_CODE"
"""Environment variable: 1 loads a finished run with the user's files as they are now."""
_imported_copies: Final[dict[Path, str]] = {}
"""The copy that stood for each file when this process last used a snapshot. ``--cluster debug`` uses several."""


@contextmanager
def using_submitted_code(run_dir: Path) -> Iterator[None]:
    """Use the snapshot that a job has given this process for a run, if any."""
    store, identifier = CodeStore(run_dir.parent), submitted_snapshot(run_dir)
    snapshot = store.load(identifier) if identifier else None
    if snapshot is None or not snapshot.checksums:
        yield
        return
    _forget_other_versions(snapshot)
    with overlaid(str(store.snapshot_file(identifier)), str(run_dir.absolute() / CODE_READS_LOG)):
        yield
    code = RunCode.read(run_dir)
    if code and code.files.keys() - snapshot.checksums.keys():  # a computed import shows only when it is loaded
        _forget_modules(snapshot.directory / file for file in code.files)


@contextmanager
def using_trained_code(run_dir: Path) -> Iterator[None]:
    """Use the copy with which a run has trained if its files have changed since, and say which code is used."""
    store, code = CodeStore(run_dir.resolve().parent), RunCode.read(run_dir) or RunCode("", {})
    snapshot = store.load(code.snapshot) or Snapshot(code.root, {}, {}, code.commit, code.dirty)
    edited = find_edits(store, snapshot, {file: versions[-1] for file, versions in code.files.items()})
    changed = f"the code of {list_files(edited)} has changed since this run was trained"
    # The copies in a sweep from elsewhere are somebody else's code, which nobody has asked to run.
    has_copies = snapshot.root == str(Path.cwd()) and all(store.copy_of(snapshot, file) for file in edited)
    if edited and has_copies and os.environ.get(CURRENT_CODE_VARIABLE) != "1":
        print_notice(f"{changed}, so its copy is used; set {CURRENT_CODE_VARIABLE}=1 for the files as they are now")
        _forget_other_versions(snapshot)
        with overlaid(str(store.snapshot_file(code.snapshot))):
            yield
    else:
        if edited:
            print_notice(f"{changed}, and is used as it is now")
        yield


def _forget_other_versions(snapshot: Snapshot) -> None:
    root = snapshot.directory
    copies = {root / file: copy for file, copy in snapshot.copies.items()}
    if any(_imported_copies.get(file, copy) != copy for file, copy in copies.items()):
        _forget_modules(copies)
    _imported_copies.update(copies)


def _forget_modules(files: Iterable[Path]) -> None:
    """Let the next import of these files load them again."""
    paths = set(map(canonical_path, files))
    endings = tuple({os.path.basename(path) for path in paths})
    for name, module in list(sys.modules.items()):
        file = getattr(module, "__dict__", {}).get("__file__")
        if name != "__main__" and isinstance(file, str) and file.endswith(endings) and canonical_path(file) in paths:
            del sys.modules[name]
            package, _, last = name.rpartition(".")
            getattr(sys.modules.get(package), "__dict__", {}).pop(last, None)
