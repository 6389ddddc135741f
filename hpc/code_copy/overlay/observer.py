"""Note in the journal what a Python reads from the disk, writes and starts. An audit hook sees that."""

from __future__ import annotations

import _thread
import contextlib
import io
import os
import stat
import sys
import time
import weakref

from . import files
from .files import hash_original, locate, read_original, short_hash, stamp_of, stat_original, suffix_of, unobserved
from .listing import restore_files, restore_folder
from .programs import describe_program, possible_paths
from .project import PROGRAM, RUN

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable
    from typing import Any

    from .project import SubmittedProject

OVERWRITTEN_DIR = "overwritten"
"""Beside the journal."""
_WRITING_FLAGS = os.O_WRONLY | os.O_TRUNC | os.O_APPEND | os.O_CREAT
NOT_READING = _WRITING_FLAGS | getattr(os, "O_PATH", 0)
_SUFFIXES = {ending[1:] for ending in (*files.SOURCE_SUFFIXES, *files.SETTINGS_SUFFIXES) if ending.startswith(".")}
_MAX_PROGRAMS = 100
"""A process that starts more, such as one for each sample, counts as running a program from then on."""
_handlers: dict[str, Callable[..., Any]] = {}
"""The active observer's method for each audit event, and its filter. A hook cannot be removed, so there is only one."""


def _dispatch(event: str, arguments: tuple[Any, ...]) -> None:
    if event in _handlers and (event != "open" or _handlers.get("filter", bool)(arguments)) and not unobserved.depth:
        # What is no valid path or command is for the call itself to refuse.
        with unobserved, contextlib.suppress(OSError, TypeError, ValueError, LookupError):
            _handlers[event](*arguments)


class Observer:
    """Writes one process's part of the journal."""

    _has_hook = False

    def __init__(self, project: SubmittedProject) -> None:
        self._project, self._journal = project, project.journal
        self._replaced_handlers: dict[str, Callable[..., Any]] = {}
        self._base_names = {name.rpartition(os.sep)[2] for name in (*project.stamps, *files.PROGRAM_SUFFIXES)}
        self.has_missing_folders = False  # True once the overlay has shown a folder that is gone
        self._program_count, self._next_check = 0, 0.0
        self._earlier_children: dict[int, set[bytes]] = {}
        """For each thread whose programs are running, the children that it had before."""
        self._updating: list[tuple[weakref.ref[Any], str, list[int]]] = []
        """The streams that are open for updating or appending, with their files' names and stamps."""

    def install(self) -> None:
        """Begin to observe."""
        if not Observer._has_hook:
            Observer._has_hook = True
            sys.addaudithook(_dispatch)
        words = {os.path.basename(word.rstrip(os.sep)) for word in possible_paths(" ".join(sys.argv))}
        self._journal.add_timed("start", words=sorted(words & self._project.code_parts))
        self._replaced_handlers = dict(_handlers)
        _handlers.update({
            "filter": self._may_matter,
            "open": self.note_open,
            "import": lambda _module, extension_file, *_: self._on_library(extension_file),
            "ctypes.dlopen": self._on_library,
            "os.rename": self._on_rename,
            "os.link": lambda _source, target, _source_fd, dir_fd: self._on_change(locate(target, dir_fd)),
            "os.symlink": lambda _source, target, dir_fd: self._on_change(locate(target, dir_fd)),
            "os.mkdir": lambda path, _mode, dir_fd: self._restore_parent(locate(path, dir_fd).rstrip(os.sep)),
            "os.chdir": lambda path: self._restore_parent(locate(path) + os.sep),
            "os.remove": lambda path, dir_fd: self._on_change(locate(path, dir_fd)),
            "os.truncate": lambda path, _length: self._on_change(locate(path)),
            "shutil.rmtree": lambda path, dir_fd=None: self._on_change(locate(path, dir_fd), is_folder=True),
            "os.system": lambda command: self._on_program(["sh", "-c", command], None),
            "subprocess.Popen": lambda _program, arguments, _directory, env: self._on_program(arguments, env),
            "os.posix_spawn": lambda _program, arguments, env: self._on_program(arguments, env),
            "os.exec": self._on_exec,
        })  # fmt: skip

    def uninstall(self) -> None:
        """Undo :meth:`install`."""
        _handlers.clear()
        _handlers.update(self._replaced_handlers)
        self.note_exit()

    def note_exit(self) -> None:
        """Note that this Python ends."""
        self.note_ended_work()
        self._journal.add_timed("exit")

    def note_redirected_output(self) -> None:
        """Note the file into which a shell has redirected this process's output."""
        with contextlib.suppress(OSError):
            if stat.S_ISREG(os.fstat(1).st_mode):
                self._note_write(os.readlink("/proc/self/fd/1"))

    def note_disk_read(self, name: str, *, is_module: bool = False) -> None:
        """Note that Python reads an original."""
        project, path = self._project, self._project.path(name)
        about = stat_original(path)
        if about is None or not stat.S_ISREG(about.st_mode) or project.is_foreign(name):
            return
        is_touched, submitted = project.is_touched(name, about), project.stamps.get(name, [0, 0, None])[2]
        if submitted is None and not is_touched and name.endswith(".json") and not name.startswith(os.pardir):
            return  # `submit` has passed it over as data, such as one of many annotations
        if is_touched:
            author = project.author(name, about)
            if author == RUN:
                return
            if author == PROGRAM and not submitted:  # there is no submitted version that the user could mean
                if not name.endswith(".py"):
                    self._note_write(path, is_certain=True)
                    return
                is_touched = False
        if submitted and not is_touched:
            content = submitted
        elif submitted or is_module or (submitted is None and about.st_size <= files.MAX_TEXT_BYTES):
            content = hash_original(path)
        else:
            content = ""  # data and secrets get no hash
        is_changed = is_touched and (not content or content != submitted)
        self._journal.add_once("disk", file=name, hash=content, changed=is_changed, module=is_module)

    def follow_update(self, stream: Any, name: str) -> None:
        """Note a write if a file that is open for updating or appending has changed by the time it is closed."""
        reference = weakref.ref(stream, lambda _: self.note_ended_work())
        self._updating.append((reference, name, stamp_of(self._project.stat(name))))

    def _may_matter(self, arguments: tuple[Any, ...]) -> bool:
        """Return False for most files that are opened, without a system call."""
        path = arguments[0]
        if type(path) is not str:
            return not isinstance(path, int)
        if self._earlier_children and time.monotonic() > self._next_check:
            return True
        base = path.rpartition("/")[2]
        if base not in self._base_names and base.rpartition(".")[2] not in _SUFFIXES:
            return self.has_missing_folders and bool(arguments[2] & os.O_CREAT)
        return arguments[2] & (_WRITING_FLAGS | os.O_RDWR) != 0 or not self._project.is_data(path)

    def note_open(self, path: Any, _mode: Any, flags: int) -> None:
        """Note that Python is about to open an original."""
        self.note_ended_work()
        project, name = self._project, self._project.name_of(path)
        if name is None:
            return
        if flags & os.O_CREAT:
            self._restore_parent(path)
        elif flags & (os.O_WRONLY | os.O_RDWR):
            restore_files(project, name)
        else:
            project.note_miss(name, suffix_of(name))
        may_only_touch = flags & os.O_APPEND and name.endswith(".py") and name in project.copies  # see `follow_update`
        if not project.is_watched(name) or may_only_touch or (flags & os.O_EXCL and project.stat(name)):
            return
        if flags & os.O_TRUNC:
            self._keep_newer_version(name)
        if flags & _WRITING_FLAGS:
            self._note_write(path)
        # Libraries also read the sources of generated modules, for tracebacks. Only loading one counts.
        elif not flags & NOT_READING and (not name.endswith(".py") or project.is_inside(name)):
            self.note_disk_read(name)
            if flags & os.O_RDWR:
                self._journal.add("update", file=name)

    def _on_library(self, path: Any) -> None:
        name = self._project.name_of(path)
        if name and self._project.is_inside(name):  # compilers keep theirs in temporary folders
            self.note_disk_read(name, is_module=True)

    def _on_rename(self, source: Any, target: Any, source_fd: int, target_fd: int) -> None:
        source, target = locate(source, source_fd), locate(target, target_fd)
        self._keep_newer_version(self._project.name_of(target) or "")
        restore_files(self._project, self._project.name_of(source))
        self._restore_parent(target)
        for path in (source, target):
            self._note_write(path, is_folder=os.path.isdir(source))

    def _on_change(self, path: str, *, is_folder: bool = False) -> None:
        restore_files(self._project, self._project.name_of(path.rstrip(os.sep)))
        self._restore_parent(path)
        self._note_write(path, is_folder=is_folder)

    def _restore_parent(self, path: Any) -> None:
        if self.has_missing_folders:
            restore_folder(self._project, self._project.folder_name(os.path.dirname(os.fsdecode(path))))

    def _keep_newer_version(self, name: str) -> None:
        """Save a file that the run is about to replace after reading its copy. It may hold another sweep's results."""
        project, path = self._project, self._project.path(name)
        if not self._journal.path or name not in project.copies or not project.copy_for(name)[0]:
            return
        if name not in self._journal.files("copy") or hash_original(path) == project.stamps[name][2]:
            return
        with contextlib.suppress(OSError):  # the write must be noted in any case
            content, folder = read_original(path), os.path.join(os.path.dirname(self._journal.path), OVERWRITTEN_DIR)
            os.makedirs(folder, mode=0o700, exist_ok=True)  # a private file stays private
            with io.FileIO(os.path.join(folder, f"{short_hash(content)}-{os.path.basename(name)}"), "w") as stream:
                stream.write(content)
            self._journal.add("overwrote", file=name)

    def _note_write(self, path: Any, *, is_folder: bool = False, is_certain: bool = False) -> None:
        project = self._project
        name = project.folder_name(os.fsdecode(path)) if is_folder else project.name_of(path)
        for entry in project.copied_entries(name) if name and is_folder else ():  # other runs would still find these
            self._note_write(project.path(f"{name}/{entry}"), is_folder=f"{name}/{entry}" not in project.copies)
        if name and (is_folder or is_certain or project.is_watched(name)):
            self._journal.add("write", file=name)
            if self._journal.path and not is_folder and project.may_be_shared(name):
                project.outputs.add("write", file=name, run=project.run, snapshot=project.identifier)

    def _on_exec(self, program: Any, arguments: Any, env: Any) -> None:
        if os.access(program, os.X_OK):  # execvp tries each folder of the PATH
            self.note_exit()
            self._on_program(arguments, env)

    def _on_program(self, arguments: Any, env: Any) -> None:
        if self._program_count >= _MAX_PROGRAMS:
            return
        words = [os.fsdecode(word) for word in arguments]
        if words[:2] in (["sh", "-c"], ["/bin/sh", "-c"]) and len(words) == 3 and not set(words[2]) & set(";|&<>$`\n"):
            words = words[2].split()  # the shell only starts this program
        env = {os.fsdecode(name): os.fsdecode(value) for name, value in (os.environ if env is None else env).items()}
        scripts = [read_original(word) for word in words if word.endswith((".sh", ".bash")) and stat_original(word)]
        fields = describe_program(words, env, b"\n".join(scripts).decode(errors="replace"))
        if fields:
            self.note_ended_work()
            self._earlier_children.setdefault(_thread.get_ident(), _children() or set())
            self._journal.add_timed("program", **fields)
            self._program_count, self._next_check = self._program_count + 1, 0.0

    def note_ended_work(self) -> None:
        """Note the programs that have ended and the files that were closed. Neither has an event of its own."""
        thread, self._next_check = _thread.get_ident(), time.monotonic() + 0.1
        if thread in self._earlier_children and self._program_count < _MAX_PROGRAMS:
            children = _children()
            if children is not None and children <= self._earlier_children[thread]:
                del self._earlier_children[thread]
                if not self._earlier_children:
                    self._journal.add_timed("waited")
        for entry in list(self._updating):
            reference, name, stamp = entry
            if getattr(reference(), "closed", True):
                with contextlib.suppress(ValueError):  # another thread has come first
                    self._updating.remove(entry)
                if stamp_of(self._project.stat(name)) != stamp:
                    self._note_write(self._project.path(name))


def _children() -> set[bytes] | None:
    """Return the processes that this thread has started and not yet waited for; None if the system does not say."""
    try:
        return set(read_original("/proc/thread-self/children").split())
    except OSError:
        return None
