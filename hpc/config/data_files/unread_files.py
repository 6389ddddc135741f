"""Count the files that lie among those of a data set, and are not read."""

import os
from collections.abc import Callable, Collection
from contextlib import suppress
from pathlib import Path

from structlearn.hpc.config.data_files.image_roots import expand_pattern, is_pattern
from structlearn.hpc.runtime.console import format_count


def unread_files_note(root: Path, read: Collection[Path], counts: Callable[[Path], bool] = lambda _: True) -> list[str]:
    """Return a note on the other files that a pattern matches, or else that share a folder with a file that is read."""
    known = {path.absolute() for path in read}
    if is_pattern(root):
        present = [path.absolute() for path in expand_pattern(root)]
    else:
        present = []
        for folder in {path.parent for path in known} | ({root.absolute()} if root.is_dir() else set()):
            with suppress(OSError), os.scandir(folder) as entries:
                present += [Path(entry) for entry in entries if not entry.is_dir()]
    unread = sorted(path.name for path in present if path not in known and path.name[0] != "." and counts(path))
    if not unread:
        return []
    names = ", ".join(unread[:3]) + (", ..." if len(unread) > 3 else "")
    return [f"{root}: left out {format_count(len(unread), 'other file')}: {names}"]
