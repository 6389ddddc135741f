"""Paths that are arguments of a command or function."""

import os
from pathlib import Path


def expanded(path: Path | str) -> Path:
    """Return a path with ``~`` and variables replaced, unless a file has just that name.

    A shell leaves them in ``--out=~/report``, and in quotes.
    """
    return Path(path if os.path.lexists(path) else os.path.expanduser(os.path.expandvars(path)))  # noqa: PTH111 - never raises
