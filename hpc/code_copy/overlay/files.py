"""The kinds of files, and access to the disk that no overlay redirects or notes."""

from __future__ import annotations

import _thread
import functools
import hashlib
import io
import json
import os
import posix
import sys

TYPE_CHECKING = False
if TYPE_CHECKING:
    from typing import Any

YAML_SUFFIXES = (".yaml", ".yml")
PROGRAM_SUFFIXES = (
    *(".sh", ".bash", ".zsh", ".slurm", ".sbatch", ".R", ".r", ".jl", ".js", ".lua", ".m", ".pl", ".rs", ".go"),
    *(".c", ".cc", ".cpp", ".cxx", ".h", ".hpp", ".cu", ".cuh", ".hip", ".cl", ".f90", ".pyx", ".pxd", ".stan"),
    *(".cmake", ".mk", "Makefile", "makefile", "CMakeLists.txt", "Snakefile"),
)
"""The endings of source files that a program other than Python runs or compiles."""
SOURCE_SUFFIXES = (".py", *YAML_SUFFIXES, *PROGRAM_SUFFIXES)
"""The endings of files that are never taken for data."""
SETTINGS_SUFFIXES = (*YAML_SUFFIXES, ".json", ".jsonnet", ".toml", ".ini", ".cfg", ".conf", ".gin", ".args")
MAX_TEXT_BYTES = 1_000_000
"""A larger file is data, unless it is Python or a program. Then it is not parsed."""
MISSING = "missing"
"""In place of the hash or the checksum of a file that cannot be read."""

_stat = getattr(posix.stat, "__wrapped__", posix.stat)  # an overlay may be installed already
_PACKAGE = os.path.dirname(os.path.dirname(os.path.dirname(os.path.dirname(os.path.abspath(__file__)))))
_LIBRARIES = tuple(
    spelling + os.sep
    for folder in (
        os.path.dirname(os.__file__),
        os.path.join(sys.prefix, "bin"),
        *(os.path.join(_PACKAGE, part) for part in ("", "hpc", "jobs", "analysis")),
    )
    for spelling in (folder, os.path.realpath(folder))
)


class Unobserved(_thread._local):  # noqa: SLF001 - threading.local, without the cost of importing threading
    """A context in which this thread's accesses are structlearn's own, and so go to the disk without a note.

    Start structlearn's helper processes in it. Any other program counts as one that may read and write the project.
    """

    depth = 0

    def __enter__(self) -> None:
        self.depth += 1

    def __exit__(self, *_: object) -> None:
        self.depth -= 1


# A process may have this package twice: as part of structlearn, and as `startup/sitecustomize.py` has loaded it.
unobserved: Unobserved = getattr(sys.modules.get("_structlearn_overlay.files"), "unobserved", None) or Unobserved()


def is_installed(path: str | os.PathLike[str]) -> bool:
    """Return whether an absolute path belongs to Python, to an installed package or to structlearn.

    All other code is the user's. This is the only definition of that.
    """
    folder = os.fspath(path) + os.sep
    if folder.startswith("<frozen "):  # the file name of a module that is built into Python
        return True
    return "/site-packages/" in folder or "/dist-packages/" in folder or folder.startswith(_LIBRARIES)


def is_hidden(name: str) -> bool:
    """Return whether a relative path has a part that begins with a dot, as those of caches do."""
    return any(part.startswith(".") and part != ".." for part in name.split(os.sep))


def suffix_of(path: str) -> str:
    """Return what follows the last dot of a base name; all of it if it has none."""
    return path.rpartition(os.sep)[2].rpartition(".")[2]


def canonical_path(file: str | os.PathLike[str]) -> str:
    """Return an absolute path without links among its folders. The file may be a link, whose target may change."""
    folder, name = os.path.split(file)
    return os.path.join(os.path.realpath(folder), name)


def locate(path: Any, dir_fd: int | None = None) -> str:
    """Return a path or a descriptor as text that holds without `dir_fd`. Raises OSError and TypeError."""
    if isinstance(path, int):
        return os.readlink(f"/proc/self/fd/{path}")
    return os.fsdecode(path) if dir_fd is None or dir_fd < 0 else os.path.join(locate(dir_fd), os.fsdecode(path))


def existing_root(root: str) -> str:
    """Return the directory of a submission; the working directory if the project has been moved."""
    return os.path.realpath(root) if stat_original(root) else os.getcwd()


def stat_original(file: str | os.PathLike[str]) -> os.stat_result | None:
    """Return what the disk says of a file; None if it is missing."""
    try:
        return _stat(file)
    except (OSError, ValueError):
        return None


def stamp_of(about: os.stat_result | None) -> list[int]:
    """Return the size and the time by which a file counts as unchanged; empty if it is missing."""
    return [about.st_size, about.st_mtime_ns] if about else []


def read_original(file: str | os.PathLike[str]) -> bytes:
    """Return a file's own content. Raises OSError."""
    with unobserved, io.FileIO(file) as stream:
        return stream.readall()


def short_hash(content: bytes) -> str:
    """Return twelve hexadecimal digits of a SHA-256."""
    return hashlib.sha256(content).hexdigest()[:12]


def hash_original(file: str | os.PathLike[str]) -> str:
    """Return the hash of a file as it is on the disk."""
    try:
        return short_hash(read_original(file))
    except OSError:
        return MISSING


def read_snapshot(file: str | os.PathLike[str]) -> Any:
    """Return the values in a snapshot's file, which the caller must not change. Raises OSError and ValueError."""
    about = _stat(file)
    return _parse_snapshot(os.fspath(file), (about.st_ino, about.st_size, about.st_ctime_ns))


@functools.lru_cache(maxsize=4)
def _parse_snapshot(file: str, _version: tuple[int, int, int]) -> Any:
    return json.loads(read_original(file))
