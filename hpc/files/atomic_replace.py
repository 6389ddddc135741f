"""Atomic replacement of a file whose writer opens it by path: checkpoint shards and the record."""

from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from structlearn.hpc.locks.atomic_write import sync_folder
from structlearn.hpc.locks.fence import confirm_ownership


@contextmanager
def replacing_atomically(path: Path) -> Iterator[Path]:
    """Yield a temporary path to create and fsync, and rename it to ``path`` on success.

    After an error the temporary file is removed, and the old file is unchanged. Ownership of the run folder is
    confirmed before every change to it.
    """
    temporary = path.with_name(f".{path.name}.tmp")
    confirm_ownership()
    temporary.unlink(missing_ok=True)
    try:
        yield temporary
        confirm_ownership()
        temporary.replace(path)
    except BaseException:
        confirm_ownership()  # another run may own the folder by now
        temporary.unlink(missing_ok=True)
        raise
    sync_folder(path.parent)
