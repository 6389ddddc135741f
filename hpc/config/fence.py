"""Checks before each write that keep a process out of a folder that it has lost while it was suspended.

No file system checks and writes in one step. A process that is suspended between the two still makes that one write.
"""

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Final

_checks: Final[list[Callable[[], None]]] = []


@contextmanager
def fenced(check: Callable[[], None]) -> Iterator[None]:
    """Have :func:`confirm` call a function, which returns only if this process still holds its folder."""
    _checks.append(check)
    try:
        yield
    finally:
        _checks.remove(check)


def confirm() -> None:
    """Return only if this process still holds all folders that it has locked. Call it before a file is changed."""
    for check in tuple(_checks):
        check()
