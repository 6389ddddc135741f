"""What git says of the user's project. Nothing here writes to a repository."""

import os
import subprocess
from collections.abc import Collection, Iterable
from pathlib import Path
from typing import Final, Self

_TIMEOUT_S: Final = 30.0
_GIT_ERRORS: Final = (OSError, subprocess.SubprocessError)
"""No git here, no commit yet, somebody else's repository, or a disk that hangs."""


class Repository:
    """The files that a repository tracks and ignores. Paths are absolute.

    Attributes:
        top: its folder.
        tracked: its files and submodules, and the folders that hold them.
    """

    def __init__(self, top: Path) -> None:
        self.top = top
        self.tracked = {str(top)}
        for name in filter(None, _run_git(top, "ls-files", "-z").split("\0")):
            path = os.path.join(top, name)
            while path not in self.tracked:
                self.tracked.add(path)
                path = os.path.dirname(path)

    @classmethod
    def around(cls, folder: Path) -> Self | None:
        """Return the repository that has a folder; None if there is none, it ignores the folder, or git fails."""
        top = _find_top([folder, *folder.parents])
        try:
            repository = cls(top) if top else None
        except _GIT_ERRORS:
            return None
        return None if repository is None or repository.ignored([str(folder)]) else repository

    def ignored(self, paths: Iterable[str]) -> set[str]:
        """Return those of some paths that git ignores."""
        untracked = [path for path in paths if path not in self.tracked]
        if not untracked:
            return set()
        try:
            found = _run_git(self.top, "check-ignore", "--no-index", "-z", "--stdin", given="\0".join(untracked))
        except _GIT_ERRORS as error:
            is_none = isinstance(error, subprocess.CalledProcessError) and error.returncode == 1
            return set() if is_none else set(untracked)  # in doubt, nothing private is copied
        return set(filter(None, found.split("\0")))


def git_state(root: Path, files: Collection[Path]) -> tuple[str, bool, set[Path]]:
    """Return the commit, whether a tracked file differs from it, and those of `files` in it that it does not track.

    If `root` is in no repository, that of a file counts. Without any, the commit is empty.
    """
    folders = dict.fromkeys(file.parent for file in files)
    top = _find_top(dict.fromkeys([root, *root.parents, *(up for one in folders for up in (one, *one.parents))]))
    if top is None:
        return "", False, set()
    try:
        commit = _run_git(top, "rev-parse", "HEAD").strip()
        changes = _run_git(top, "status", "--porcelain", "--untracked-files=no")
        names = _run_git(top, "ls-files", "-z", "--recurse-submodules").split("\0") if files else []
    except _GIT_ERRORS:
        return "", False, set()
    tracked, prefix = set(names), os.path.join(top, "")
    inside = (file for file in files if str(file).startswith(prefix))
    return commit, bool(changes), {file for file in inside if str(file).removeprefix(prefix) not in tracked}


def _find_top(folders: Iterable[Path]) -> Path | None:
    return next((folder for folder in folders if os.path.exists(folder / ".git")), None)


def _run_git(top: Path, *words: str, given: str = "") -> str:
    line = ("git", "--no-optional-locks", "-C", str(top), *words)
    done = subprocess.run(line, input=os.fsencode(given), capture_output=True, timeout=_TIMEOUT_S, check=True)
    return os.fsdecode(done.stdout)
