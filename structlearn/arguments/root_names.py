"""The name that stands for the user's ``data.root`` in a run's id, in its checksums and in tables."""

from pathlib import PurePath


def name_root(root: str, folders: int) -> str:
    """Return the last name of a path, after that many of the folders above it."""
    path = PurePath(root)
    return str(PurePath(*path.parts[-1 - folders :])) if folders else path.name
