"""Keeps the module paths, module-level names and method names of released versions working.

The tables are in ``structlearn/_compat/old_names.py``. ``structlearn.pth`` imports this module whenever Python starts,
so it imports nothing slow.
"""

from __future__ import annotations

import os
import sys

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Sequence
    from importlib.machinery import ModuleSpec
    from types import CodeType, ModuleType
    from typing import Any

_PACKAGES = ("hpc", "jobs", "analysis")
"""The first release had these at the top level."""


class MovedModuleFinder:
    """Finder and loader of modules by an old path. It comes last, so a user's module of that name wins."""

    @staticmethod
    def find_spec(old: str, path: Sequence[str] | None = None, _target: object = None) -> ModuleSpec | None:
        """Find the module that had this path. A package of the user's, which has a search path, contains none."""
        if old.partition(".")[0] not in (*_PACKAGES, "structlearn") or old == "structlearn":
            return None
        if old == current_path(old) or (path and old.partition(".")[0] in _PACKAGES):
            return None
        from importlib import util
        from importlib.machinery import ModuleSpec

        try:
            found = util.find_spec(current_path(old))
        except ModuleNotFoundError as error:
            if str(error.name).startswith("structlearn"):  # its parent package does not exist either
                return None
            raise
        if found is None:
            return None
        loader: Any = MovedModuleFinder
        return ModuleSpec(old, loader, origin=found.origin, is_package=found.submodule_search_locations is not None)

    @staticmethod
    def create_module(_spec: ModuleSpec) -> None:
        """Use Python's default."""

    @staticmethod
    def exec_module(module: ModuleType) -> None:
        """Replace the empty module with the current one."""
        from importlib import import_module

        old = module.__name__
        if hasattr(module, "__path__"):
            forward_package(old)
        else:
            sys.modules[old] = import_module(current_path(old))

    @staticmethod
    def get_code(old: str) -> CodeType | None:
        """Return the code that ``python -m`` runs."""
        from importlib import util

        new = current_path(old)
        loader: Any = getattr(util.find_spec(new), "loader", None)
        code: CodeType | None = loader.get_code(new)
        return code


def forward_package(old: str) -> None:
    """Make a package forward to the current one. It gets no search path, or Python would load each module twice."""
    from importlib import import_module

    from structlearn._compat.old_names import MOVED_MODULES

    package, new = vars(sys.modules[old]), current_path(old)
    real = import_module(new)

    def get_attribute(name: str) -> object:
        if f"{old}.{name}" in MOVED_MODULES or (not hasattr(real, name) and f"{new}.{name}" in MOVED_MODULES):
            return import_module(f"{old}.{name}")
        return getattr(real, name)

    package.update({key: value for key, value in vars(real).items() if key in {"__doc__", "__all__"}})
    package.update({"__path__": [], "__getattr__": get_attribute})
    # An import binds a module's name in its package, where it would hide a function of the same name.
    for name, value in vars(real).items():
        module = sys.modules.get(f"{new}.{name}")
        if module is not None and module is not value:
            sys.modules[f"{old}.{name}"] = module


def current_path(old: str) -> str:
    """Return today's dotted path of a module."""
    from structlearn._compat.old_names import MOVED_MODULES

    full = old if old.startswith("structlearn.") else f"structlearn.{old}"
    return MOVED_MODULES.get(old) or MOVED_MODULES.get(full, full)


def keep_old_names() -> None:
    """Give the modules of ``structlearn`` their old attributes as they are imported. The package calls this once."""
    from importlib.machinery import PathFinder, SourceFileLoader

    from structlearn._compat import old_names

    with_old_methods = {*old_names.RENAMED_METHODS, *old_names.MOVED_METHODS, *old_names.FUNCTIONS_WITH_COLLECTIVES}
    affected = {
        *with_old_methods,
        *old_names.RENAMED_ATTRIBUTES,
        *(old.rpartition(".")[0] for old in old_names.MOVED_MODULES if old.startswith("structlearn.")),
    }

    class OldNameLoader(SourceFileLoader):
        def exec_module(self, module: ModuleType) -> None:
            super().exec_module(module)
            if module.__name__ in with_old_methods:
                from structlearn._compat.old_methods import keep_old_methods

                keep_old_methods(module)
            _add_old_names(module)

    class OldNameFinder:
        @staticmethod
        def find_spec(name: str, path: Sequence[str] | None = None, _target: object = None) -> ModuleSpec | None:
            spec = PathFinder.find_spec(name, path) if name in affected else None
            if spec is not None and isinstance(spec.loader, SourceFileLoader):
                spec.loader = OldNameLoader(name, spec.loader.path)
            return spec

    sys.meta_path.insert(0, OldNameFinder)


def _add_old_names(module: ModuleType) -> None:
    from importlib import import_module

    from structlearn._compat.old_names import MOVED_MODULES, RENAMED_ATTRIBUTES

    attributes, path = vars(module), module.__name__
    renamed = RENAMED_ATTRIBUTES.get(path, {})
    for old, new in renamed.items():
        if ":" not in new:
            attributes.setdefault(old, attributes[new])

    def get_moved(name: str) -> object:
        if name == "__all__" and renamed:  # for `import *`, which would miss the names in other modules
            moved = [old.rpartition(".")[2] for old in MOVED_MODULES if old.rpartition(".")[0] == path]
            return [known for known in dict.fromkeys([*attributes, *renamed, *moved]) if not known.startswith("_")]
        if name in renamed:
            home, new = renamed[name].split(":")
            return getattr(import_module(home), new)
        if f"{path}.{name}" in MOVED_MODULES:
            return import_module(f"{path}.{name}")
        raise AttributeError(f"module {path!r} has no attribute {name!r}")

    attributes.setdefault("__getattr__", get_moved)


sys.meta_path.append(MovedModuleFinder)

# Below a run of a sweep, Python must find hpc/code_copy/startup even if a shell script has replaced PYTHONPATH.
if "STRUCTLEARN_CODE_STARTUP" in os.environ and "sitecustomize" not in sys.modules:
    sys.path.insert(0, os.environ["STRUCTLEARN_CODE_STARTUP"])
