"""The files of a run that only its model needs, how much room files take, and how a checkpoint is removed."""

import os
import re
import shutil
import stat
from collections.abc import Iterable, Iterator
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from structlearn.hpc import run_folder
from structlearn.hpc.run_folder import CHECKPOINT_NAME, CHECKPOINTS_DIR, LOGS_DIR, MANIFEST_FILE

_MODEL_FILES: Final = (
    run_folder.SAMPLES_FILE,
    run_folder.INHERITED_FILE,
    run_folder.ZCA_FILE,
    run_folder.ANALYSIS_FILE,
    run_folder.HOST_MARKERS_DIR,
    f"{LOGS_DIR}/rank-*.json",
    f"{LOGS_DIR}/seal",
)
"""What a configured run needs only to resume or to load its model. A start from the beginning writes it all again."""
_MODEL_FOLDERS: Final = {
    run_folder.MASKS_DIR: re.compile(r"level-\d+\.safetensors"),
    CHECKPOINTS_DIR: re.compile(rf"{CHECKPOINT_NAME.pattern}|[0-9a-f]{{12}}\.yaml"),
}
"""The folders with more of that, and the names that a run writes there. Any other file is the user's."""


@dataclass(frozen=True)
class DiskUsage:
    """The sizes of files, and their number. That includes folders, as a quota on files does."""

    bytes: int = 0
    files: int = 0

    def __add__(self, other: DiskUsage) -> DiskUsage:
        return DiskUsage(self.bytes + other.bytes, self.files + other.files)

    def __sub__(self, other: DiskUsage) -> DiskUsage:
        return self + other * -1

    def __mul__(self, factor: float) -> DiskUsage:
        return DiskUsage(round(self.bytes * factor), round(self.files * factor))


def measure_paths(paths: Iterable[Path], counted: set[int] | None = None) -> DiskUsage:
    """Return the room of files and whole folders. Hard links count once, and no symbolic link is followed.

    Args:
        paths: those that do not exist count as nothing.
        counted: the inodes of hard links to leave out. It gets those that are found.
    """
    counted = set() if counted is None else counted
    size = files = 0
    for path in paths:
        for info in _stat_tree(path):
            if info.st_ino in counted:
                continue
            files += 1
            if not stat.S_ISDIR(info.st_mode):
                size += info.st_size
                if info.st_nlink > 1:
                    counted.add(info.st_ino)
    return DiskUsage(size, files)


def _stat_tree(path: Path) -> Iterator[os.stat_result]:
    with suppress(OSError):  # a run may remove it meanwhile
        info = path.lstat()
        yield info
        for child in path.iterdir() if stat.S_ISDIR(info.st_mode) else ():
            yield from _stat_tree(child)


def list_checkpoints(run_dir: Path) -> list[Path]:
    """Return all checkpoints, oldest first, including incomplete ones and those set aside as damaged."""
    try:
        with os.scandir(run_dir / CHECKPOINTS_DIR) as entries:
            return sorted(Path(entry) for entry in entries if CHECKPOINT_NAME.fullmatch(entry.name))
    except FileNotFoundError:
        return []


def list_model_files(run_dir: Path) -> list[Path]:
    """Return what a configured run needs only for its model, with the checkpoints last. A user's files stay out."""
    paths = [path for pattern in _MODEL_FILES for path in run_dir.glob(pattern)]
    for name, own_names in _MODEL_FOLDERS.items():
        folder = run_dir / name
        if folder.is_dir() and not folder.is_symlink():
            entries = list(folder.iterdir())
            own = [entry for entry in entries if own_names.fullmatch(entry.name)]
            paths += [folder] if own == entries else own
    return paths


def remove_path(path: Path) -> None:
    """Remove a file or a folder. A manifest goes first, so that a half-removed checkpoint never counts as complete."""
    if path.is_symlink() or not path.is_dir():
        path.unlink(missing_ok=True)
        return
    (path / MANIFEST_FILE).unlink(missing_ok=True)
    shutil.rmtree(path)
