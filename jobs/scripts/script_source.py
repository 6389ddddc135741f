"""The code that a command runs, as far as it is in the user's folder. It is read, and never run."""

import ast
import contextlib
import re
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from structlearn.arguments.python_source import parse_python
from structlearn.hpc.code_copy.overlay import effective_path
from structlearn.jobs.scripts.program_check import find_module, find_script

_MAX_FILES: Final = 100
_MAX_BYTES: Final = 1 << 20
_PYTHON_FILE: Final = re.compile(r"[\w./-]+\.py\b")


@dataclass(frozen=True)
class ScriptSource:
    """The code of a command.

    Attributes:
        modules: its Python files: the script, then the local files that it imports or names, nearest first.
        shell_text: the code of a command that is not Python, such as a shell script; `modules` are those that it names.
    """

    modules: tuple[ast.Module, ...] = ()
    shell_text: str = ""


def entry_point(words: Sequence[str]) -> str:
    """Return the word of a command that names its script or module; empty if there is none."""
    return find_script(words) or find_module(words)


def read_source(words: Sequence[str]) -> ScriptSource:
    """Return the code of a command that starts in the current directory. Files that cannot be read are left out."""
    if module := find_module(words):
        files = [*_module_files(Path(), f"{module}.__main__"), *_module_files(Path(), module)]
        return ScriptSource(_parse_with_imports(files, Path()))
    script = Path(find_script(words))
    text = _read(script).decode(errors="replace")
    if script.suffix == ".py" or re.match(r"#!.*python", text):
        return ScriptSource(_parse_with_imports([script], script.parent))
    if Path(words[0]).name.startswith("python") and "-c" in words[:-1]:
        with contextlib.suppress(SyntaxError, ValueError):
            return ScriptSource((parse_python(words[words.index("-c") + 1].encode()),))
    text = text or " ".join(words)
    named = [Path(name) for name in _PYTHON_FILE.findall(text)]
    return ScriptSource(_parse_with_imports(named, named[0].parent if named else Path()), text)


def last_name(node: ast.AST | None) -> str:
    """Return `c` of `a.b.c` or of `a.b.c(...)`."""
    node = node.func if isinstance(node, ast.Call) else node
    return node.attr if isinstance(node, ast.Attribute) else node.id if isinstance(node, ast.Name) else ""


def _parse_with_imports(files: Sequence[Path], root: Path) -> tuple[ast.Module, ...]:
    queue, modules = list(dict.fromkeys(files)), []
    for file in queue:  # it grows
        with contextlib.suppress(SyntaxError, ValueError, RecursionError):
            modules.append(parse_python(_read(file)))
            for used in _used_files(modules[-1], file, root):
                if used not in queue and len(queue) < _MAX_FILES:
                    queue.append(used)
    return tuple(modules)


def _used_files(module: ast.Module, file: Path, root: Path) -> Iterator[Path]:
    """Yield the local files that a module imports, or opens by name as in ``exec(open("options.py").read())``."""
    for node in ast.walk(module):
        if isinstance(node, ast.Import):
            for alias in node.names:
                yield from _module_files(root, alias.name)
        elif isinstance(node, ast.ImportFrom):
            folder = file.parent.joinpath(*[".."] * (node.level - 1)).resolve() if node.level else root
            for name in ("", *(alias.name for alias in node.names)):
                yield from _module_files(folder, f"{node.module or ''}.{name}")
        elif isinstance(node, ast.Call) and last_name(node) == "exec":
            yield from map(Path, _PYTHON_FILE.findall(ast.unparse(node)))


def _module_files(folder: Path, name: str) -> list[Path]:
    path = folder.joinpath(*name.split("."))
    return [file for file in (Path(f"{path}.py"), path / "__init__.py") if _read(file)]


def _read(file: Path) -> bytes:
    """Return the content of a file; nothing if it is missing, or too large to be code."""
    file = Path(effective_path(file))
    with contextlib.suppress(OSError):
        if file.is_file() and file.stat().st_size <= _MAX_BYTES:
            return file.read_bytes()
    return b""
