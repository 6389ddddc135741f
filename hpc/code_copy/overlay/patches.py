"""The patches by which Python gets the copies.

Mount namespaces would need no patches, but many clusters forbid them. Each item says what would happen without it:

- `sitecustomize` on `PYTHONPATH`: torchrun's ranks, spawned workers and a wrapper's Pythons would have no overlay.
- a path hook, once, if the script has changed: the interpreter would read its script itself.
- `SourceFileLoader.get_code`: imports would take the original's `.pyc`, or replace it.
- `open`, `os.open`: settings, tracebacks and `runpy` would read the original.
- `io.open_code`: a script without a copy that `runpy` runs would be missing from the record.
- `os.stat`, `lstat`, `fstat`, `access`, `readlink`, `listxattr`, `getxattr`: `tarfile` would pair the copy's bytes with
  the original's size, and Hydra and imports would miss a renamed file.
- `os.listdir`, `os.scandir`: a registry would import a half-written module, and miss a renamed one.
- a finder, after all others: a module that is newer than the submission, and so hidden from listings, could not be
  imported.
- an audit hook: writes, child processes and reads past these patches would go unseen, and a run could not change what
  only seems to exist.

Each replacement also stands in `posix` or `_io`, and hashes and compares as its original. So it pickles to the same
bytes, which the cache of `datasets` relies on.

Data must cost no system call. A path is passed on at once unless its base name is known or has a suffix of code or
settings. After 50 such paths with one suffix have led to no copy, a process also requires a known name of the folder.
It then notes no more reads of that kind, so the run warns of every edited file of that kind that has no copy.
"""

from __future__ import annotations

import contextlib
import functools
import io
import os
import stat
import sys
from importlib.machinery import FileFinder, ModuleSpec, SourceFileLoader
from types import BuiltinFunctionType

from .files import hash_original, is_installed, locate, read_original, stat_original, suffix_of, unobserved
from .listing import Entries, SubmittedEntry, added_modules, as_submitted, restore_folder
from .observer import NOT_READING, Observer

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable, Sequence
    from types import CodeType
    from typing import Any

    from .project import SubmittedProject

    Function = Callable[..., Any]

_HOLDERS = ("builtins", "io", "_io", "os", "posix", "tokenize", "tarfile", "bz2", "glob", "pathlib")
"""The modules that hold a replaced function, the last two in classes. pickle looks for it in `_io` or `posix`."""
_GONE = (FileNotFoundError, NotADirectoryError)


class Overlay:
    """Redirects one process's reads. It is also the finder of the modules that it hides from listings."""

    def __init__(self, project: SubmittedProject) -> None:
        self.project, self.observer = project, Observer(project)
        self._get_code = SourceFileLoader.get_code
        self._replaced: list[tuple[Function, Function]] = []
        self._hidden: set[str] = set()
        self._opened: dict[int, tuple[os.stat_result, os.stat_result]] = {}
        """For a descriptor of a copy, its own status and the one that it shows."""

    def install(self) -> None:
        """Redirect this process's reads."""
        wrappers: dict[Function, Function] = {io.open_code: functools.partial(self._open_code, io.open_code)}
        if self.project.copies:
            answers: dict[Function, Function] = {open: self._open, os.open: self._open_descriptor}
            answers.update(dict.fromkeys([os.stat, os.lstat, os.fstat], self._stat))
            others = [vars(os)[name] for name in ("access", "readlink", "listxattr", "getxattr") if name in vars(os)]
            answers.update(dict.fromkeys(others, self._ask_copy))
            wrappers.update({original: self._wrap(original, answer) for original, answer in answers.items()})
            for original in (os.listdir, os.scandir):
                wrappers[original] = functools.partial(self._list, original)
        self._replaced = [(old, functools.update_wrapper(_Builtin(new), old)) for old, new in wrappers.items()]
        _rebind(self._replaced)
        SourceFileLoader.get_code = self._wrap_get_code(self._get_code)  # type: ignore[method-assign]
        sys.meta_path.append(self)
        self.observer.install()

    def uninstall(self) -> None:
        """Undo :meth:`install`, also for modules that have kept a replaced function."""
        self.observer.uninstall()
        sys.meta_path.remove(self)
        SourceFileLoader.get_code = self._get_code  # type: ignore[method-assign]
        _rebind([(new, old) for old, new in self._replaced])
        self._replaced = []

    def copy_of(self, file: Any) -> str | None:
        """Return the copy that stands for a file; None if there is none."""
        name = self._copied_name(file)
        return self.project.copy_for(name)[0] if name else None

    def note_loaded(self, file: str) -> str | None:
        """Note that Python loads a file as code, and return its copy; None if it has to take the original."""
        name = self.project.name_of(file) if self._is_active() else None
        copy = self._serve(name, is_read=True) if name else None
        if name and not copy:
            self.observer.note_disk_read(name, is_module=True)
        return copy

    def find_spec(self, name: str, path: Sequence[str] | None = None, _target: object = None) -> ModuleSpec | None:
        """Find a module that is newer than the submission, if no other has its name. A job's setup may generate it."""
        last = name.rpartition(".")[2]
        if last not in self._hidden and f"{last}.py" not in self._hidden:
            return None
        with unobserved:
            finders = [FileFinder(os.fspath(folder), (SourceFileLoader, [".py"])) for folder in path or sys.path]
            return next(filter(None, (finder.find_spec(name) for finder in finders)), None)

    def redirect_script(self, script: str) -> None:
        """Let a starting Python run the copy of its script, if the original differs."""
        if self.note_loaded(script) and self._differs(self.project.name_of(script) or "", script):
            sys.path_hooks.insert(0, _ScriptLoader("__main__", os.path.abspath(script)).claim)

    def _is_active(self) -> bool:
        return bool(self._replaced) and not unobserved.depth

    def _differs(self, name: str, path: str) -> bool:
        """Return whether a path of a copied file leads to other content than that of the copy."""
        is_touched = self.project.is_touched(name, stat_original(path))
        return is_touched and hash_original(path) != self.project.stamps[name][2]

    def _copied_name(self, file: Any, dir_fd: int | None = None) -> str | None:
        """Return the name of a copied file, or of a folder or a link above some; None for any other path."""
        project = self.project
        with contextlib.suppress(OSError, TypeError):  # what is no path is for the call itself to refuse
            path = "" if isinstance(file, int) or not self._is_active() else locate(file, dir_fd)
            name = project.name_of(path) if path and not project.is_data(path) else None
            if name and name not in project.copies and "." not in os.path.basename(name).strip("."):
                name = project.folder_name(path)
            if name and (name in project.copies or project.copied_entries(name)):
                return name
            project.note_miss(name, suffix_of(path))
        return None

    def _serve(self, name: str, *, is_read: bool = False) -> str | None:
        """Return the copy that stands for a file. Note a real read, and a choice that may be wrong."""
        project = self.project
        self.observer.note_ended_work()
        copy, is_doubtful = project.copy_for(name)
        if copy and is_read:
            project.journal.add_once("copy", file=name)
        if is_doubtful and not project.stat(name):
            project.journal.add("doubt" if copy else "missed", file=name)
            if not copy:  # a run that begins before this one ends must not take the removal for the user's
                project.outputs.add_once("left", file=name, stamp=[])
        elif is_doubtful and copy and is_read and self._differs(name, project.path(name)):
            project.journal.add("doubt", file=name)
        return copy

    def _is_shown(self, name: str) -> bool:
        """Return whether a file or a folder that is gone must seem to exist."""
        if name in self.project.copies:
            return bool(self._serve(name))
        is_shown = any(self._is_shown(os.path.join(name, entry)) for entry in self.project.copied_entries(name))
        self.observer.has_missing_folders |= is_shown
        return is_shown

    def _wrap(self, original: Function, answer: Function) -> Function:
        """Return a function that leaves the copied paths to `answer`. Each sample of a dataset passes through it."""
        parts, is_data, fspath = self.project.code_parts, self.project.is_data, os.fspath

        def call(*args: Any, **options: Any) -> Any:
            try:
                path = fspath(args[0])
                is_plain = path.rpartition("/")[2] not in parts or is_data(path)
            except (IndexError, TypeError):  # a keyword, bytes or a descriptor
                is_plain = False
            if is_plain:
                return original(*args, **options)
            keyword = next(iter(options.keys() & {"file", "path", "fd"}), None)
            if keyword and not args:
                args = (options.pop(keyword),)
            name = self._copied_name(args[0], options.get("dir_fd")) if args else None
            if name:
                return answer(original, name, *args, **options)
            result = original(*args, **options)
            return self._shown_status(args[0], result) if isinstance(result, os.stat_result) else result

        return call

    def _wrap_get_code(self, original: Function) -> Any:
        @functools.wraps(original)
        def get_code(loader: SourceFileLoader, fullname: str) -> Any:
            copy = self.note_loaded(loader.path)  # a .pyc belongs to the original
            return loader.source_to_code(read_original(copy), loader.path) if copy else original(loader, fullname)

        return get_code

    def _open_code(self, original: Function, path: str) -> Any:
        if isinstance(path, str) and not path.endswith((".pyc", ".pth", ".zip")):
            self.note_loaded(path)
        return original(path)  # it calls `open`

    def _open(self, original: Function, name: str, file: Any, mode: str = "r", *args: Any, **options: Any) -> Any:
        if set(mode) & set("wax+") or not self._serve(name):
            stream = original(file, mode, *args, **options)
            if set(mode) & set("a+") and name in self.project.copies:
                self.observer.follow_update(stream, name)
            return stream
        descriptor = (options.pop("opener", None) or os.open)(os.fspath(file), os.O_RDONLY | os.O_CLOEXEC)
        stream = original(descriptor, mode, *args, **options)
        binary: Any = getattr(stream, "buffer", stream)
        raw: Any = getattr(binary, "raw", binary)
        raw.name = os.fspath(file)  # loaders find included files by it
        return stream

    def _open_descriptor(self, original: Function, name: str, path: Any, flags: int, *args: Any, **options: Any) -> Any:
        shown = None
        with contextlib.suppress(OSError):
            if not flags & (NOT_READING | os.O_RDWR):
                shown = os.stat(path, dir_fd=options.get("dir_fd"), follow_symlinks=not flags & os.O_NOFOLLOW)
        restore_folder(self.project, name)
        copy = self._serve(name, is_read=True) if shown and stat.S_ISREG(shown.st_mode) else None
        with unobserved:  # the audit event lacks `dir_fd`
            if not copy:
                self.observer.note_open(self.project.path(name), None, flags)
            descriptor = original(copy or path, flags, *args, **options)
            if shown:
                self._opened[descriptor] = (os.fstat(descriptor), shown)
        return descriptor

    def _shown_status(self, fd: Any, about: os.stat_result) -> os.stat_result:
        own, shown = self._opened.get(fd, (None, about)) if isinstance(fd, int) else (None, about)
        return shown if own and os.path.samestat(own, about) and self._is_active() else about

    def _stat(self, original: Function, name: str, *args: Any, **options: Any) -> Any:
        project, about = self.project, None
        try:
            about = original(*args, **options)
        except _GONE:
            if not self._is_shown(name):
                raise
        if name in project.copies:
            is_changed = about is None or (project.is_touched(name, about) and not stat.S_ISLNK(about.st_mode))
            copy = self._serve(name) if is_changed else None
            return as_submitted(name, about, original(copy), project.stamps[name][1]) if copy else about
        is_check = about is None and original.__name__ == "stat"  # walks and archives use `lstat`
        if is_check and not any(file.endswith(".py") for file in project.served_files(name)):
            restore_folder(project, name)  # it may be one of outputs, and `torch.save` writes without any event
        return about or project.stat(name) or as_submitted(name, None, original(project.root), -1)

    def _ask_copy(self, original: Function, name: str, path: Any, *args: Any, **options: Any) -> Any:
        if not self.project.stat(name) and self._is_shown(name):
            path = self.project.stored_copy(name) or self.project.root
        return original(path, *args, **options)

    def _list(self, original: Function, path: Any = None) -> Any:
        project, folder, is_scan = self.project, None, original.__name__ == "scandir"
        with contextlib.suppress(OSError, TypeError):
            text = locate(os.curdir if path is None else path) if self._is_active() else ""
            folder = project.folder_name(text) if text and not project.is_data(text, "/") else None
        if folder is None or not project.copied_entries(folder):
            project.note_miss(folder, "/")
            return original(path)
        try:
            entries = {os.fsdecode(entry.name if is_scan else entry): entry for entry in original(path)}
        except _GONE:
            if not self._is_shown(folder):
                raise
            entries = {}
        for added in added_modules(project, folder, set(entries)):
            self._hidden.add(added)
            del entries[added]
        given: Any = path if isinstance(path, int) else os.fspath(os.curdir if path is None else path)
        for base in sorted(project.copied_entries(folder)):
            name, typed = os.path.join(folder, base), os.fsencode(base) if isinstance(given, bytes) else base
            may_differ = is_scan and name in project.copies and project.is_touched(name, project.stat(name))
            if (base not in entries or may_differ) and self._is_shown(name):
                entries[base] = SubmittedEntry(given, typed, project.path(name)) if is_scan else typed
        return Entries(entries.values()) if is_scan else list(entries.values())


def _rebind(pairs: list[tuple[Function, Function]]) -> None:
    """Replace the first function of each pair by the second, and let imports list the project's folders again."""
    replacements = {id(old): new for old, new in pairs}
    for module in filter(None, map(sys.modules.get, _HOLDERS)):
        classes = [value for value in vars(module).values() if isinstance(value, type)]
        for owner in (module, *classes) if module.__name__ in ("glob", "pathlib") else (module,):
            for key, value in list(vars(owner).items()):
                function = value.__func__ if isinstance(value, staticmethod) else value
                if id(function) in replacements:
                    setattr(owner, key, replacements[id(function)])
    for folder in list(sys.path_importer_cache):
        if not is_installed(folder):
            del sys.path_importer_cache[folder]


class _Builtin(functools.partial):  # type: ignore[type-arg]
    """Passes for the built-in function that it wraps: for pickle, `inspect`, `os.supports_fd`, and in a class."""

    __class__ = BuiltinFunctionType  # type: ignore[assignment]

    def __getattr__(self, name: str) -> Any:
        return getattr(vars(self).get("__wrapped__"), name)

    def __get__(self, instance: object, owner: object = None) -> _Builtin:
        return self

    def __reduce__(self) -> Any:
        return self.__name__

    def __eq__(self, other: object) -> bool:
        return bool(self.__wrapped__ == other)

    def __hash__(self) -> int:
        return hash(self.__wrapped__)

    def __repr__(self) -> str:
        return repr(self.__wrapped__)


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
