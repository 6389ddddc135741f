"""Repeat a read that the file system has failed, as Lustre and NFS do for a moment when a server changes."""

import errno
import os
import time
from collections.abc import Callable
from functools import wraps
from pathlib import Path
from typing import Concatenate, Final

from structlearn.hpc.runtime.console import print_notice
from structlearn.hpc.runtime.errors import RunError

RETRY_DELAYS_S = (0.5, 2.0, 5.0, 10.0)
_ERRNOS_OF_THE_FILE: Final = frozenset(
    {None, errno.ENOENT, errno.EISDIR, errno.ENOTDIR, errno.EINVAL, errno.ENAMETOOLONG}
)


class UnreadableFileError(RunError):
    """The file system has failed every read of a file, which may still be intact."""


def is_file_system_error(error: BaseException) -> bool:
    """Return whether an error says nothing about a file's presence and content."""
    return isinstance(error, OSError) and error.errno not in _ERRNOS_OF_THE_FILE


def retry_reads[**P, T](read: Callable[Concatenate[Path, P], T]) -> Callable[Concatenate[Path, P], T]:
    """Make a function of a path try again after an error of the file system, and at last raise UnreadableFileError."""

    @wraps(read)
    def retrying(path: Path, /, *args: P.args, **kwargs: P.kwargs) -> T:
        delays = list(RETRY_DELAYS_S)
        while True:
            try:
                return read(path, *args, **kwargs)
            except OSError as error:
                if not is_file_system_error(error):
                    raise
                problem = f"{path}: cannot be read ({os.strerror(error.errno or errno.EIO)})"
                if not delays or isinstance(error, PermissionError):
                    raise UnreadableFileError(
                        f"{problem}. Nothing was changed; run the same command again when it can be read, or move it "
                        f"away if it is lost"
                    ) from error
            print_notice(f"{problem}; trying again in {delays[0]:g} s")
            time.sleep(delays.pop(0))

    return retrying
