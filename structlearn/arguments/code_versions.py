"""When runs mix versions of the user's code. `status` and the reports share this rule."""

from collections.abc import Iterable, Mapping, Sequence
from typing import Final

_MAX_LISTED: Final = 4


def mixed_files(codes: Iterable[Mapping[str, Sequence[str]]]) -> set[str]:
    """Return the files that have several checksums, given each run's checksums by file."""
    versions: dict[str, set[str]] = {}
    for files in codes:
        for file, checksums in files.items():
            versions.setdefault(file, set()).update(checksums)
    return {file for file, checksums in versions.items() if len(checksums) > 1}


def list_files(files: Iterable[str]) -> str:
    """Join the first few names of files."""
    names = sorted(files)
    more = f" and {len(names) - _MAX_LISTED} more" if len(names) > _MAX_LISTED else ""
    return "".join(filter(str.isprintable, ", ".join(names[:_MAX_LISTED]))) + more
