"""Write fencing: stop a process from writing to a folder whose lock it lost while it was suspended.

Code that modifies a locked folder calls :func:`confirm_ownership` first. No file system checks and writes atomically,
so a process that is suspended between the two still makes that one write.
"""

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Final

_checks: Final[list[Callable[[], None]]] = []


@contextmanager
def write_fence(check: Callable[[], None]) -> Iterator[None]:
    """Register a check for :func:`confirm_ownership`. It must return only if this process still holds its lock."""
    _checks.append(check)
    try:
        yield
    finally:
        _checks.remove(check)


def confirm_ownership() -> None:
    """Return only if this process still holds all folders that it has locked. Call this before modifying a file."""
    for check in tuple(_checks):
        check()
