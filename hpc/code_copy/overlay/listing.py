"""The statuses and listings of a project as it was submitted, and the return of what is gone from it."""

from __future__ import annotations

import contextlib
import io
import itertools
import os
import stat

from .files import read_original, short_hash, stat_original, unobserved
from .project import USER

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Collection
    from typing import Any

    from .project import SubmittedProject


def list_modules(folder: str | os.PathLike[str], names: Collection[str]) -> list[str]:
    """Return the Python files and the packages among the entries of a folder."""
    packages = {name for name in names if name.isidentifier() and stat_original(f"{folder}/{name}/__init__.py")}
    return sorted(name for name in names if name.endswith(".py") or name in packages)


def added_modules(project: SubmittedProject, folder: str, present: set[str]) -> set[str]:
    """Return the entries of a folder that are new modules of the user. A registry would import a half-written one."""
    known, added = project.modules.get(folder), set()
    new = present - {*known, *project.copied_entries(folder)} if known else set()
    for entry in list_modules(project.path(folder), new):
        name = os.path.join(folder, entry if entry.endswith(".py") else f"{entry}/__init__.py")
        if project.author(name, project.stat(name)) == USER:
            added.add(entry)
    return added


def restore_folder(project: SubmittedProject, name: str | None) -> None:
    """Create a folder that is gone but seems to exist, so that a run can write into it."""
    if name and project.copied_entries(name) and any(project.served_files(name)):
        with contextlib.suppress(OSError), unobserved:
            os.makedirs(project.path(name))
            project.journal.add("returned", file=name)


def restore_files(project: SubmittedProject, name: str | None) -> None:
    """Put back the files at or below a name that are gone but seem to exist, so that a run can move or remove them."""
    for file in list(project.served_files(name)) if name else ():
        path, copy = project.path(file), project.stored_copy(file)
        if copy and not stat_original(path):
            restore_folder(project, os.path.dirname(file))
            with contextlib.suppress(OSError), unobserved, io.FileIO(path, "x") as stream:
                os.chmod(path, os.stat(copy).st_mode | stat.S_IWUSR)
                stream.write(read_original(copy))


def as_submitted(name: str, about: os.stat_result | None, copy: os.stat_result, time_ns: int) -> os.stat_result:
    """Return an original's status with the size and the time that it was submitted with."""
    time_ns = time_ns if time_ns >= 0 else copy.st_mtime_ns
    is_gone = about is None or not stat.S_ISREG(about.st_mode)
    status: Any = copy if is_gone else about
    fields, named = list(status), status.__reduce__()[1][1]
    if is_gone:  # equal files share a copy
        fields[stat.ST_MODE], fields[stat.ST_INO] = copy.st_mode | stat.S_IWUSR, int(short_hash(os.fsencode(name)), 16)
    fields[stat.ST_SIZE], fields[stat.ST_MTIME] = copy.st_size, time_ns // 10**9
    named.update(st_mtime=time_ns // 10**9 + time_ns % 10**9 * 1e-9, st_mtime_ns=time_ns)
    return os.stat_result(fields, named)


class Entries(itertools.chain, contextlib.AbstractContextManager):  # type: ignore[type-arg]
    """Stands for the iterator of `os.scandir`."""

    def close(self, *_: object) -> None:
        """End the iteration."""
        list(self)

    __exit__ = close


class SubmittedEntry:
    """Stands for the `os.DirEntry` of what has changed or is gone. It asks the overlay about `file`."""

    __class__ = os.DirEntry  # type: ignore[assignment]

    def __init__(self, folder: Any, name: Any, file: str) -> None:
        self.name, self._file = name, file
        self.path = name if isinstance(folder, int) else os.path.join(folder, name)

    def __fspath__(self) -> Any:
        return self.path

    def stat(self, *, follow_symlinks: bool = True) -> os.stat_result:
        """Return the status that the overlay gives it."""
        return (os.stat if follow_symlinks and self.is_symlink() else os.lstat)(self._file)

    def inode(self) -> int:
        """Return that of its status."""
        return os.lstat(self._file).st_ino

    def is_dir(self, *, follow_symlinks: bool = True) -> bool:
        """Return whether it is a folder."""
        return stat.S_ISDIR(self.stat(follow_symlinks=follow_symlinks).st_mode)

    def is_file(self, *, follow_symlinks: bool = True) -> bool:
        """Return whether it is a file."""
        return stat.S_ISREG(self.stat(follow_symlinks=follow_symlinks).st_mode)

    def is_symlink(self) -> bool:
        """Return whether it is a link."""
        return os.path.islink(self._file)

    def is_junction(self) -> bool:
        """Return False."""
        return False
