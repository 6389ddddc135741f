"""Write files so that readers never see partial content, and only while this process still holds its locks."""

import errno
import os
import secrets
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import BinaryIO

from structlearn.hpc.locks.fence import confirm_ownership
from structlearn.hpc.locks.lease import TAKEOVER_S, Lease
from structlearn.hpc.runtime.errors import DISK_FULL_ERRNOS


def write_atomically(path: Path, content: str | bytes, *, durable: bool = True, mode: int | None = None) -> None:
    """Replace the content of a file in one step, as :func:`open_atomically` does."""
    with open_atomically(path, durable=durable, mode=mode) as file:
        file.write(content.encode() if isinstance(content, str) else content)


@contextmanager
def open_atomically(path: Path, *, durable: bool = True, mode: int | None = None) -> Iterator[BinaryIO]:
    """Open a file that atomically replaces `path`: a reader sees the old content or the new, never a part of either.

    ``durable`` also waits until the content is on disk; a heartbeat does not need that. With a ``mode``, the file
    has these permissions in place of the umask's, and never more for other users.
    """
    try:
        with replacing_atomically(path, durable=durable) as temporary:
            if mode is not None:
                temporary.touch(0o600)
            with temporary.open("wb") as file:
                if mode is not None:
                    with suppress(OSError):  # not every file system has permissions
                        os.fchmod(file.fileno(), mode)
                yield file
                if durable:
                    file.flush()
                    os.fsync(file.fileno())
    except OSError as error:
        if error.errno in DISK_FULL_ERRNOS:
            error.filename = error.filename or str(path)  # the error of a write names no file
        raise


@contextmanager
def replacing_atomically(path: Path, *, durable: bool = True, only_writer: bool = False) -> Iterator[Path]:
    """Yield a temporary path, and rename it to ``path`` on success. After an error, the old file is unchanged.

    Args:
        path: the file to replace.
        durable: wait until the rename is on disk. The caller syncs the content.
        only_writer: no other process writes this file. The temporary file then has a fixed name, so that those of
            killed processes do not pile up.
    """
    confirm_ownership()
    if only_writer:
        temporary = path.with_name(f".{path.name}.tmp")
        temporary.unlink(missing_ok=True)
    else:
        temporary = path.with_name(f".{path.name}.{secrets.token_hex(4)}.tmp")
    try:
        yield temporary
        confirm_ownership()
        temporary.replace(path)
    except BaseException:
        if only_writer:
            confirm_ownership()  # another run may own the folder by now, and use the same name
        temporary.unlink(missing_ok=True)
        raise
    if durable:
        sync_folder(path.parent)


def append_line(path: Path, line: str) -> None:
    """Append a line to a file in a single write, and sync it to disk. An unterminated last line is terminated first.

    Writers take turns, because each NFS client writes where it last saw the end of the file and could overwrite another
    client's line (open(2), O_APPEND; all versions). If a writer hangs, the line is written out of turn, not dropped.

    Raises:
        OSError: the line cannot be written completely.
    """
    confirm_ownership()
    with Lease(path) as lease:
        lease.acquire(TAKEOVER_S)
        confirm_ownership()
        _append_unlocked(path, line)


def _append_unlocked(path: Path, line: str) -> None:
    """Append a line. Reopening the file makes a network file system refresh its size."""
    descriptor = os.open(path, os.O_RDWR | os.O_APPEND | os.O_CREAT, 0o644)
    try:
        size = os.fstat(descriptor).st_size
        broken = size > 0 and os.pread(descriptor, 1, size - 1) != b"\n"
        content = f"{chr(10) if broken else ''}{line}\n".encode()
        if os.write(descriptor, content) < len(content):
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC), str(path))
        os.fsync(descriptor)
    finally:
        os.close(descriptor)


def sync_folder(folder: Path) -> None:
    """Make renames in a folder survive a power failure."""
    descriptor = os.open(folder, os.O_RDONLY)
    try:
        os.fsync(descriptor)
    finally:
        os.close(descriptor)
