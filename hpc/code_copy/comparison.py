"""What an attempt has run, and where that is not what was submitted. It follows from the journal and the disk."""

import os
from collections.abc import Collection, Mapping
from functools import lru_cache
from pathlib import Path
from typing import Any, Final

from structlearn.arguments.code_versions import list_files
from structlearn.hpc.code_copy.checksums import version_checksum
from structlearn.hpc.code_copy.other_programs import OtherPrograms
from structlearn.hpc.code_copy.overlay.files import MISSING, PROGRAM_SUFFIXES, hash_original, stamp_of, suffix_of
from structlearn.hpc.code_copy.overlay.observer import OVERWRITTEN_DIR
from structlearn.hpc.code_copy.overlay.programs import KEEP_PYTHONPATH
from structlearn.hpc.code_copy.overlay.project import PROGRAM, RUN, SubmittedProject
from structlearn.hpc.code_copy.snapshot import Snapshot

UNKNOWN: Final = "unknown"
"""In place of a checksum: the file has changed while another program may have been reading it, or has no hash."""


def find_edits(project: SubmittedProject, snapshot: Snapshot) -> dict[str, str]:
    """Return the hash of each known file that the user has changed. It reads none whose size and time are the same."""
    edits = {}
    for name, (size, time_ns, submitted) in project.stamps.items():
        path, about = project.path(name), project.stat(name)
        if about and about.st_mtime_ns == time_ns and about.st_size == size:
            continue
        if submitted or name in snapshot.checksums:
            now = _hash_once(path, about.st_size, about.st_ctime_ns) if about else MISSING
            # A snapshot without stamps has no hash of a file without a copy.
            is_same = now == submitted if submitted else version_checksum(Path(path), now) == snapshot.checksums[name]
        else:
            now, is_same = UNKNOWN, False
        if not is_same and project.author(name, about) != RUN:
            edits[name] = now
    return edits


@lru_cache(maxsize=20_000)
def _hash_once(path: str, _size: int, _changed_ns: int) -> str:
    return hash_original(path)


class Comparison:
    """The conclusions from an attempt's journal so far.

    Args:
        project: the submission, with the attempt's journal.
        snapshot: the same submission.
        named: the files behind the run's names.
        early_edits: what :func:`find_edits` has found when the attempt began.
        late_edits: what it has found at the end; None while the attempt runs.

    Attributes:
        files: the checksums of each file that the attempt has used.
        written: the files and folders that it has written.
    """

    def __init__(
        self,
        project: SubmittedProject,
        snapshot: Snapshot,
        named: Collection[str],
        early_edits: Mapping[str, str],
        late_edits: Mapping[str, str] | None,
    ) -> None:
        self._project, self._snapshot, self._named = project, snapshot, set(named)
        self._early, self._late = early_edits, late_edits
        journal = project.journal
        self._copies_read = journal.files("copy", "inline", "name") & project.copies.keys()
        self._read = self._copies_read | journal.files("disk")
        self._others = OtherPrograms(project, self._read, has_ended=late_edits is not None)
        self.written = journal.files("write")
        self.files: dict[str, list[str]] = {}
        self._read_from_disk: set[str] = set()
        self._outside: set[str] = set()
        self._maybe_read: set[str] = set()
        for name in sorted(self._copies_read):
            self._add(name, self._submitted_checksum(name))
        for entry in journal.events("disk"):
            self._add_disk_read(entry)
        for name in sorted(self._read_from_disk - self.files.keys()):  # data and secrets get no hash
            self._add(name, UNKNOWN)
        self._add_unseen_reads()

    @property
    def has_used_edits(self) -> bool:
        """Whether the record names a version that was not submitted."""
        return bool(self._read_from_disk) or any(
            self.files[name] != [self._submitted_checksum(name)] for name in self._maybe_read & self.files.keys()
        )

    def warnings(self) -> list[str]:
        """Return a message for each way in which the attempt may differ from its submission."""
        project, journal = self._project, self._project.journal
        from_disk = self._read_from_disk
        uncopied = from_disk - project.copies.keys() if self._snapshot.is_copied else set()
        # A file that has its copy is read from the disk only if the run may have written it.
        maybe_outputs = {name for name in from_disk - journal.files("update") if project.stored_copy(name)}
        also_copied = {name for name in self._maybe_read & self._copies_read if not name.endswith(PROGRAM_SUFFIXES)}
        elsewhere = self._maybe_read - also_copied
        modules = {name for name in elsewhere if name.endswith(".py") and name in project.copies}
        doubtful = journal.files("doubt") - journal.files("gone")
        maybe_read = "since submit, and a program of this run may have read it from the disk"
        way_out = "if the run writes it, add it to code.exclude"
        kept = f"that version is in the run's logs/{OVERWRITTEN_DIR}; add such outputs to code.exclude"
        messages = [
            (from_disk - uncopied - maybe_outputs, "since submit, and this run has read it from the disk"),
            (uncopied, "since submit, and this run has read it from the disk; to copy it, add it to code.include"),
            (maybe_outputs, f"while a program of this run was running, so it was read from the disk; {way_out}"),
            (doubtful, f"during this run, which has read the submitted copy; {way_out}"),
            (elsewhere - modules, f"{maybe_read}; {way_out}"),
            (modules, f"{maybe_read}; {KEEP_PYTHONPATH}"),
            (also_copied, "since submit; Python has read the copy, but another program may have read the edit"),
            (journal.files("overwrote"), f"since submit, and this run has read the copy and replaced the file; {kept}"),
            (journal.files("missed"), f"since submit: it was gone when this run looked for it; {way_out}"),
        ]
        return [f"the code of {list_files(files)} has changed {text}" for files, text in messages if files]

    def notes(self) -> list[str]:
        """Return a message for imported code that no copy protects, and for deleted folders that are back."""
        outside = self._outside - self._read_from_disk if self._snapshot.is_copied else set()
        messages = [
            (outside, "imported from outside the copy: {}; to copy such code, add it to code.include"),
            (self._project.journal.files("returned"), "deleted since submit, and created again for this run: {}"),
        ]
        return [text.format(list_files(files)) for files, text in messages if files]

    def _add(self, name: str, checksum: str) -> None:
        if name not in self.written and checksum not in self.files.get(name, ()):
            self.files.setdefault(name, []).append(checksum)

    def _submitted_checksum(self, name: str) -> str:
        if name in self._snapshot.checksums:
            return self._snapshot.checksums[name]
        project = self._project
        return version_checksum(Path(project.stored_copy(name) or project.path(name)), project.stamps[name][2])

    def _checksum(self, name: str, content_hash: str) -> str:
        """Return the checksum of a version of a file that was on the disk."""
        if content_hash == self._project.stamps.get(name, [0, 0, None])[2]:
            return self._submitted_checksum(name)
        return version_checksum(Path(self._project.path(name)), content_hash)

    def _is_same_code(self, name: str, content_hash: str) -> bool:
        """Return whether only comments have changed."""
        is_known = name in self._snapshot.checksums or name in self._project.copies
        return is_known and self._checksum(name, content_hash) == self._submitted_checksum(name)

    def _author(self, name: str) -> str:
        """Return who has changed a file; empty if nobody has."""
        about = self._project.stat(name)
        return self._project.author(name, about) if self._project.is_touched(name, about) else ""

    def _add_disk_read(self, entry: Mapping[str, Any]) -> None:
        name, content_hash = entry["file"], entry["hash"]
        if name in self.written and not entry["changed"]:
            return
        if content_hash:
            self._add(name, self._checksum(name, content_hash))
        if entry["changed"] and not (content_hash and self._is_same_code(name, content_hash)):
            self._read_from_disk.add(name)
        if entry["module"] and name.endswith(".py") and name not in self._project.copies:
            self._outside.add(name)

    def _add_unseen_reads(self) -> None:
        """Add the files that other programs were given, or may have read. Compiled code in a Python is one, too."""
        edits = {**self._early, **(self._late or {})}
        lost_modules = self._others.lost_modules()
        unseen = (self._given_files() | lost_modules) - self._read - self.written
        data_suffixes = {entry["suffix"] for entry in self._project.journal.events("data")}
        for name in edits.keys() - self.written - self._read_from_disk - self._project.journal.files("inline"):
            if edits[name] == UNKNOWN and suffix_of(name) in data_suffixes and self._author(name) != PROGRAM:
                self._maybe_read.add(name)
            is_unread_argument = self._late is not None and name in unseen
            is_readable = is_unread_argument or self._others.may_have_read(name)
            if not is_readable or self._is_same_code(name, edits[name]):
                continue
            if self._others.may_have_seen_edit(name, is_early=name in self._early):
                self._maybe_read.add(name)
        for name in sorted(unseen - self._maybe_read):
            if self._author(name) not in {PROGRAM, RUN}:
                self._add(name, self._submitted_checksum(name))
        # torch's cpp_extension reads a source, and then lets the compiler read it.
        compiled = {name for name in self._copies_read if name.endswith(PROGRAM_SUFFIXES)}
        for name in self._maybe_read - (self._copies_read - compiled):
            is_certain = self._late is None or self._early.get(name) == self._late.get(name)
            checksum = self._checksum(name, edits[name]) if is_certain else UNKNOWN
            if checksum != MISSING:
                self.files[name] = [checksum]
        for name in self._maybe_read & (self._copies_read - compiled):  # two programs may have read two versions
            self.files[name] = [UNKNOWN]

    def _given_files(self) -> set[str]:
        """Return the files other than modules that the run's command, or that of a program, names."""
        project = self._project
        direct = {project.name_of(os.path.join(project.root, key)) for key in self._snapshot.names}
        named = {name for name in self._named if name in direct or self._others.mentions(name)}
        return {name for name in named if not name.endswith(".py")} | self._others.arguments()


def note_outputs(project: SubmittedProject, edits: Collection[str]) -> None:
    """Tell later runs how an attempt has left its outputs, and those of `edits` that may be outputs of its programs."""
    for name in sorted(filter(project.may_be_shared, project.journal.files("write"))):
        project.outputs.add("written", file=name, run=project.run, stamp=stamp_of(project.stat(name)))
    for name in sorted(edits):
        about = project.stat(name)
        if project.author(name, about) == PROGRAM and project.is_given_to_program(name, about):
            project.outputs.add_once("left", file=name, stamp=stamp_of(about))
