"""Make Python read the copy of a file whenever it imports, runs or opens the original.

Paths stay as they are: `__file__`, `sys.path`, `sys.argv` and the working directory all name the user's project. So
code finds its data, and writes its outputs, where it always does. Rejected: running in a copied tree with links to the
data, as submitit's `RsyncSnapshot` suggests. New outputs land in that tree, and absolute paths lead out of it.

A script may have any Python from 3.8 on, without structlearn, so this module uses only the standard library.
"""

from __future__ import annotations

import builtins
import contextlib
import functools
import io
import json
import os
import sys
import tokenize
from importlib.machinery import ModuleSpec, PathFinder, SourceFileLoader
from importlib.util import spec_from_file_location

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Mapping, Sequence
    from types import CodeType
    from typing import Any

OVERLAY_VARIABLE = "STRUCTLEARN_CODE_OVERLAY"
"""Environment variable with the arguments of a subprocess's overlay, as JSON."""
STARTUP_VARIABLE = "STRUCTLEARN_CODE_STARTUP"
"""Environment variable with the folder `startup`, for `_structlearn_aliases.py`: a shell may replace PYTHONPATH."""
OUTPUTS_FILE = "outputs.jsonl"
"""Beside the snapshots: the supposed settings that runs have written to. Their copies are ignored."""
WRITTEN_SUFFIX = ".written"
"""Added to the name of a log of reads: the modules that this attempt has generated, and so imports as they are."""
STARTED = ""
"""The entry in a log of reads which shows that a Python has installed the overlay."""


class Overlay:
    """The copies of one snapshot. It is also the finder of the modules whose originals are gone.

    Args:
        snapshot_file: the snapshot.
        reads_file: the log of the project's files that Python has loaded; empty for none.
    """

    def __init__(self, snapshot_file: str, reads_file: str = "") -> None:
        snapshot, store = json.loads(read_original(snapshot_file)), os.path.dirname(snapshot_file)
        self.root = existing_root(snapshot["root"])
        self.copies = {
            os.path.normpath(os.path.join(self.root, name)): os.path.join(store, copy)
            for name, copy in snapshot["copies"].items()
        }
        self._path_parts = {part for path in self.copies for part in path.split(os.sep)}
        self._outputs_file = os.path.join(store, OUTPUTS_FILE)
        self._reads_file, self._logged = reads_file, read_names(reads_file)
        self._replaced: list[tuple[object, str, object]] = []

    def install(self) -> None:
        """Redirect this process's reads."""
        self._log(STARTED)
        self._replace(SourceFileLoader, "get_code", self._wrap_get_code)
        if self.copies:
            # runpy, and so a spawned worker, uses the third. Tracebacks and TorchScript use the fourth.
            for owner, name in ((builtins, "open"), (io, "open"), (io, "open_code"), (tokenize, "open")):
                self._replace(owner, name, self._wrap_open)
            for name in ("rename", "replace"):
                self._replace(os, name, self._wrap_rename)
        sys.meta_path.insert(sys.meta_path.index(PathFinder), self)

    def uninstall(self) -> None:
        """Undo :meth:`install`, also for modules that have kept a replaced function."""
        sys.meta_path.remove(self)
        for owner, name, original in self._replaced:
            setattr(owner, name, original)
        self.copies, self._reads_file = {}, ""

    def copy_of(self, file: Any) -> str | None:
        """Return the copy that stands for a file; None if there is none."""
        if not isinstance(file, (str, os.PathLike)) or os.path.basename(file) not in self._path_parts:
            return None
        copy = self.copies.get(canonical_path(file))
        if copy is None or not os.path.exists(copy) or self._name(file) in read_names(self._log_of_writes(file)):
            return None
        return copy

    def find_spec(self, name: str, path: Sequence[str] | None = None, _target: object = None) -> ModuleSpec | None:
        """Find a module as if all copied files were still in their places."""
        last = name.rpartition(".")[2]
        if last not in self._path_parts and f"{last}.py" not in self._path_parts:
            return None
        folders = [os.fspath(folder) for folder in ([*sys.path, self.root] if path is None else path)]
        for folder in folders:
            stem = os.path.abspath(os.path.join(folder, last))
            for file in (os.path.join(stem, "__init__.py"), f"{stem}.py"):
                if self.copy_of(file) and not os.path.exists(file):
                    return spec_from_file_location(name, file)
            found = PathFinder.find_spec(name, [folder])
            if found and found.origin:
                return None
        for folder in folders:
            stem = os.path.realpath(os.path.join(folder, last))
            if not os.path.exists(stem) and any(file.startswith(stem + os.sep) for file in self.copies):
                namespace = PathFinder.find_spec(name, path) or ModuleSpec(name, None, is_package=True)
                namespace.submodule_search_locations = [*(namespace.submodule_search_locations or ()), stem]
                return namespace
        return None

    def redirect_script(self, script: str) -> None:
        """Let a starting Python run the copy of its script, if the original differs."""
        self._log_read(script)
        copy = self.copy_of(script)
        if copy and not (os.path.isfile(script) and read_original(script) == read_original(copy)):
            sys.path_hooks.insert(0, _ScriptLoader("__main__", os.path.abspath(script)).claim)

    def _replace(self, owner: Any, name: str, wrap: Callable[[Any], Any]) -> None:
        original = getattr(owner, name)
        self._replaced.append((owner, name, original))
        wrapper = functools.wraps(original)(wrap(original))
        wrapper.__module__ = owner.__name__
        setattr(owner, name, wrapper)

    def _wrap_get_code(self, original: Callable[..., Any]) -> Callable[..., Any]:
        def get_code(loader: SourceFileLoader, fullname: str) -> Any:
            self._log_read(loader.path)
            copy = self.copy_of(loader.path)
            if copy is None:
                return original(loader, fullname)
            return loader.source_to_code(read_original(copy), loader.path)  # a .pyc belongs to the original

        return get_code

    def _wrap_open(self, original: Callable[..., Any]) -> Callable[..., Any]:
        def open_file(*args: Any, **kwargs: Any) -> Any:
            if not args and "file" in kwargs:
                args = (kwargs.pop("file"),)
            copy = self.copy_of(args[0]) if args else None
            if copy is None:
                return original(*args, **kwargs)
            mode = args[1] if len(args) > 1 else kwargs.get("mode", "r")
            if set(mode) & set("wax+"):
                _append_name(self._log_of_writes(args[0]), self._name(args[0]))
                return original(*args, **kwargs)
            self._log_read(args[0])
            stream = original(copy, *args[1:], **kwargs)
            binary = getattr(stream, "buffer", stream)
            getattr(binary, "raw", binary).name = os.fspath(args[0])  # loaders find included files by it
            return stream

        return _Builtin(open_file)

    def _wrap_rename(self, original: Callable[..., Any]) -> Callable[..., Any]:
        def rename(src: Any, dst: Any, **kwargs: Any) -> None:
            original(src, dst, **kwargs)
            if self.copy_of(dst):
                _append_name(self._log_of_writes(dst), self._name(dst))

        return _Builtin(rename)

    def _log_of_writes(self, file: str | os.PathLike[str]) -> str:
        if os.fspath(file).endswith(".py"):
            return self._reads_file and self._reads_file + WRITTEN_SUFFIX
        return self._outputs_file

    def _name(self, file: str | os.PathLike[str]) -> str:
        return os.path.relpath(canonical_path(file), self.root)

    def _log_read(self, file: str) -> None:
        may_be_own = os.path.abspath(file).startswith(self.root + os.sep) and "site-packages" not in str(file)
        if self.copy_of(file) or (may_be_own and os.path.isfile(file)):
            self._log(self._name(file))

    def _log(self, name: str) -> None:
        if self._reads_file and name not in self._logged:
            self._logged.add(name)
            _append_name(self._reads_file, name)


class _Builtin(functools.partial):  # type: ignore[type-arg]
    """A function that, like a built-in one, is pickled by name, and becomes no method when a class stores it."""

    def __get__(self, instance: object, owner: object = None) -> _Builtin:
        return self

    def __reduce__(self) -> Any:
        return vars(self)["__name__"]


class _ScriptLoader(SourceFileLoader):
    """Runs a script's copy. Python offers its script to `sys.path_hooks`, which is how it runs a zip file."""

    def claim(self, path: str) -> Any:
        """Act as the path hook that accepts the script, once."""
        if os.path.abspath(path) != self.path:
            raise ImportError(path)
        sys.path_hooks.remove(self.claim)
        return self

    def find_spec(self, name: str, _target: object = None) -> ModuleSpec | None:
        """Find the module `__main__`."""
        return ModuleSpec(name, self, origin=self.path) if name == self.name else None

    def get_code(self, fullname: str) -> CodeType:
        """Return code that calls :meth:`run`."""
        return compile("__loader__.run(globals())", "<submitted copy>", "exec")

    def run(self, namespace: dict[str, Any]) -> None:
        """Run the copy with the path and the attributes of a plain script, which multiprocessing relies on."""
        sys.path_importer_cache.pop(sys.path.pop(0), None)
        if not (sys.flags.isolated or getattr(sys.flags, "safe_path", False)):
            sys.path.insert(0, os.path.dirname(os.path.realpath(self.path)))
        loader = SourceFileLoader(self.name, self.path)
        namespace.update(__spec__=None, __package__=None, __loader__=loader)
        code = loader.get_code(self.name)
        assert code is not None
        exec(code, namespace)  # noqa: S102 - the user's script


def overlay_variables(environ: Mapping[str, str], snapshot_file: str, reads_file: str) -> dict[str, str]:
    """Return the environment variables with which every Python below a process installs an overlay."""
    startup = os.path.join(os.path.dirname(os.path.abspath(__file__)), "startup")
    return {
        OVERLAY_VARIABLE: json.dumps([snapshot_file, reads_file]),
        STARTUP_VARIABLE: startup,
        "PYTHONPATH": os.pathsep.join(filter(None, [startup, environ.get("PYTHONPATH")])),
    }


def install_from_environment() -> None:
    """Install the overlay of :func:`overlay_variables` in a Python that is starting."""
    if OVERLAY_VARIABLE in os.environ:
        overlay = Overlay(*json.loads(os.environ[OVERLAY_VARIABLE]))
        overlay.install()
        overlay.redirect_script(sys.argv[0])


@contextlib.contextmanager
def overlaid(snapshot_file: str, reads_file: str = "") -> Iterator[None]:
    """Use a snapshot's copies in this process, and in those that it starts."""
    overlay, variables = Overlay(snapshot_file, reads_file), overlay_variables(os.environ, snapshot_file, reads_file)
    before = {name: os.environ[name] for name in variables if name in os.environ}
    overlay.install()
    os.environ.update(variables)
    try:
        yield
    finally:
        overlay.uninstall()
        for name in variables:
            os.environ.pop(name, None)
        os.environ.update(before)


def effective_path(file: str | os.PathLike[str]) -> str:
    """Return the file that this process gets when it opens a path, for checks of its presence or size."""
    copies = (finder.copy_of(file) for finder in sys.meta_path if hasattr(finder, "copy_of"))
    return next(filter(None, copies), os.fspath(file))


def existing_root(root: str) -> str:
    """Return the directory of a submission; the working directory if the project has been moved."""
    return os.path.realpath(root) if os.path.isdir(root) else os.getcwd()


def canonical_path(file: str | os.PathLike[str]) -> str:
    """Return an absolute path without links among its folders. The file may be a link, whose target may change."""
    folder, name = os.path.split(file)
    return os.path.join(os.path.realpath(folder), name)


def read_original(file: str | os.PathLike[str]) -> bytes:
    """Return a file's own content, whatever overlay is installed. Raises OSError."""
    with io.FileIO(file) as stream:
        return stream.readall()


def read_names(log: str | os.PathLike[str]) -> set[str]:
    """Return the names in a log of reads or outputs. A line that two machines wrote at once is skipped."""
    names = set()
    with contextlib.suppress(OSError):
        for line in read_original(log).splitlines():
            with contextlib.suppress(ValueError):
                names.add(str(json.loads(line)))
    return names


def _append_name(log: str, name: str) -> None:
    with contextlib.suppress(OSError), io.FileIO(log, "a") as stream:  # a full disk must not break an import
        stream.write(json.dumps(name).encode() + b"\n")
