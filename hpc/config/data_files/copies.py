"""Whether two values of ``data.root`` hold copies of one dataset."""

import os
from pathlib import Path
from typing import Final

from structlearn.hpc.config.data_files.image_roots import expand_pattern, is_pattern
from structlearn.hpc.config.data_files.locate import is_table, locate_data_files
from structlearn.hpc.config.sections.data import DataConfig
from structlearn.hpc.config.sections.data_images import ImageFolders

MAX_COMPARED_BYTES: Final = 1 << 30
"""How much of each dataset is read, because this runs on a login node. Beyond it, names and sizes decide."""
_BLOCK_BYTES: Final = 1 << 20


def are_copies(first: DataConfig, second: DataConfig) -> bool:
    """Return whether two ``data`` sections name equal files. Raises OSError or ConfigError if one cannot be read."""
    files, other_files = _list_files(first), _list_files(second)
    if not files or _file_sizes(files) != _file_sizes(other_files):
        return False
    compared = 0
    for name, path in sorted(files.items()):
        with path.open("rb") as file, other_files[name].open("rb") as other:
            while block := file.read(_BLOCK_BYTES):
                if block != other.read(_BLOCK_BYTES):
                    return False
                compared += len(block)
                if compared >= MAX_COMPARED_BYTES:
                    return True
    return True


def _file_sizes(files: dict[str, Path]) -> dict[str, int]:
    return {name: path.stat().st_size for name, path in files.items()}


def _list_files(config: DataConfig) -> dict[str, Path]:
    """Return a dataset's files, under names that do not depend on where it is."""
    places = locate_data_files(config)
    if isinstance(config, ImageFolders):
        root = Path(config.root).expanduser()
        places = {"images": root.parent if is_table(root) else root}  # a table only names the images beside it
    files: dict[str, Path] = {}
    for role, place in places.items():
        if is_pattern(place):
            files |= {f"{role}/{number}": path for number, path in enumerate(expand_pattern(place))}
        elif place.is_dir():
            for folder, _, names in os.walk(place, followlinks=True):
                paths = [Path(folder, name) for name in names if not name.startswith(".")]
                files |= {f"{role}/{path.relative_to(place)}": path for path in paths if path.is_file()}
        else:
            files[role] = place
    return files
