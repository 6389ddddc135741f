"""Use a run's snapshot in this process: to train the run, or to load its model afterwards."""

import os
import sys
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Final

from structlearn.arguments.code_versions import list_files
from structlearn.hpc.code_copy.checksums import file_checksum
from structlearn.hpc.code_copy.overlay import overlaid
from structlearn.hpc.code_copy.overlay.files import canonical_path, stamp_of, stat_original
from structlearn.hpc.code_copy.overlay.patches import Overlay
from structlearn.hpc.code_copy.run_code import RunCode, submitted_snapshot
from structlearn.hpc.code_copy.snapshot import CodeStore, Snapshot
from structlearn.hpc.run_folder import CODE_READS_LOG
from structlearn.hpc.runtime.console import print_notice

CURRENT_CODE_VARIABLE: Final = "STRUCTLEARN_CURRENT_CODE"
"""Environment variable: 1 loads a finished run with the user's files as they are now."""
_imported_versions: Final[dict[str, object]] = {}
"""The version of each module when this process last used a snapshot. ``--cluster debug`` uses several."""
_active: Final[list[tuple[Snapshot, Overlay]]] = []
"""Those of the run which this process trains."""


@contextmanager
def using_submitted_code(run_dir: Path) -> Iterator[None]:
    """Use the snapshot that a job has given this process for a run, if any."""
    store, identifier = CodeStore(run_dir.parent), submitted_snapshot(run_dir)
    snapshot = store.load(identifier) if identifier else None
    if snapshot is None or not snapshot.names:
        yield
        return
    _forget_other_versions(snapshot)
    with overlaid(str(store.snapshot_file(identifier)), str(run_dir.absolute() / CODE_READS_LOG)) as overlay:
        _active.append((snapshot, overlay))
        try:
            yield
        finally:
            _active.pop()
            _forget_observed_imports(snapshot, overlay.project.journal.files("copy", "disk"))


def note_imported_modules(names: Iterable[str]) -> None:
    """Note the modules behind a run's names that an earlier run in this process has imported for it."""
    for snapshot, overlay in _active[-1:]:
        imported = snapshot.imported or snapshot.names
        for module in _loaded_modules(snapshot.directory / file for name in names for file in imported.get(name, ())):
            overlay.note_loaded(vars(sys.modules[module])["__file__"])


@contextmanager
def using_trained_code(run_dir: Path) -> Iterator[None]:
    """Use the copy with which a run has trained if its files have changed since, and say which code is used."""
    store, code = CodeStore(run_dir.resolve().parent), RunCode.read(run_dir) or RunCode("", {})
    snapshot, edited = _find_edited_files(store, code)
    changed = f"the code of {list_files(edited)} has changed since the training"
    # The copies in a sweep from elsewhere are somebody else's code, which nobody has asked to run.
    has_copies = snapshot.root == str(Path.cwd()) and all(store.copy_of(snapshot, file) for file in edited)
    if edited and has_copies and os.environ.get(CURRENT_CODE_VARIABLE) != "1":
        print_notice(f"{changed}, so its copy is used; set {CURRENT_CODE_VARIABLE}=1 for the files as they are now")
        copied = [snapshot.directory / file for file in snapshot.copies]
        _forget_modules(copied)
        try:
            # The data that the command is given may have a copy, too.
            with overlaid(str(store.snapshot_file(code.snapshot)), only=list(code.files)):
                yield
        finally:
            _forget_modules(copied)
    else:
        if edited:
            print_notice(f"{changed}, and is used as it is now")
        yield


def group_by_trained_code(run_dirs: Iterable[Path]) -> list[list[Path]]:
    """Return the runs that can share one `using_trained_code`. Those with unchanged files come first, in order."""
    unchanged: list[Path] = []
    groups: dict[tuple[str, str], list[Path]] = {}
    for run_dir in run_dirs:
        code = RunCode.read(run_dir) or RunCode("", {})
        key = code.snapshot, code.checksum
        if key not in groups:
            _, edited = _find_edited_files(CodeStore(run_dir.resolve().parent), code)
            groups[key] = [] if edited else unchanged
        groups[key].append(run_dir)
    changed = [group for group in groups.values() if group is not unchanged]
    return [unchanged, *changed] if unchanged else changed


def _find_edited_files(store: CodeStore, code: RunCode) -> tuple[Snapshot, list[str]]:
    """Return a run's snapshot, and those of its files that have changed since it has trained."""
    snapshot = store.load(code.snapshot) or Snapshot(code.root, {}, {}, code.commit, code.dirty)
    outputs = store.outputs(snapshot.directory)
    edited = [file for file, versions in code.files.items() if file_checksum(snapshot.directory / file) != versions[-1]]
    return snapshot, [file for file in edited if file not in outputs]


def _forget_other_versions(snapshot: Snapshot) -> None:
    root, versions = snapshot.directory, {}
    for file in (*snapshot.checksums, *snapshot.copies):
        if file.endswith(".py"):
            path = os.path.normpath(root / file)
            versions[path] = snapshot.copies.get(file) or stamp_of(stat_original(path))
    changed = [path for path, version in versions.items() if _imported_versions.get(path, version) != version]
    if _loaded_modules(changed):
        _forget_modules(versions)
    _imported_versions.update(versions)


def _forget_observed_imports(snapshot: Snapshot, files: set[str]) -> None:
    """Let the next run in this process load again what only its loading shows. Other modules may not allow that."""
    on_import = {file for behind in (snapshot.imported or snapshot.names).values() for file in behind}
    is_computed = bool(files - snapshot.checksums.keys())  # whichever module has asked for it may have kept it
    _forget_modules(snapshot.directory / file for file in (files if is_computed else files - on_import))


def _loaded_modules(files: Iterable[str | Path]) -> list[str]:
    paths = set(map(canonical_path, files))
    endings = tuple({os.path.basename(path) for path in paths})
    names = []
    for name, module in list(sys.modules.items()):
        file = getattr(module, "__dict__", {}).get("__file__")
        if name != "__main__" and isinstance(file, str) and file.endswith(endings) and canonical_path(file) in paths:
            names.append(name)
    return names


def _forget_modules(files: Iterable[str | Path]) -> None:
    """Let the next import of these files load them again."""
    for name in _loaded_modules(file for file in files if os.fspath(file).endswith(".py")):
        del sys.modules[name]
        package, _, last = name.rpartition(".")
        getattr(sys.modules.get(package), "__dict__", {}).pop(last, None)
