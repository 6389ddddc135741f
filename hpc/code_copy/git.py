"""What git says of the user's project. Nothing here writes to a repository."""

import os
import shutil
import subprocess
import tempfile
from collections.abc import Collection, Iterable
from contextlib import suppress
from functools import cache
from pathlib import Path
from typing import Final, Self

from structlearn.hpc.runtime.console import print_notice

_TIMEOUT_S: Final = 30.0
_GIT_ERRORS: Final = (OSError, subprocess.SubprocessError)
"""No git here, no commit yet, somebody else's repository, or a disk that hangs."""
_print_once: Final = cache(print_notice)


class Repository:
    """The files that a repository tracks and ignores. Paths are absolute.

    Attributes:
        top: its folder.
        tracked: its files and submodules, and the folders that hold them.
        is_refused: whether git refuses to read it. Then it seems to track nothing.
    """

    def __init__(self, top: Path, *options: str) -> None:
        self.top, self.tracked, self.is_refused = top, {str(top)}, False
        try:
            names = _run_git(top, "ls-files", "-z", *options).split("\0")
        except subprocess.SubprocessError as error:
            self.is_refused, names = True, []
            reason = " ".join(os.fsdecode(getattr(error, "stderr", None) or str(error)).split())
            _print_once(f"warning: git refuses to read {top}, so runs get no git_commit from it; git says: {reason}")
        for name in filter(None, names):
            path = os.path.join(top, name)
            while path not in self.tracked:
                self.tracked.add(path)
                path = os.path.dirname(path)

    @classmethod
    def around(cls, folder: Path) -> Self | None:
        """Return the repository that has a folder; None if there is none or no git, or if it ignores the folder."""
        top = _find_top(folder)
        repository = cls(top) if top and shutil.which("git") else None
        return None if repository is None or repository.ignored([str(folder)]) else repository

    def holds(self, root: Path, files: Iterable[Path]) -> bool:
        """Return whether it tracks anything of a project. A repository of dotfiles merely lies above one."""
        return not self.tracked.isdisjoint(map(str, [root, *files]))

    def ignored(self, paths: Iterable[str]) -> set[str]:
        """Return those of some paths that git ignores."""
        untracked = [path for path in paths if path not in self.tracked]
        if not untracked:
            return set()
        words = ["check-ignore", "--no-index", "-z", "--stdin"]
        try:
            with tempfile.TemporaryDirectory() as empty:
                if self.is_refused:  # an empty repository applies its patterns, and none of its untrusted settings
                    _run_git(Path(empty), "init", "--bare")
                    with suppress(OSError):
                        shutil.copyfile(self.top / ".git/info/exclude", Path(empty, "info/exclude"))
                    words[:0] = [f"--git-dir={empty}", f"--work-tree={self.top}"]
                found = _run_git(self.top, *words, given="\0".join(untracked))
        except _GIT_ERRORS as error:
            is_none = isinstance(error, subprocess.CalledProcessError) and error.returncode == 1
            return set() if is_none else set(untracked)  # in doubt, nothing private is copied
        return set(filter(None, found.split("\0")))


def git_state(root: Path, files: Collection[Path]) -> tuple[str, bool, set[Path]]:
    """Return the commit, whether a tracked file differs from it, and those of `files` in it that it does not track.

    If no repository holds `root`, that of a file counts. Without any, the commit is empty.
    """
    folders = dict.fromkeys([root, *(file.parent for file in files)])
    for top in filter(None, dict.fromkeys(map(_find_top, folders))):
        with suppress(*_GIT_ERRORS):
            repository = Repository(top, "--recurse-submodules")
            if not repository.holds(root, files):
                continue
            commit = _run_git(top, "rev-parse", "HEAD").strip()
            changes = _run_git(top, "status", "--porcelain", "--untracked-files=no")
            inside = (file for file in files if str(file).startswith(os.path.join(top, "")))
            return commit, bool(changes), {file for file in inside if str(file) not in repository.tracked}
        break
    return "", False, set()


def _find_top(start: Path) -> Path | None:
    return next((folder for folder in (start, *start.parents) if os.path.exists(folder / ".git")), None)


def _run_git(top: Path, *words: str, given: str = "") -> str:
    line = ("git", "--no-optional-locks", "-C", str(top), *words)
    done = subprocess.run(line, input=os.fsencode(given), capture_output=True, timeout=_TIMEOUT_S, check=True)
    return os.fsdecode(done.stdout)
