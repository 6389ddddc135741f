"""Which version of a file a run gets: the copy, unless the run has changed the file itself.

Reads, sizes, times and listings agree with the copy, also for a file that the user has renamed or deleted. Added files
are visible, but listings leave out new modules. A deleted file that was empty and is no source is gone for the run too,
because a script may wait for that.

If a file changes while another program of the run is working, its author is unknown. Files that are no sources then
come from the disk. So do these:

- a Python module whose name follows a ``>``, that is a program's last argument, or that a program names and that now
  equals another submitted file;
- YAML or another source that a program names other than for a Python, or if a Python has waited for that program.
"""

from __future__ import annotations

import os

from .files import (
    PROGRAM_SUFFIXES,
    SETTINGS_SUFFIXES,
    SOURCE_SUFFIXES,
    YAML_SUFFIXES,
    existing_root,
    hash_original,
    is_hidden,
    is_installed,
    read_snapshot,
    stamp_of,
    stat_original,
    unobserved,
)
from .journal import Journal

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence
    from typing import Any

OUTPUTS_FILE = "outputs.jsonl"
"""Beside the snapshots: a journal of the files that runs have written, so that later runs read these as they are."""
RUN, PROGRAM, USER = "run", "program", "user"
"""Who has changed a file: a run of the sweep; either the user or a program that the run has started; the user."""
_MAX_MISSES = 50
"""After so many reads of files that have one suffix and no copy, a process takes the others for data."""


class SubmittedProject:
    """A snapshot as one process of an attempt sees it. Files are named relative to `root`.

    Args:
        snapshot_file: the snapshot.
        journal_file: the attempt's journal; empty for none.
        only: if given, no other copies are used, except those of Python files.
    """

    def __init__(self, snapshot_file: str, journal_file: str = "", only: Sequence[str] | None = None) -> None:
        snapshot, self._store = read_snapshot(snapshot_file), os.path.dirname(snapshot_file)
        self.identifier = os.path.splitext(os.path.basename(snapshot_file))[0]
        self.root = existing_root(snapshot["root"])
        self.copies: dict[str, str] = snapshot["copies"]
        if only is not None:
            self.copies = {name: copy for name, copy in self.copies.items() if name.endswith(".py") or name in only}
        self.stamps: dict[str, list[Any]] = snapshot.get("stamps") or _without_stamps(snapshot)
        self.modules: dict[str, list[str]] = snapshot.get("modules", {})
        self.journal, self.outputs = Journal(journal_file), Journal(os.path.join(self._store, OUTPUTS_FILE))
        self.run = os.path.basename(os.path.dirname(os.path.dirname(journal_file)))
        self._has_stamps = bool(snapshot.get("stamps"))
        self._links = {self.path(link): self.path(target) for link, target in snapshot.get("links", {}).items()}
        self._real_folders: dict[str, str] = {}
        self._folder_names: dict[str, str | None] = {}
        self._misses: dict[str, int] = {}
        self._submitted_at = stamp_of(stat_original(snapshot_file))[1]
        self._sweep = os.path.realpath(os.path.dirname(os.path.dirname(self._store))) + os.sep
        self._folders = {name.rpartition(os.sep)[0] for name in self.stamps}
        code = [name for name, stamp in self.stamps.items() if stamp[2]]
        self.code_parts = set(os.sep.join([self.root, os.curdir, os.pardir, *self._links, *code]).split(os.sep))
        """The base names in all paths that may lead to a file with a hash. Other paths need no system call."""
        self._entries: dict[str, set[str]] = {}
        for name in self.copies:
            parts = name.split(os.sep)
            for depth in range(parts.count(os.pardir), len(parts)):
                self._entries.setdefault(os.sep.join(parts[:depth]), set()).add(parts[depth])

    def path(self, name: str) -> str:
        """Return the absolute path of an original."""
        path = f"{self.root}{os.sep}{name}"
        return os.path.normpath(path) if name.startswith(os.curdir) else path

    def stat(self, name: str) -> os.stat_result | None:
        """Return what the disk says of an original; None if it is missing."""
        return stat_original(self.path(name))

    def name_of(self, file: Any) -> str | None:
        """Return the name of a path; None if it is installed, or belongs to the sweep's folder."""
        if not isinstance(file, (str, bytes, os.PathLike)):
            return None
        folder, base = os.path.split(os.fsdecode(file))
        prefix = self.folder_name(folder)
        return None if prefix is None else os.path.join(prefix, base)

    def folder_name(self, folder: str) -> str | None:
        """Like :meth:`name_of`; empty for the root. A link leads where it led at the submission."""
        try:
            folder = folder if folder.startswith(os.sep) else os.path.join(os.getcwd(), folder)
            if folder not in self._folder_names:
                with unobserved:
                    self._folder_names[folder] = self._resolve_folder(folder)
        except (OSError, ValueError, RecursionError):  # no working directory, or no path
            return None
        return self._folder_names[folder]

    def _resolve_folder(self, folder: str) -> str | None:
        real = self._follow_links(folder)
        name = "" if real == self.root else os.path.relpath(real, self.root)
        if real != folder and self.copied_entries(name):
            self.code_parts.update(folder.split(os.sep))
        is_elsewhere = is_installed(real) or (real + os.sep).startswith(self._sweep)
        return None if is_elsewhere and name not in self._folders else name

    def _follow_links(self, folder: str) -> str:
        """Like `os.path.realpath`, with one system call for a new folder in a known one."""
        parent, base = os.path.split(folder)
        if parent != folder and folder not in self._real_folders:
            step = os.path.normpath(os.path.join(self._follow_links(parent), base))
            self._real_folders[folder] = self._links.get(step, os.path.realpath(step) if os.path.islink(step) else step)
        return self._real_folders.get(folder, os.sep)

    def note_miss(self, name: str | None, suffix: str) -> None:
        """Count a look at a file or a folder, unless it is installed, a module, or has a hash."""
        is_data = bool(name) and suffix != "py" and not self.stamps.get(name or "", [0, 0, ""])[2]
        self._misses[suffix] = self._misses.get(suffix, 0) + int(is_data)
        if self._misses[suffix] == _MAX_MISSES:
            self.journal.add_once("data", suffix=suffix)

    def is_data(self, path: str, suffix: str = "") -> bool:
        """Return whether a path is one of many without a copy, by its last two names alone."""
        folder, _, base = path.rpartition("/")
        is_many = self._misses.get(suffix or base.rpartition(".")[2], 0) >= _MAX_MISSES
        return is_many and (folder.rpartition("/")[2] not in self.code_parts or base not in self.code_parts)

    def is_watched(self, name: str) -> bool:
        """Return whether it matters who writes and reads a file."""
        if name in self.stamps or name.endswith(".py"):
            return True
        if name.endswith(YAML_SUFFIXES) or (name.endswith(PROGRAM_SUFFIXES) and self.is_inside(name)):
            return not is_hidden(name)
        return name.endswith(SETTINGS_SUFFIXES) and os.path.dirname(name) in self._folders and not is_hidden(name)

    def is_inside(self, name: str) -> bool:
        """Return whether a file lies below the root, or beside a known file."""
        return not name.startswith(os.pardir) or os.path.dirname(name) in self._folders

    def is_foreign(self, name: str) -> bool:
        """Return whether a file belongs to a library's cache, or to a run of another sweep."""
        if name in self.stamps:
            return False
        if name.endswith(".py"):
            return ".cache" in name.split(os.sep)
        return is_hidden(name) or bool(stat_original(os.path.join(os.path.dirname(self.path(name)), "status.json")))

    def may_be_shared(self, name: str) -> bool:
        """Return whether later runs must know that a run has written a file. Temporary modules are many."""
        return self.is_inside(name) or not name.endswith(".py")

    def stored_copy(self, name: str) -> str | None:
        """Return the path of a file's copy; None if it has none, or a purge has taken it."""
        copy = os.path.join(self._store, self.copies[name]) if name in self.copies else None
        return copy if copy and stat_original(copy) else None

    def copied_entries(self, folder: str) -> set[str]:
        """Return the entries of a folder that are copied files, or hold some."""
        return self._entries.get(folder, set())

    def is_touched(self, name: str, about: os.stat_result | None) -> bool:
        """Return whether a file's size or time says that it may have changed since the submission."""
        if name in self.stamps:
            return bool(stamp_of(about) != self.stamps[name][:2])
        return about is not None and about.st_ctime_ns > self._submitted_at

    def copy_for(self, name: str) -> tuple[str | None, bool]:
        """Return the copy that stands for a file, or None; and whether that may be the wrong choice."""
        copy = self.stored_copy(name)
        about = self.stat(name) if copy else None
        if copy is None or not self.is_touched(name, about):
            return copy, False
        author, is_source = self.author(name, about), name.endswith(SOURCE_SUFFIXES)
        if author == RUN or name in self.journal.files("update"):
            return None, False
        if about is None and name.endswith(".py"):
            return copy, False
        if about is None:
            is_flag = self.stamps[name][0] == 0 and not is_source  # a run may be waiting for it to go
            is_gone = is_flag or (author == PROGRAM and self.is_given_to_program(name, about))
            return None if is_gone else copy, author == PROGRAM or not is_source
        if author == PROGRAM:
            return None if not is_source or self._seems_generated(name, about) else copy, True
        # The end of a pipe writes while a Python runs, and so does compiled code, such as that of a tokenizer.
        may_be_piped = bool(self.journal.programs_at(about.st_ctime_ns)) and self.is_given_to_program(name, about)
        is_recent = any(about.st_ctime_ns > begin["time"] for begin in self.journal.events("begin"))
        return copy, may_be_piped or (is_recent and not is_source)

    def _seems_generated(self, name: str, about: os.stat_result) -> bool:
        """Return whether a source that has changed while a program worked is its output. A module needs more signs."""
        is_given = self.is_given_to_program(name, about)
        if not name.endswith(".py"):
            ends = [end for end in self.journal.events("waited") if end["time"] >= about.st_ctime_ns]
            return is_given or any(self.journal.programs_at(about.st_ctime_ns, end["process"]) for end in ends)
        submitted = {content for size, _, content in self.stamps.values() if size}  # as after `cp variant.py model.py`
        is_output = os.path.basename(name) in self._program_words("outputs")
        return is_given and (is_output or hash_original(self.path(name)) in submitted)

    def served_files(self, name: str) -> Iterator[str]:
        """Yield the files at or below a name for which a copy stands."""
        if self.copy_for(name)[0]:
            yield name
        for entry in self.copied_entries(name):
            yield from self.served_files(os.path.join(name, entry))

    def author(self, name: str, about: os.stat_result | None) -> str:
        """Return who has made a file's last change. Of a removal, only whether it came before the attempt is known."""
        is_written = any(f"{name}/".startswith(f"{written}/") for written in self.journal.files("write"))
        if is_written or self._is_output_of_other_run(name, about):
            return RUN
        since = [] if about or name in self.journal.files("gone") else self.journal.events("program")
        is_working = any(self.journal.programs_at(about.st_ctime_ns) if about else since)
        return PROGRAM if is_working or self.is_left_by_program(name, about) else USER

    def is_left_by_program(self, name: str, about: os.stat_result | None) -> bool:
        """Return whether a file is as an earlier run has left it, whose program may have changed it."""
        return any(entry["file"] == name and entry["stamp"] == stamp_of(about) for entry in self.outputs.events("left"))

    def is_given_to_program(self, name: str, about: os.stat_result | None) -> bool:
        """Return whether other programs' words name a file, or a folder of a missing one, and not just for a Python."""
        words, for_python = self._program_words("words"), self._program_words("for_python")
        of_pythons = {word for python in self.journal.events("start") for word in python.get("words", ())}
        parts = [os.path.basename(name)] if about else name.split(os.sep)
        return any(words.count(part) > max(for_python.count(part), part in of_pythons) for part in parts)

    def _program_words(self, key: str) -> list[str]:
        programs = self.journal.events("program")
        return [os.path.basename(word.rstrip("/*")) for program in programs for word in program.get(key, ())]

    def _is_output_of_other_run(self, name: str, about: os.stat_result | None) -> bool:
        entries = [entry for entry in self.outputs.events("write", "written", "name") if entry["file"] == name]
        for entry in {entry.get("run"): entry for entry in entries}.values():
            if entry["event"] == "write" and entry["snapshot"] == self.identifier:
                return True  # that run is still going, or was killed
        last = entries[-1] if entries else {}
        return not self._has_stamps if last.get("event") == "name" else last.get("stamp") == stamp_of(about)


def _without_stamps(snapshot: dict[str, Any]) -> dict[str, list[Any]]:
    """Return stamps that match no file, for a snapshot that has none. A copy's folder is named by its hash."""
    copies = snapshot["copies"]
    return {name: [-1, -1, os.path.dirname(copies.get(name, ""))] for name in (*snapshot["checksums"], *copies)}
