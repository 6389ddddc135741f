"""Find the user's files behind a name, by following imports. The code is read, and never run.

This finds code that the project's own files leave out, such as an editable installation, and gives a run that was
started by hand its checksums. It only ever adds files to a copy.
"""

import ast
import contextlib
import os
import re
import sys
from collections import deque
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from functools import cache
from importlib.machinery import PathFinder
from pathlib import Path
from string import Template
from typing import Final

from structlearn.arguments.python_source import parse_python
from structlearn.hpc.code_copy.names import DATA, ENVIRONMENT, SEARCH_PATH, names_in_text
from structlearn.hpc.code_copy.overlay import effective_path
from structlearn.hpc.code_copy.overlay.files import (
    MAX_TEXT_BYTES,
    SETTINGS_SUFFIXES,
    canonical_path,
    is_installed,
    read_original,
    stamp_of,
    stat_original,
)

MAX_PACKAGE_FILES: Final = 500
"""A package outside the project with more modules is a library, such as a clone of transformers."""
_MAX_PROGRAM_BYTES: Final = 25_000_000


@dataclass
class _References:
    """What one file refers to. The last item of a tuple says whether only a function does."""

    names: list[tuple[str, bool]] = field(default_factory=list)
    relative_imports: list[tuple[Path, str, bool]] = field(default_factory=list)
    search_folders: list[Path] = field(default_factory=list)


class CodeScanner:
    """Reads each file once, so that its checksum, its imports and its copy agree.

    Attributes:
        root: the directory that relative paths refer to.
        contents: the files that were read.
        stamps: their sizes and times.
    """

    def __init__(self, root: Path) -> None:
        self.root = root
        self.contents: dict[Path, bytes] = {}
        self.stamps: dict[Path, list[int]] = {}
        self._folders = [root, *(root / folder for folder in sys.path)]
        self._references = cache(self._parse)
        self._module_files = cache(self._find_module)
        self._is_library = cache(self._check_library)

    def scan(self, names: Iterable[str], *, in_functions: bool = True) -> dict[str, list[Path]]:
        """Return the files behind each name; without `in_functions`, only those that importing it loads."""
        names = sorted(names)
        for name in names:
            self._extend_path(name, self._folders)
        return {name: self._follow(name, in_functions=in_functions) for name in names}

    def _follow(self, name: str, *, in_functions: bool) -> list[Path]:
        folders, found = list(self._folders), set[Path]()
        waiting = deque(self._resolve(name, self.root, folders))
        while waiting:
            file = Path(canonical_path(waiting.popleft()))
            if file in found or not self._read(file):
                continue
            found.add(file)
            references = self._references(file)
            folders += [folder for folder in references.search_folders if folder not in folders]
            for used, is_in_function in references.names:
                if in_functions or not is_in_function:
                    waiting += self._resolve(used, file.parent, folders)
            for package, module, is_in_function in references.relative_imports:
                if in_functions or not is_in_function:
                    waiting += [package / "__init__.py", *self._module_files(module, (package,))]
        return sorted(found)

    def _resolve(self, name: str, beside: Path, folders: list[Path]) -> Sequence[Path]:
        """Return the files that a name stands for. A script or a search path adds to `folders`."""
        if name.startswith((SEARCH_PATH, ENVIRONMENT, DATA)):
            self._extend_path(name, folders)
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

    def _extend_path(self, name: str, folders: list[Path]) -> None:
        """Add the folders of a search path, or those of an environment's editable installations."""
        value = Template(name.partition("=")[2]).safe_substitute(os.environ, PWD=self.root)
        given = [self.root / os.path.expanduser(folder) for folder in value.split(os.pathsep)]
        if name.startswith(SEARCH_PATH):
            folders[:0] = given
        elif name.startswith(ENVIRONMENT):
            with contextlib.suppress(OSError):
                for file in sorted(given[0].glob("lib/python*/site-packages/*.pth")):
                    lines = filter(None, file.read_text(errors="replace").splitlines())
                    folders += filter(os.path.isdir, (file.parent / line for line in lines))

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
        """Add a file to `contents` if it is the user's code; return whether it is there."""
        if file in self.contents:
            return True
        with contextlib.suppress(OSError):
            size = file.stat().st_size
            is_program = not file.suffix and os.access(file, os.X_OK) and size < _MAX_PROGRAM_BYTES
            is_data = size > MAX_TEXT_BYTES and file.suffix != ".py" and not is_program
            if is_data or is_installed(file) or not file.is_file():
                return False
            self.stamps[file] = stamp_of(stat_original(file))  # first, so that an edit in between shows
            self.contents[file] = read_original(effective_path(file))
        return file in self.contents

    def _parse(self, file: Path) -> _References:
        content = self.contents[file]
        if len(content) > MAX_TEXT_BYTES or b"\0" in content:
            return _References()
        if file.suffix not in SETTINGS_SUFFIXES:
            with contextlib.suppress(SyntaxError, RecursionError):
                if file.suffix == ".py" or b"import " in content:
                    return self._parse_python(file, parse_python(content))
        names = list(names_in_text(content.decode(errors="replace")))
        if file.suffix in SETTINGS_SUFFIXES:  # the JSON and text files that settings name are mostly data
            names = [name for name in names if not name.endswith((".json", ".txt", ".xml"))]
        return _References([(name, False) for name in names])

    def _parse_python(self, file: Path, tree: ast.Module) -> _References:
        found = _References()
        extends_path = b"sys.path" in self.contents[file]
        for node, is_lazy in _walk(tree):
            match node:
                case ast.Import(names=aliases):
                    found.names += [(f"{alias.name}:", is_lazy) for alias in aliases]
                case ast.ImportFrom(module=module, names=aliases, level=0):
                    found.names += [(f"{module}.{alias.name}:", is_lazy) for alias in aliases]
                case ast.ImportFrom(module=module, names=aliases, level=level) if level <= len(file.parents):
                    package = file.parents[level - 1]
                    found.relative_imports += [(package, f"{module or ''}.{alias.name}", is_lazy) for alias in aliases]
                case ast.Call(
                    func=ast.Name(id="import_module" | "__import__") | ast.Attribute(attr="import_module"),
                    args=[ast.Constant(value=str(module))],
                ):
                    found.names.append((f"{module}:", is_lazy))
                case ast.Assign(targets=[ast.Name(id="__all__")]) if file.name == "__init__.py":
                    found.relative_imports += [(file.parent, module, is_lazy) for module in _texts(node)]
                case ast.Assign() | ast.AugAssign() | ast.Expr(value=ast.Call()) if extends_path:
                    # Any statement may build the path. A wrong guess matters only if it has a module that is missing.
                    guesses = (base.joinpath(*_texts(node)) for base in (*file.parents[:3], self.root))
                    found.search_folders += filter(os.path.isdir, guesses)
        return found


def _walk(tree: ast.Module) -> Iterator[tuple[ast.AST, bool]]:
    """Yield each node, and whether it is within a function."""
    waiting: deque[tuple[ast.AST, bool]] = deque([(tree, False)])
    while waiting:
        node, is_in_function = waiting.popleft()
        yield node, is_in_function
        is_in_function |= isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef | ast.Lambda)
        waiting.extend((child, is_in_function) for child in ast.iter_child_nodes(node))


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
