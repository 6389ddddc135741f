"""Files that stay open between reads, up to a limit for the process.

On a cluster, each opening asks a metadata server. Random reads gain nothing from replacing one open file by another,
so the first files stay open, and the others are opened for each read. Read them with ``os.pread``, which has no
position of its own: threads and forked processes then share a file without a lock.
"""

import os
import resource
import weakref
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Final

MAX_OPEN_FILES: Final = 768
"""Later descriptors must stay below 1,024, which is all that ``select`` takes."""
_OPEN_FILES: Final[weakref.WeakSet[KeptOpen]] = weakref.WeakSet()


def _open_limit() -> int:
    """Return how many files may stay open: at most a quarter of ``ulimit -n``."""
    allowed = resource.getrlimit(resource.RLIMIT_NOFILE)[0]
    return MAX_OPEN_FILES if allowed == resource.RLIM_INFINITY else min(MAX_OPEN_FILES, allowed // 4)


class KeptOpen:
    """A file that stays open from its first read until this object is gone, unless too many others do."""

    def __init__(self, path: Path) -> None:
        self.path = path.absolute()
        self._descriptor: int | None = None

    @contextmanager
    def opened(self) -> Iterator[int]:
        """Yield a descriptor for reading. Raises OSError."""
        if self._descriptor is not None:
            yield self._descriptor
            return
        with self.path.open("rb", buffering=0) as file:
            if len(_OPEN_FILES) < _open_limit():
                _OPEN_FILES.add(self)
                descriptor = os.dup(file.fileno())
                weakref.finalize(self, os.close, descriptor)  # for each thread that gets here at the same time
                self._descriptor = descriptor
            yield file.fileno()
