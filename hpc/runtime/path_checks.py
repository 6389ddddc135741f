"""Ask whether a file of a run or a sweep exists, without taking an error of the file system for its absence.

`Path.exists`, `is_file` and `is_dir` return False after any OSError, and `Path.glob` hides it. If a server fails for a
moment, a run would then start over, or a sweep would replace its state. These functions raise the error instead.
"""

import errno
import stat
from pathlib import Path
from typing import Final

_ERRNOS_OF_ABSENCE: Final = frozenset({errno.ENOENT, errno.ENOTDIR, errno.ELOOP})


def path_exists(path: Path) -> bool:
    """Return whether a path leads to anything. Raises OSError if that cannot be told."""
    return _file_mode(path) is not None


def is_existing_file(path: Path) -> bool:
    """Return whether a path leads to a regular file. Raises OSError if that cannot be told."""
    mode = _file_mode(path)
    return mode is not None and stat.S_ISREG(mode)


def is_existing_folder(path: Path) -> bool:
    """Return whether a path leads to a folder. Raises OSError if that cannot be told."""
    mode = _file_mode(path)
    return mode is not None and stat.S_ISDIR(mode)


def _file_mode(path: Path) -> int | None:
    try:
        return path.stat().st_mode
    except OSError as error:
        if error.errno not in _ERRNOS_OF_ABSENCE:
            raise
        return None
    except ValueError:  # no name has a null byte
        return None
