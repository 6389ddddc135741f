"""The user's code at one moment, and its copies in a sweep's folder.

`sweep/code/` has a file `ID.json` for each snapshot, and `index.json`, which says which run uses which. A copy is
`HASH/NAME`, so snapshots share their unchanged files. Nothing in it is ever changed, except the index.
"""

import json
import os
import subprocess
from collections.abc import Collection, Iterable
from contextlib import suppress
from dataclasses import asdict, dataclass, field
from pathlib import Path
from typing import Final, Self

from structlearn.hpc.code_copy.overlay import OUTPUTS_FILE, existing_root, read_names
from structlearn.hpc.code_copy.scan import CodeScanner, code_checksum, short_hash
from structlearn.hpc.locks.atomic_write import open_atomically, write_atomically
from structlearn.hpc.run_folder import SWEEP_DIR

LATEST: Final = "latest"
"""In the index, in place of a run's id: the snapshot of the last submission."""
_GIT_TIMEOUT_S: Final = 30.0


@dataclass(frozen=True)
class Snapshot:
    """The code behind some names. Files are named relative to `root`.

    Attributes:
        root: the directory of the submission.
        names: the files behind each name.
        checksums: the checksum of each of these files.
        commit: the commit of the git repository around `root`; empty if there is none.
        dirty: whether a tracked file differed from that commit, or one of these files was not tracked.
        is_copied: False if the user has turned the copy off.
        copies: each file's copy, relative to the store. It may have further files, for imports that are computed.
    """

    root: str
    names: dict[str, list[str]]
    checksums: dict[str, str]
    commit: str
    dirty: bool
    is_copied: bool = False
    copies: dict[str, str] = field(default_factory=dict)

    @classmethod
    def take(cls, scanner: CodeScanner, names: Iterable[str]) -> Self:
        """Read the code as it is now, without copying it."""
        found = scanner.scan(names)
        relative = {file: os.path.relpath(file, scanner.root) for file in scanner.contents}
        files = {name: [relative[file] for file in behind] for name, behind in found.items()}
        checksums = {relative[file]: code_checksum(file.name, content) for file, content in scanner.contents.items()}
        return cls(str(scanner.root), files, checksums, *git_state(scanner.root, list(scanner.contents)))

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
            return Snapshot(**json.loads(self.snapshot_file(identifier).read_bytes()))
        except (OSError, ValueError, TypeError):
            return None

    def save(self, snapshot: Snapshot, contents: dict[Path, bytes]) -> str:
        """Store a snapshot with copies of these files, and return its id."""
        self.path.mkdir(parents=True, exist_ok=True)
        copies = {}
        for file, content in contents.items():
            name = os.path.relpath(file, snapshot.root)
            copies[name] = f"{short_hash(content)}/{file.name}"
            copy = self.path / copies[name]
            if not copy.exists() or copy.read_bytes() != content:
                copy.parent.mkdir(exist_ok=True)
                with open_atomically(copy, durable=name in snapshot.checksums) as stream:
                    with suppress(OSError):  # a private file stays private
                        os.fchmod(stream.fileno(), file.stat().st_mode & 0o555)
                    stream.write(content)
        text = json.dumps(asdict(snapshot) | {"copies": copies}, indent=1, sort_keys=True) + "\n"
        identifier = short_hash(text.encode())
        write_atomically(self.snapshot_file(identifier), text)
        return identifier

    def copy_of(self, snapshot: Snapshot, file: str) -> Path | None:
        """Return the copy of a file; None if it has none, or a purge has taken it."""
        if file in snapshot.copies and (self.path / snapshot.copies[file]).exists():
            return self.path / snapshot.copies[file]
        return None

    def outputs(self) -> set[str]:
        """Return the files that were taken for settings until a run wrote to them."""
        return read_names(self.path / OUTPUTS_FILE)

    def index(self) -> dict[str, str]:
        """Return the id of each run's snapshot, in the order in which they were assigned."""
        try:
            return dict(json.loads((self.path / "index.json").read_bytes()))
        except (OSError, ValueError, TypeError):
            return {}

    def assign(self, identifier: str, runs: Iterable[str]) -> None:
        """Let runs use a snapshot from their next start on."""
        if identifier:
            assigned = dict.fromkeys(runs, identifier)
            index = {run: other for run, other in self.index().items() if run not in assigned} | assigned
            write_atomically(self.path / "index.json", json.dumps(index) + "\n")


def git_state(root: Path, files: Collection[Path]) -> tuple[str, bool]:
    """Return `Snapshot.commit` and `Snapshot.dirty`. If `root` is in no repository, that of a file counts."""
    folders = dict.fromkeys([root, *root.parents, *(folder for file in files for folder in file.parents)])
    repository = next((folder for folder in folders if os.path.exists(folder / ".git")), None)
    if repository is None:
        return "", False
    inside = [str(file) for file in files if repository in file.parents]
    try:
        commit = _run_git(repository, "rev-parse", "HEAD")
        changes = _run_git(repository, "status", "--porcelain", "--untracked-files=no")
        if inside and not changes:
            changes = _run_git(repository, "ls-files", "--others", "--", *inside)
    except (OSError, subprocess.SubprocessError):  # no git here, no commit yet, or a disk that hangs
        return "", False
    return commit, bool(changes)


def _run_git(repository: Path, *words: str) -> str:
    line = ("git", "--no-optional-locks", "--literal-pathspecs", "-C", str(repository), *words)
    done = subprocess.run(line, stdin=subprocess.DEVNULL, capture_output=True, timeout=_GIT_TIMEOUT_S, check=True)
    return done.stdout.decode(errors="replace").strip()
