"""The files of a project: those that git does not ignore, or without git those with a suffix of code or settings."""

import glob
import os
import re
from collections import Counter, defaultdict
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from fnmatch import fnmatchcase
from itertools import islice
from pathlib import Path
from typing import Final

from structlearn.arguments.secrets import SECRET_FOLDERS, is_secret_file
from structlearn.hpc.code_copy.git import Repository
from structlearn.hpc.code_copy.overlay.files import (
    MAX_TEXT_BYTES,
    SETTINGS_SUFFIXES,
    SOURCE_SUFFIXES,
    canonical_path,
    is_installed,
)
from structlearn.hpc.run_folder import CONFIG_FILE, LOGS_DIR, STATUS_FILE, SWEEP_DIR
from structlearn.hpc.runtime.errors import ConfigError

MAX_FILES: Final = 10_000
MAX_BYTES: Final = 100_000_000
"""The limits of a copy."""
_MAX_LISTED: Final = 300_000
"""Directory entries after which the search ends, so that a dataset among the code does not hold `submit` up."""
_MAX_UNTRACKED: Final = 200
"""More untracked files in one folder are data, except source files. So are more folders, unless they have Python."""
_DATA_FOLDERS: Final = ("data", "datasets")
_TABLE_SUFFIXES: Final = (".csv", ".tsv", ".jsonl")
_OTHER_DATA: Final = re.compile(
    r"\.(jpe?g|png|gif|bmp|tiff?|webp|svg|pdf|wav|flac|mp[34]|ogg|avi|np[yz]|h5|hdf5|mat|pkl|parquet|arrow|bin|pth?"
    r"|ckpt|safetensors|onnx|zip|tar|gz|xz|bz2|ipynb|log|out|err|pyc|o|so)$|~$|\.tfevents\.",
    re.IGNORECASE,
)
"""Files that are not even watched: logs and checkpoints change in a project that nobody has touched."""


class TooLargeError(ConfigError):
    """The code does not fit into a copy."""


class ProjectFiles:
    """Sorts the files below some folders. Paths are absolute, and have no links among their folders.

    What the runs name or the user includes must fit into the copy. The other files get the room that is left.

    Args:
        root: the directory that patterns refer to.
        exclude: `code.exclude`.
        data: the paths where runs read their data.

    Attributes:
        copied: the size of each file to copy.
        optional: the size of each file that :meth:`fill` copies if there is room.
        included: those that the user has asked for by a pattern. They are copied even if they are binary.
        watched: the files of which only the size and the time are kept.
        links: the target of each link to a folder.
        left_out: the number of files without room, by a pattern that matches them.
        is_complete: False if the search has ended early.
    """

    def __init__(self, root: Path, exclude: Sequence[str], data: Iterable[Path] = ()) -> None:
        self.copied: dict[str, int] = {}
        self.included: set[str] = set()
        self.watched: set[str] = set()
        self.links: dict[str, str] = {}
        self.is_complete = True
        self.left_out: Counter[str] = Counter()
        self.optional: dict[str, int] = {}
        self._root, self._bytes, self._listed = root, 0, 0
        self._exclude = [self._relative_pattern(pattern) for pattern in exclude]
        self._data = tuple(os.path.realpath(path) + os.sep for path in data)
        self._data_folders = tuple(os.path.join(root, name, "") for name in _DATA_FOLDERS)

    def add_folder(self, folder: Path, repository: Repository | None, *, is_declared: bool = False) -> None:
        """Add the files below a folder. If the user has declared it, any suffix counts, and it must fit."""
        level = [str(folder)]
        while level:
            entries = [
                entry for current in level for entry in self._list(current, repository, is_top=level == [str(folder)])
            ]
            ignored = repository.ignored(entry.path for entry in entries) if repository else set()
            level = []
            for entry in entries:
                if not _is_folder(entry):
                    is_wanted = entry.path not in ignored and (is_declared or bool(repository) or _is_code(entry.name))
                    self._add_listed(entry, is_wanted=is_wanted, is_declared=is_declared)
                elif entry.is_symlink():
                    self.links[entry.path] = os.path.realpath(entry.path)
                elif entry.path in ignored:
                    continue
                elif os.path.exists(os.path.join(entry.path, ".git")):
                    self.add_folder(Path(entry.path), Repository.around(Path(entry.path)), is_declared=is_declared)
                else:
                    level.append(entry.path)

    def include(self, pattern: str) -> None:
        """Add what an entry of `code.include` stands for. Raises ConfigError."""
        typed = os.path.expanduser(pattern)
        is_literal = os.path.exists(self._root / typed)
        found = iter([typed]) if is_literal else glob.iglob(typed, root_dir=self._root, recursive=True)
        paths = [os.path.join(self._root, path) for path in islice(found, _MAX_LISTED)]
        if not is_literal and os.sep not in typed:  # as in .gitignore, it matches in any folder
            listed = (*self.copied, *self.watched, *self.optional)
            paths += [file for file in listed if fnmatchcase(os.path.basename(file), typed)]
        if not paths:
            raise ConfigError(f"code.include: {pattern} matches nothing from {self._root}; give a folder or a pattern")
        for path in paths:
            if os.path.isdir(path) and "**" not in typed:
                folder = Path(path).resolve()
                self.add_folder(folder, Repository.around(folder), is_declared=True)
            elif os.path.isfile(path) and (is_literal or not is_secret(path)) and not path.endswith(".pyc"):
                file = canonical_path(path)
                if not self.is_excluded(file):
                    self.included.add(file)
                    self.add_file(file, os.path.getsize(file))

    def add_file(self, file: str, size: int) -> None:
        """Add a file to those that are copied. Raises TooLargeError."""
        self._bytes += size - self.copied.get(file, 0)
        self.copied[file] = size
        if len(self.copied) > MAX_FILES or self._bytes > MAX_BYTES:
            raise TooLargeError(self._describe_excess())

    def fill(self) -> None:
        """Add the optional files. If not all fit, the most numerous or largest kinds stay out: data and outputs."""
        groups: dict[tuple[str, str], dict[str, int]] = defaultdict(dict)
        suffixes: dict[str, dict[str, int]] = defaultdict(dict)
        for file, size in self.optional.items():
            if file not in self.copied:
                suffix = os.path.splitext(file)[1]
                groups[self._pattern_without_suffix(file), suffix][file] = suffixes[suffix][file] = size
        shares = {suffix: _share_of_copy(sizes) for suffix, sizes in suffixes.items()}
        for stem, suffix in sorted(groups, key=lambda key: (shares[key[1]], _share_of_copy(groups[key]), key)):
            sizes = groups[stem, suffix]
            if self.has_room(sizes):
                for file, size in sizes.items():
                    self._add_text(file, size)
            else:
                self.left_out[stem + suffix] = len(sizes)
                for file in sizes:
                    self._watch(file)

    def is_excluded(self, path: str) -> bool:
        """Return whether `code.exclude` has a file or a folder."""
        if not self._exclude:
            return False
        name = os.path.relpath(path, self._root)
        parts = name.split(os.sep)
        for pattern in self._exclude:
            if os.sep not in pattern and any(fnmatchcase(part, pattern) for part in parts if part != os.pardir):
                return True
            if fnmatchcase(name, pattern) or fnmatchcase(name, f"{pattern}/*"):
                return True
        return False

    def is_data(self, file: str) -> bool:
        """Return whether a file lies among the data, and is no source file."""
        return f"{file}/".startswith(self._data + self._data_folders) and not file.endswith(SOURCE_SUFFIXES)

    def has_room(self, sizes: Mapping[str, int]) -> bool:
        """Return whether further files of these sizes fit."""
        return len(self.copied) + len(sizes) <= MAX_FILES and self._bytes + sum(sizes.values()) <= MAX_BYTES

    def _pattern_without_suffix(self, file: str) -> str:
        """Return a pattern with a file's top folder and its depth, such as ``outputs/*/*``."""
        name = relative_name(file, self._root)
        top = top_entry(os.path.dirname(name))
        return os.path.join(top, *["*"] * name.removeprefix(top).count(os.sep)) if top else "*"

    def _relative_pattern(self, pattern: str) -> str:
        name = os.path.relpath(os.path.join(self._root, os.path.expanduser(pattern)), self._root)
        return name.removeprefix("**/").removesuffix("/**")

    def _list(self, folder: str, repository: Repository | None, *, is_top: bool) -> list[os.DirEntry[str]]:
        """Return the entries of a folder that may be code, or hold some."""
        if self._listed > _MAX_LISTED:
            self.is_complete = False
            return []
        entries = _read_entries(folder, 2 * MAX_FILES)
        self._listed += len(entries)
        self.is_complete &= len(entries) < 2 * MAX_FILES or not any(entry.name.endswith(".py") for entry in entries)
        if not is_top and _is_generated(folder, {entry.name for entry in entries}):
            return []
        kept: list[os.DirEntry[str]] = []
        files: list[os.DirEntry[str]] = []
        folders: list[os.DirEntry[str]] = []
        for entry in entries:
            if entry.name.startswith((".", "__pycache__")) or _OTHER_DATA.search(entry.name):
                continue
            if self.is_excluded(entry.path) or entry.name in SECRET_FOLDERS:
                continue
            if entry.name.endswith(SOURCE_SUFFIXES) or (repository and entry.path in repository.tracked):
                kept.append(entry)
            else:
                (folders if _is_folder(entry) else files).append(entry)
        if len(files) <= _MAX_UNTRACKED:
            kept += files
        if len(folders) <= _MAX_UNTRACKED or any(_has_python(entry.path) for entry in folders[:10]):
            kept += folders
        return kept

    def _add_listed(self, entry: os.DirEntry[str], *, is_wanted: bool, is_declared: bool) -> None:
        with suppress(OSError):  # it is gone, or a link that leads nowhere
            if not entry.is_file():
                return
            size = entry.stat().st_size
            if f"{entry.path}/".startswith(self._data) and not entry.name.endswith(SOURCE_SUFFIXES):
                return  # a run checks its own data
            is_small = size <= MAX_TEXT_BYTES or entry.name.endswith(".py")
            is_data = entry.name.endswith(_TABLE_SUFFIXES) or (self.is_data(entry.path) and not is_declared)
            if not is_wanted or not is_small or is_data or is_secret(entry.path):
                self._watch(entry.path)
                return
            self.optional[entry.path] = size
            if is_declared:
                self._add_text(entry.path, size)

    def _add_text(self, file: str, size: int) -> None:
        with suppress(OSError):
            if not _is_binary(file):
                self.add_file(file, size)

    def _watch(self, file: str) -> None:
        if len(self.watched) < MAX_FILES:
            self.watched.add(file)

    def _describe_excess(self) -> str:
        counts: Counter[str] = Counter()
        for file, size in self.copied.items():
            counts[top_entry(os.path.relpath(file, self._root))] += 1 if len(self.copied) > MAX_FILES else size
        largest = counts.most_common(1)[0][0]
        return (
            f"the runs' code and code.include have more than the {MAX_FILES:,} files or {MAX_BYTES // 10**6} MB that "
            f"submit copies, most of them in {largest}; include less, leave files out with "
            f"code: {{exclude: [{largest}]}}, or submit with --no-code-copy"
        )


def relative_name(file: str | Path, root: Path) -> str:
    """Return an absolute path relative to a folder."""
    inside = str(file).removeprefix(f"{root}{os.sep}")  # far quicker than relpath
    return os.path.relpath(file, root) if os.path.isabs(inside) else inside


def top_entry(name: str) -> str:
    """Return the first part of a relative path, after any ``..``."""
    parts = name.split(os.sep)
    return os.sep.join(parts[: parts.count(os.pardir) + 1])


def is_secret(file: str) -> bool:
    """Return whether a file's name says that it must stay out of a folder which users may share."""
    return is_secret_file(os.path.basename(file))


def _share_of_copy(sizes: Mapping[str, int]) -> float:
    return max(len(sizes) / MAX_FILES, sum(sizes.values()) / MAX_BYTES)


def is_in_secret_folder(file: str) -> bool:
    """Return whether a relative path leads through a folder of secrets, or a hidden one."""
    folders = [name for name in file.split(os.sep)[:-1] if name != os.pardir]
    return any(name in SECRET_FOLDERS or name.startswith(".") for name in folders)


def has_data_suffix(file: str) -> bool:
    """Return whether a file's name is that of a table, an image, an array, a log or the like."""
    return file.endswith(_TABLE_SUFFIXES) or bool(_OTHER_DATA.search(file))


def _is_code(name: str) -> bool:
    return name.endswith((*SOURCE_SUFFIXES, *SETTINGS_SUFFIXES))


def _is_binary(file: str) -> bool:
    """Return whether a file begins like binary data. It gets no copy, so it must not count towards the limits."""
    if _is_code(file):
        return False
    with open(file, "rb") as stream:
        return b"\0" in stream.read(1024)


def _is_folder(entry: os.DirEntry[str]) -> bool:
    try:
        return entry.is_dir()
    except OSError:
        return False


def _read_entries(folder: str, limit: int) -> list[os.DirEntry[str]]:
    try:
        with os.scandir(folder) as listing:
            return list(islice(listing, limit))
    except OSError:
        return []


def _has_python(folder: str) -> bool:
    return any(entry.name.endswith(".py") for entry in _read_entries(folder, _MAX_UNTRACKED))


def _is_sweep_metadata(folder: str) -> bool:
    return any(os.path.exists(os.path.join(folder, name)) for name in ("runs.json", "code/index.json"))


def _is_generated(folder: str, names: set[str]) -> bool:
    """Return whether a folder with these entries is an environment, a sweep or a run."""
    has_python = any(name.endswith(".py") for name in names)
    is_sweep = SWEEP_DIR in names and _is_sweep_metadata(os.path.join(folder, SWEEP_DIR)) and not has_python
    is_metadata = os.path.basename(folder) == SWEEP_DIR and _is_sweep_metadata(folder)
    is_run = CONFIG_FILE in names and (STATUS_FILE in names or (LOGS_DIR in names and not has_python))
    is_environment = is_installed(folder) or bool({"pyvenv.cfg", "conda-meta"} & names)
    return is_sweep or is_metadata or is_run or is_environment
