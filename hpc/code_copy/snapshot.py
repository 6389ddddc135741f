"""The user's code at one moment, and its copies in a sweep's folder.

`sweep/code/` has a file `ID.json` for each snapshot, and `index.json`, which says which run uses which. A copy is
`HASH/NAME`, so snapshots share their unchanged files. Nothing in it is ever changed, except the index and the
journal of the runs' outputs.
"""

import json
import os
import stat
from collections.abc import Iterable, Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import Annotated, Any, Final

from structlearn.arguments.stored_json import from_json, to_json
from structlearn.hpc.code_copy.overlay.files import (
    existing_root,
    read_original,
    read_snapshot,
    short_hash,
    stamp_of,
    stat_original,
)
from structlearn.hpc.code_copy.overlay.journal import Journal
from structlearn.hpc.code_copy.overlay.project import OUTPUTS_FILE
from structlearn.hpc.locks.atomic_write import write_atomically
from structlearn.hpc.locks.private_files import allowed_mode_of_copy
from structlearn.hpc.run_folder import SWEEP_DIR
from structlearn.hpc.runtime.path_checks import path_exists

LATEST: Final = "latest"
"""In the index, in place of a run's id: the snapshot of the last submission."""


@dataclass(frozen=True)
class Snapshot:
    """A project at a submission. Files are named relative to `root`. The fields after `copies` may be empty.

    Attributes:
        root: the directory of the submission.
        names: the files behind each name that the runs have.
        checksums: the checksum of each of these files.
        commit: the commit of the git repository around `root`; empty if there is none.
        dirty: whether a tracked file differed from that commit.
        is_copied: False if the user has turned the copy off.
        copies: each file's copy, relative to the store.
        stamps: each known file's size, time in nanoseconds, and hash. That of data and secrets is empty.
        imported: like `names`, without the modules that only a function imports.
        untracked: the known files in the repository that it did not track.
        modules: the modules and packages in each folder that has a copied file.
        links: the target of each link to a folder.
        include: `code.include`.
        exclude: `code.exclude`.
    """

    root: Annotated[str, "root"]
    names: Annotated[dict[str, list[str]], "names"]
    checksums: Annotated[dict[str, str], "checksums"]
    commit: Annotated[str, "commit"]
    dirty: Annotated[bool, "dirty"]
    is_copied: Annotated[bool, "is_copied"] = False
    copies: Annotated[dict[str, str], "copies"] = field(default_factory=dict)
    stamps: Annotated[dict[str, list[Any]], "stamps"] = field(default_factory=dict)
    imported: Annotated[dict[str, list[str]], "imported"] = field(default_factory=dict)
    untracked: Annotated[list[str], "untracked"] = field(default_factory=list)
    modules: Annotated[dict[str, list[str]], "modules"] = field(default_factory=dict)
    links: Annotated[dict[str, str], "links"] = field(default_factory=dict)
    include: Annotated[list[str], "include"] = field(default_factory=list)
    exclude: Annotated[list[str], "exclude"] = field(default_factory=list)

    @property
    def directory(self) -> Path:
        """Where the originals are."""
        return Path(existing_root(self.root))

    def checksums_of(self, names: Iterable[str]) -> dict[str, str]:
        """Return the checksums of the files behind some of its names."""
        return {file: self.checksums[file] for name in names for file in self.names.get(name, ())}


class CodeStore:
    """The snapshots in a sweep's folder. Whoever writes must hold the sweep's lock."""

    def __init__(self, sweep_dir: Path) -> None:
        self.path = sweep_dir.absolute() / SWEEP_DIR / "code"

    def snapshot_file(self, identifier: str) -> Path:
        """Return the file of a snapshot."""
        return self.path / f"{identifier}.json"

    def load(self, identifier: str) -> Snapshot | None:
        """Return a snapshot; None if it is missing or damaged."""
        try:
            return from_json(Snapshot, read_snapshot(self.snapshot_file(identifier)))
        except OSError, ValueError, TypeError:
            return None

    def save(self, snapshot: Snapshot, contents: Mapping[str, bytes]) -> str:
        """Store a snapshot with copies of these files, and return its id."""
        self.path.mkdir(parents=True, exist_ok=True)
        copies = {}
        for name, content in contents.items():
            copies[name] = f"{short_hash(content)}/{os.path.basename(name)}"
            copy, original = self.path / copies[name], Path(snapshot.root, name)
            allowed = allowed_mode_of_copy(original, self.path)
            with suppress(OSError):
                if read_original(copy) == content and not stat.S_IMODE(copy.stat().st_mode) & ~allowed:
                    continue
            mode = 0o444
            with suppress(OSError):
                mode = original.stat().st_mode & 0o555
            copy.parent.mkdir(exist_ok=True)
            write_atomically(copy, content, durable=name in snapshot.checksums, mode=mode & allowed)
        text = json.dumps(to_json(snapshot) | {"copies": copies}, sort_keys=True) + "\n"
        identifier = short_hash(text.encode())
        write_atomically(self.snapshot_file(identifier), text)
        return identifier

    def copy_of(self, snapshot: Snapshot, file: str) -> Path | None:
        """Return the copy of a file; None if it has none, or a purge has taken it."""
        copy = self.path / snapshot.copies[file] if file in snapshot.copies else None
        return copy if copy and path_exists(copy) else None

    def outputs(self, root: Path) -> set[str]:
        """Return the files of a project whose last change a run has made."""
        journal = Journal(str(self.path / OUTPUTS_FILE))
        last = {entry["file"]: entry for entry in journal.events("write", "written", "name")}
        return {
            file
            for file, entry in last.items()
            if "stamp" not in entry or entry["stamp"] == stamp_of(stat_original(root / file))
        }

    def index(self) -> dict[str, str]:
        """Return the id of each run's snapshot, in the order in which they were assigned."""
        try:
            return dict(json.loads((self.path / "index.json").read_bytes()))
        except OSError, ValueError, TypeError:
            return {}

    def assign(self, identifier: str, runs: Iterable[str]) -> None:
        """Let runs use a snapshot from their next start on."""
        if identifier:
            assigned = dict.fromkeys(runs, identifier)
            index = {run: other for run, other in self.index().items() if run not in assigned} | assigned
            write_atomically(self.path / "index.json", json.dumps(index) + "\n")
