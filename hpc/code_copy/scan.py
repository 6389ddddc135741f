"""Find the user's files behind a name, by following imports. The code is read, and never run."""

import ast
import contextlib
import hashlib
import io
import os
import re
import sys
import sysconfig
import tokenize
import warnings
from collections import deque
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from functools import cache
from importlib.machinery import PathFinder
from itertools import islice
from pathlib import Path
from typing import Final

from structlearn.hpc.code_copy.names import (
    GENERATED,
    MADE_FROM,
    SEARCH_PATH,
    SETTINGS_SUFFIXES,
    YAML_SUFFIXES,
    names_in_text,
)
from structlearn.hpc.code_copy.overlay import canonical_path, effective_path, read_original
from structlearn.hpc.run_folder import CONFIG_FILE, LOGS_DIR, SWEEP_DIR

MAX_FILES: Final = 2000
MAX_BYTES: Final = 50_000_000
"""The limits of a copy."""
MAX_TEXT_BYTES: Final = 1_000_000
"""A larger file is data, unless it is Python or a program. Then it is not parsed."""
MAX_PACKAGE_FILES: Final = 500
"""A package outside the project with more modules is a library, such as a clone of transformers."""
_MAX_LISTED: Final = 100_000
"""Directory entries after which the search for further modules ends."""
_MAX_DATA_ENTRIES: Final = 100
"""A folder with more entries, and no code among them, holds data."""
_LOADS_CODE: Final = re.compile(
    rb"importlib|__import__|runpy|pkgutil|pydoc|sys\.path|addsitedir|subprocess|os\.system|hydra|jsonargparse"
    rb"|LightningCLI|hub\.load|fromfile|(?<![.\w])(exec|eval)\("
)
_SETTINGS_PATH: Final = re.compile(r"conf|cfg|settings|param", re.IGNORECASE)
_SECRET_NAME: Final = re.compile(r"secret|credential", re.IGNORECASE)
_OWN_PACKAGE: Final = Path(__file__).parents[2]
_LIBRARIES: Final = (
    Path(sysconfig.get_path("stdlib")).resolve(),
    Path(sysconfig.get_path("scripts")).resolve(),
    *((_OWN_PACKAGE / part).resolve() for part in ("", "hpc", "jobs", "analysis")),
)


@dataclass
class _References:
    """What one file refers to."""

    names: list[str] = field(default_factory=list)
    relative_imports: list[tuple[Path, str]] = field(default_factory=list)
    search_folders: list[Path] = field(default_factory=list)


class CodeScanner:
    """Reads each file once, so that its checksum, its imports and its copy agree.

    Attributes:
        root: the directory that relative paths refer to.
        contents: the files that were read.
        excess: the first file beyond the limits; None if all fit.
    """

    def __init__(self, root: Path) -> None:
        self.root = root
        self.contents: dict[Path, bytes] = {}
        self.excess: Path | None = None
        self._bytes = 0
        self._computes_names = False
        self._folders = [root, *(root / folder for folder in sys.path)]
        self._generated: dict[str, set[Path]] = {}  # by name, the files from which they are made
        self._settings_in_code: set[Path] = set()
        self._references = cache(self._parse)
        self._module_files = cache(self._find_module)
        self._is_library = cache(self._check_library)

    def scan(self, names: Iterable[str]) -> dict[str, list[Path]]:
        """Return the files behind each name."""
        names = sorted(names)
        for name in names:
            self._folders[:0] = self._search_path(name)
        found = {name: self._follow(name) for name in names}
        self.contents = {file: content for file, content in self.contents.items() if not self._shell_writes(file)}
        return {name: [file for file in files if file in self.contents] for name, files in found.items()}

    @property
    def has_further_settings(self) -> bool:
        """Whether the code may load YAML files that are behind no name."""
        return self._has_hydra() or bool(self._settings_in_code - self.contents.keys())

    def read_further_code(self) -> bool:
        """Read the files that the code may load, although they are behind no name. Return whether all of them fit."""
        self._read_further(sorted(self._settings_in_code))
        if not self._computes_names:
            return not self.excess
        suffixes = (".py", *YAML_SUFFIXES) if self._has_hydra() else (".py",)
        outside = {file.parent for file in self.contents if file.suffix == ".py" and self.root not in file.parents}
        waiting, listed = deque([self.root, *sorted(outside)]), 0
        while waiting and listed < _MAX_LISTED and not self.excess:
            folder = waiting.popleft()
            with contextlib.suppress(OSError), os.scandir(folder) as listing:
                entries = {entry.name: entry for entry in islice(listing, 2 * MAX_FILES)}
                code = sorted(name for name in entries if name.endswith(suffixes))
                listed += len(entries)
                is_data = not code and len(entries) > _MAX_DATA_ENTRIES
                if folder != self.root and (is_data or _is_generated(folder, set(entries))):
                    continue
                self._read_further(folder / name for name in code)
                for name in sorted(entries):
                    if entries[name].is_dir(follow_symlinks=False) and not name.startswith((".", "__pycache__")):
                        waiting.append(folder / name)
        return not waiting and not self.excess

    def _read_further(self, files: Iterable[Path]) -> None:
        for file in files:
            if not self._shell_writes(file) and not _SECRET_NAME.search(file.name):
                self._read(file)

    def _has_hydra(self) -> bool:
        return any(b"hydra" in content for content in self.contents.values())

    def _shell_writes(self, file: Path) -> bool:
        return any(source != file for source in self._generated.get(file.name, ()))

    def _follow(self, name: str) -> list[Path]:
        folders, found = list(self._folders), set[Path]()
        waiting = deque(self._resolve(name, self.root, folders))
        while waiting:
            file = Path(canonical_path(waiting.popleft()))
            if file in found or not self._read(file):
                continue
            found.add(file)
            references = self._references(file)
            folders += [folder for folder in references.search_folders if folder not in folders]
            for used in references.names:
                waiting += self._resolve(used, file.parent, folders)
            for package, module in references.relative_imports:
                waiting += [package / "__init__.py", *self._module_files(module, (package,))]
        return sorted(found)

    def _resolve(self, name: str, beside: Path, folders: list[Path]) -> Sequence[Path]:
        """Return the files that a name stands for. A script or a search path adds to `folders`."""
        if name.startswith(SEARCH_PATH):
            folders[:0] = self._search_path(name)
            return []
        if name.startswith(GENERATED):
            target, _, source = name.removeprefix(GENERATED).partition(MADE_FROM)
            self._generated.setdefault(target, set()).add(Path(canonical_path(self.root / source)))
            return []
        if name.endswith(":"):
            top = name[:-1].partition(".")[0]
            if top == "structlearn" or not top:
                return []
            return self._module_files(name[:-1], (*folders, *_editable_folders(top)))
        after_variable = re.sub(r"^(\$[^/]*)?/", "", name)  # as in "$HERE/train.py"
        for file in (self.root / name, beside / name, beside / after_variable):
            if os.path.isfile(file):
                if not name.endswith(SETTINGS_SUFFIXES):
                    folders.insert(0, file.resolve().parent)
                return [file]
        return []

    def _search_path(self, name: str) -> list[Path]:
        if not name.startswith(SEARCH_PATH):
            return []
        return [self.root / folder for folder in name.removeprefix(SEARCH_PATH).split(os.pathsep)]

    def _find_module(self, module: str, folders: Sequence[Path]) -> list[Path]:
        """Return the files that importing a module runs, as far as its dotted name leads."""
        files: list[Path] = []
        for part in filter(None, module.split(".")):
            stems = [folder / part for folder in folders]
            candidates = (file for stem in stems for file in (stem / "__init__.py", Path(f"{stem}.py")))
            file = next(filter(os.path.isfile, candidates), None)
            if file is None:  # a namespace package, or no module
                folders = list(filter(os.path.isdir, stems))
            elif not files and self._is_library(file):
                return []
            else:
                files.append(file)
                folders = [file.parent] if file.name == "__init__.py" else []
        return files

    def _check_library(self, file: Path) -> bool:
        if is_installed(file.resolve()):
            return True
        if file.name != "__init__.py" or self.root in file.resolve().parents:
            return False
        modules = 0
        for _, folders, files in os.walk(file.parent):
            modules += sum(name.endswith(".py") for name in files)
            if "__init__.py" not in files:
                folders.clear()
        return modules > MAX_PACKAGE_FILES

    def _read(self, file: Path) -> bool:
        """Add a file to `contents` if it is the user's code and fits; return whether it is there."""
        if file in self.contents:
            return True
        with contextlib.suppress(OSError):
            size = file.stat().st_size
            is_program = not file.suffix and os.access(file, os.X_OK) and size < MAX_BYTES // 2
            is_data = size > MAX_TEXT_BYTES and file.suffix != ".py" and not is_program
            if is_data or is_installed(file) or not file.is_file():
                return False
            if len(self.contents) >= MAX_FILES or self._bytes + size > MAX_BYTES:
                self.excess = self.excess or file
                return False
            self.contents[file] = read_original(effective_path(file))
            self._bytes += size
        return file in self.contents

    def _parse(self, file: Path) -> _References:
        content = self.contents[file]
        if len(content) > MAX_TEXT_BYTES or b"\0" in content:
            return _References()
        if file.suffix not in SETTINGS_SUFFIXES:
            with contextlib.suppress(SyntaxError, RecursionError), warnings.catch_warnings(action="ignore"):
                if file.suffix == ".py" or b"import " in content:
                    self._computes_names |= bool(_LOADS_CODE.search(content))
                    return self._parse_python(file, ast.parse(content))
            self._computes_names = True
        names = list(names_in_text(content.decode(errors="replace")))
        if file.suffix in SETTINGS_SUFFIXES:  # the JSON files that settings name are mostly data
            names = [name for name in names if not name.endswith(".json") and not name.startswith(GENERATED)]
        return _References(names)

    def _parse_python(self, file: Path, tree: ast.Module) -> _References:
        found = _References()
        extends_path = b"sys.path" in self.contents[file]
        for node in ast.walk(tree):
            match node:
                case ast.Import(names=aliases):
                    found.names += [f"{alias.name}:" for alias in aliases]
                case ast.ImportFrom(module=module, names=aliases, level=0):
                    found.names += [f"{module}.{alias.name}:" for alias in aliases]
                case ast.ImportFrom(module=module, names=aliases, level=level) if level <= len(file.parents):
                    package = file.parents[level - 1]
                    found.relative_imports += [(package, f"{module or ''}.{alias.name}") for alias in aliases]
                case ast.Call(
                    func=ast.Name(id="import_module" | "__import__") | ast.Attribute(attr="import_module"),
                    args=[ast.Constant(value=str(module))],
                ):
                    found.names.append(f"{module}:")
                case ast.Constant(value=str(text)) if text.endswith(YAML_SUFFIXES) and _SETTINGS_PATH.search(text):
                    existing = filter(os.path.isfile, (self.root / text, file.parent / text))
                    self._settings_in_code.update(Path(canonical_path(path)) for path in existing)
                case ast.Assign(targets=[ast.Name(id="__all__")]) if file.name == "__init__.py":
                    found.relative_imports += [(file.parent, module) for module in _texts(node)]
                case ast.Assign() | ast.AugAssign() | ast.Expr(value=ast.Call()) if extends_path:
                    # Any statement may build the path. A wrong guess matters only if it has a module that is missing.
                    guesses = (base.joinpath(*_texts(node)) for base in (*file.parents[:3], self.root))
                    found.search_folders += filter(os.path.isdir, guesses)
        return found


def _texts(node: ast.AST) -> list[str]:
    """Return the string literals below a node, from left to right."""
    if isinstance(node, ast.Constant):
        return [node.value] if isinstance(node.value, str) else []
    return [text for child in ast.iter_child_nodes(node) for text in _texts(child)]


def _editable_folders(top: str) -> Iterator[Path]:
    """Yield the folder of a top-level module that an editable installation provides through a finder."""
    for finder in sys.meta_path:
        if finder is not PathFinder and "editable" in finder.__module__:
            spec = finder.find_spec(top, None)
            if spec and spec.origin:
                yield Path(spec.origin).parents[1 if spec.submodule_search_locations else 0]


def _is_generated(folder: Path, names: set[str]) -> bool:
    """Return whether a folder with these entries is an environment, a sweep or a run."""
    is_sweep = SWEEP_DIR in names and (folder / SWEEP_DIR / LOGS_DIR).is_dir()
    is_run = {CONFIG_FILE, LOGS_DIR} <= names and not any(name.endswith(".py") for name in names)
    return is_sweep or is_run or is_installed(folder) or bool({"pyvenv.cfg", "conda-meta"} & names)


def is_installed(path: Path) -> bool:
    """Return whether a path belongs to Python, to an installed package or to structlearn."""
    return bool({"site-packages", "dist-packages"} & set(path.parts)) or any(map(path.is_relative_to, _LIBRARIES))


def short_hash(content: bytes) -> str:
    """Return twelve hexadecimal digits of a SHA-256."""
    return hashlib.sha256(content).hexdigest()[:12]


def code_checksum(name: str, content: bytes) -> str:
    """Return a file's checksum. That of Python ignores comments and blank lines, alike in all versions of Python."""
    if not name.endswith(".py") or len(content) > MAX_TEXT_BYTES:
        return short_hash(content)
    try:
        lines = io.StringIO(content.decode(), newline=None).readlines()
        for token in list(tokenize.generate_tokens(iter(lines).__next__)):
            row, column = token.start
            if token.type in {tokenize.COMMENT, tokenize.NL, tokenize.NEWLINE} and row <= len(lines):
                code = lines[row - 1][:column].rstrip()
                lines[row - 1] = f"{code}\n" if code else ""
    except (tokenize.TokenError, SyntaxError, ValueError):  # the import will report it
        return short_hash(content)
    return short_hash("".join(lines).encode())


def file_checksum(file: Path) -> str:
    """Return the checksum of a file as it is on the disk; "missing" if it cannot be read."""
    try:
        return code_checksum(file.name, read_original(file))
    except OSError:
        return "missing"
