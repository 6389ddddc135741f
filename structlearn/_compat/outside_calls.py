"""Version 0.3 has accepted a method that looks like a hook if code near its class uses it. That now only warns."""

import ast
import inspect
import sys
import warnings
from collections.abc import Callable, Iterator
from contextlib import suppress
from pathlib import Path
from typing import Any


def is_used_outside(name: str, method: Callable[..., Any], classes: list[type], *, if_unknown: bool) -> bool:
    """Return whether code, and no mere comment, in the files around some classes uses a method's name.

    Args:
        name: the method's name in its class.
        method: its function.
        classes: the user's class and its bases.
        if_unknown: the answer if the method has no file, because another cell of a notebook may call it.
    """
    if not Path(inspect.unwrap(method).__code__.co_filename).is_file():
        return if_unknown
    for source in _sources_around(classes):
        with suppress(SyntaxError, ValueError), warnings.catch_warnings(action="ignore"):
            if name in source and any(_uses(node, name) for node in ast.walk(ast.parse(source))):
                return True
    return False


def _uses(node: ast.AST, name: str) -> bool:
    match node:
        case ast.Attribute(attr=used) | ast.Call(func=ast.Name(id="getattr"), args=[_, ast.Constant(value=used), *_]):
            return used == name
    return False


def _sources_around(classes: list[type]) -> Iterator[str]:
    """Yield the sources of the classes' modules, of the script, and of the files beside them that name a class."""
    modules = [sys.modules.get(name) for name in (*(cls.__module__ for cls in classes), "__main__")]
    files = {Path(file) for module in modules if (file := getattr(module, "__file__", None))}
    for file in files.union(*(file.parent.glob("*.py") for file in files)):
        with suppress(OSError):
            source = file.read_text(encoding="utf-8", errors="replace")
            if file in files or any(cls.__name__ in source for cls in classes):
                yield source
