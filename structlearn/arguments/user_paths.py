"""Expand ``~`` and environment variables in paths that are passed to a command or function."""

import os
from pathlib import Path


def expand_user_path(path: Path | str) -> Path:
    """Expand ``~`` and environment variables in a path, unless a file has exactly that name.

    A shell does not expand them in ``--out=~/report`` or inside quotes.
    """
    return Path(path if os.path.lexists(path) else os.path.expanduser(os.path.expandvars(path)))  # noqa: PTH111 - never raises
