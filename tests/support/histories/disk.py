"""A disk that fills up, and the ages of its files."""

import contextlib
import errno
import os
import stat
from pathlib import Path
from unittest import mock

from structlearn.hpc.locks import atomic_write

NO_SPACE = os.strerror(errno.ENOSPC)
_BLOCK_BYTES = 4096


class Disk:
    """The disk of the runs. While it is full, new files, new folders and appended lines take blocks, or fail.

    Attributes:
        free_blocks: None while there is room for everything.
    """

    def __init__(self):
        self.free_blocks, self._folder, self._patches = None, None, contextlib.ExitStack()

    def fill(self, folder, free_blocks):
        """Leave the files in a folder only some blocks."""
        self.free_blocks, self._folder = free_blocks, folder
        replace, mkdir, truncate, append = os.replace, os.mkdir, os.truncate, atomic_write._append_unlocked

        def replace_if_room(old, new):
            if str(old).endswith(".tmp"):  # this stands for the writes into it, which the product undoes likewise
                self._take(new, _count_blocks(old))
                self._take(new, -_count_blocks(new))
            replace(old, new)

        def mkdir_if_room(path, *more, **named):
            if not Path(path).exists():
                self._take(path, 1)
            mkdir(path, *more, **named)

        def truncate_and_free(path, size):
            self._take(path, -_count_blocks(path))
            truncate(path, size)

        def append_if_room(path, line):
            self._take(path, 1)
            append(path, line)

        def sync_if_room(descriptor):
            info = os.fstat(descriptor)
            if stat.S_ISREG(info.st_mode) and not info.st_nlink and info.st_size > self.free_blocks * _BLOCK_BYTES:
                raise OSError(errno.ENOSPC, NO_SPACE)

        for owner, name, replacement in [
            (os, "replace", replace_if_room),
            (os, "mkdir", mkdir_if_room),
            (os, "truncate", truncate_and_free),
            (os, "fsync", sync_if_room),
            (atomic_write, "_append_unlocked", append_if_room),
        ]:
            self._patches.enter_context(mock.patch.object(owner, name, replacement))

    def make_room(self):
        self.free_blocks = None
        self._patches.close()

    def is_full_at(self, path):
        return self.free_blocks is not None and Path(path).absolute().is_relative_to(self._folder)

    def _take(self, path, blocks):
        if self.is_full_at(path):
            if blocks > self.free_blocks:
                raise OSError(errno.ENOSPC, NO_SPACE, str(path))
            self.free_blocks -= blocks


def _count_blocks(path):
    return -(-Path(path).stat().st_size // _BLOCK_BYTES) if Path(path).exists() else 0


def date_files(folder, dates, today):
    """Give `today` to the files that have changed. Their own times are too close to give the same order each time.

    `dates` has the day and the real time of each file, by its path within the folder.
    """
    found = {}
    for parent, _, names in os.walk(folder):
        for path in (f"{parent}/{name}" for name in names):
            with contextlib.suppress(FileNotFoundError):  # the token of a lock
                name, time = path[len(str(folder)) + 1 :], os.stat(path).st_mtime_ns  # noqa: PTH116 - speed
                found[name] = dates[name] if name in dates and dates[name][1] == time else (today, time)
    return found
