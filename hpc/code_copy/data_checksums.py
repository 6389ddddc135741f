"""Checksums of data files, which tell their versions apart at a bounded cost.

They cover names and contents, and no times, so a copy has the checksum of its original. Small data are read whole. Of
large data they cover the size and evenly spaced blocks of evenly spaced files. For ImageNet's folder, that takes the
listings of about 70 folders, and 256 images.

Weights, teachers, masks, and the files that a data function or a script names or opens have the smaller limits
`MAX_NAMED_BYTES` and `MAX_NAMED_FILES`. A named file that changes during the run is taken for an output. Data outdate
no run that has recorded no checksums, and neither do files that `submit` cannot read.
"""

import hashlib
import os
from collections.abc import Iterable, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Final

from structlearn.arguments.even_spacing import evenly_spaced
from structlearn.hpc.code_copy.overlay.files import SOURCE_SUFFIXES, is_installed, stat_original, unobserved
from structlearn.hpc.code_copy.project_files import has_data_suffix, is_secret
from structlearn.hpc.run_folder import MANIFEST_FILE, complete_checkpoints

MAX_READ_BYTES: Final = 1 << 28
MAX_READ_FILES: Final = 256
MAX_LISTED_FOLDERS: Final = 64
MAX_NAMED_FILES: Final = 32
"""A record names at most this many files of a folder that an option names, or of those that a function has opened."""
MAX_NAMED_BYTES: Final = 1 << 24
"""So much is read of each file that is named by its path, since a run may have many."""
_MAX_DEPTH: Final = 6
_BLOCK_BYTES: Final = 1 << 18
_IMAGE_SUFFIXES: Final = (".jpg", ".jpeg", ".png", ".bmp", ".gif", ".tif", ".tiff", ".webp", ".ppm", ".pgm")
_LABEL_SUFFIXES: Final = (".csv", ".tsv", ".jsonl", ".parquet")
_OUTPUT_SUFFIXES: Final = (".log", ".out", ".err", ".pyc", ".o", ".so", ".ipynb", ".pdf", ".svg", "~")
_SYSTEM_FOLDERS: Final = ("/proc/", "/sys/", "/etc/", "/usr/lib/")


def data_checksum(paths: Sequence[str], max_bytes: int = MAX_READ_BYTES) -> str:
    """Return a checksum of some files, or of a folder of images or shards; nothing if they cannot be read."""
    digest, files = hashlib.sha256(), []
    try:
        with unobserved:
            for path in map(Path, paths):
                if path.is_dir():
                    found = _select_images(path, _list_entries(path))
                    digest.update(os.fsencode("\n".join(os.path.relpath(file, path) for file in found)))
                    files += found
                else:
                    files.append(str(path))
            read = evenly_spaced(files, MAX_READ_FILES)
            for file in read:
                digest.update(_hash_blocks(Path(file), max_bytes // len(read)))
    except OSError:
        return ""
    return digest.hexdigest()[:12] if files else ""


def find_input_files(words: Iterable[str], run_dir: Path, began_ns: float) -> list[str]:
    """Return the files that some words name, and some data files of each folder that they name.

    What has changed since `began_ns` may be the run's output, and is left out. So is the rest of such a folder.
    """
    files = []
    with unobserved:
        for word in words:
            with suppress(OSError, ValueError, RuntimeError):  # it is no path
                files += _input_files(word, run_dir.resolve(), began_ns)
    return files


def may_be_data(file: str) -> bool:
    """Return whether a file's name is that of data, and not of a log or a note."""
    return has_data_suffix(file) and not file.endswith(_OUTPUT_SUFFIXES) and ".tfevents." not in file


def _input_files(word: str, run_dir: Path, began_ns: float) -> list[str]:
    path = Path(word).expanduser()
    real = path.resolve()
    if not word or real.is_relative_to(run_dir) or run_dir.is_relative_to(real) or Path.cwd().is_relative_to(real):
        return []
    if is_installed(real) or str(real).startswith(_SYSTEM_FOLDERS) or word.endswith(SOURCE_SUFFIXES):
        return []
    if checkpoints := list(complete_checkpoints(path)):  # the manifest has the tensors' checksums
        files = watched = [str(max(checkpoints) / MANIFEST_FILE)]
    elif path.is_dir():
        entries = _list_entries(path)
        files = evenly_spaced(list(filter(may_be_data, entries)), MAX_NAMED_FILES)
        watched = [str(path), *files, *evenly_spaced(entries, MAX_READ_FILES)]
    else:
        files = watched = [str(path)] if path.is_file() else []
    if any(about and about.st_mtime_ns >= began_ns for about in map(stat_original, watched)):
        return []
    return [os.path.normpath(Path(word, os.path.relpath(file, path))) for file in files if not is_secret(file)]


def _list_entries(folder: Path, max_folders: int = MAX_LISTED_FOLDERS, depth: int = 0) -> list[str]:
    """Return the entries of a folder and of some of its subfolders. The path of a folder ends with a slash."""
    with os.scandir(folder) as listing:
        entries = sorted(entry.path + os.sep * entry.is_dir() for entry in listing if not entry.name.startswith("."))
    if depth == _MAX_DEPTH:
        return entries
    subfolders = evenly_spaced([entry for entry in entries if entry.endswith(os.sep)], max_folders)
    for subfolder in subfolders:
        with suppress(PermissionError):  # such as lost+found
            entries += _list_entries(Path(subfolder), max_folders // len(subfolders), depth + 1)
    return entries


def _select_images(folder: Path, entries: Sequence[str]) -> list[str]:
    """Return the images and their tables, without the archive that they have come from; else the shards."""
    images = [entry for entry in entries if entry.lower().endswith(_IMAGE_SUFFIXES)]
    if not images:
        return list(filter(may_be_data, entries))
    tables = [entry for entry in entries if entry.endswith(_LABEL_SUFFIXES) and Path(entry).parent == folder]
    return [*tables, *images]


def _hash_blocks(file: Path, max_bytes: int) -> bytes:
    size = file.stat().st_size
    digest = hashlib.sha256(str(size).encode())
    with file.open("rb") as stream:
        for offset in evenly_spaced(range(0, size, _BLOCK_BYTES), max_bytes // _BLOCK_BYTES):
            stream.seek(offset)
            digest.update(stream.read(_BLOCK_BYTES))
    return digest.digest()
