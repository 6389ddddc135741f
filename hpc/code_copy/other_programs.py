"""What the programs of an attempt that have no overlay were given, and which edits may have reached them.

Their reads cannot be observed. So in doubt a changed file counts as read, unless its kind rules that out.
"""

import os
from contextlib import suppress
from functools import cached_property
from itertools import pairwise
from pathlib import Path
from typing import Any, Final

import yaml

from structlearn.hpc.code_copy.overlay.files import PROGRAM_SUFFIXES, SETTINGS_SUFFIXES, YAML_SUFFIXES, read_original
from structlearn.hpc.code_copy.overlay.project import SubmittedProject
from structlearn.hpc.code_copy.scan import CodeScanner

_PROSE_SUFFIXES: Final = (".md", ".rst", ".tex", ".bib", ".html", "LICENSE")


class OtherPrograms:
    """The shells, compilers and Pythons without an overlay in an attempt's journal.

    Args:
        project: the submission, with the attempt's journal.
        read: the files that the observed Pythons have read.
        has_ended: False while further Pythons may start, and show that they read the copies.
    """

    def __init__(self, project: SubmittedProject, read: set[str], *, has_ended: bool) -> None:
        self._project, self._read, self._has_ended = project, read, has_ended
        journal = project.journal
        observed = {entry["process"] for entry in journal.events("start")}
        unobserved = [entry for entry in journal.events("python") if has_ended and entry["python"] not in observed]
        self._programs = journal.events("program")
        self._lost = [*unobserved, *(program for program in self._programs if program["lost"])]
        self._words = _paths_in([*self._programs, *unobserved])
        self._has_no_observed_code = bool(self) and not any(name.endswith(".py") for name in read)
        self._base_names = set(map(os.path.basename, self._words))

    def __bool__(self) -> bool:
        return bool(self._programs or self._lost)

    def mentions(self, name: str) -> bool:
        """Return whether a command or a shell script has a file's base name."""
        return name.rpartition(os.sep)[2] in self._base_names

    def arguments(self) -> set[str]:
        """Return the known files, other than modules and data, whose paths are in a command or a shell script."""
        project = self._project
        names = {project.name_of(os.path.join(project.root, word)) or "" for word in self._words}
        return {name for name in names if name in project.stamps and project.stamps[name][2] and name[-3:] != ".py"}

    def lost_modules(self) -> set[str]:
        """Return the scripts that have run in a Python without the overlay, and the modules that they import."""
        words = self._words if self._has_no_observed_code else _paths_in(self._lost)
        scripts = [script for word in words for script in self._scripts(word)] if self._has_ended else []
        found = CodeScanner(Path(self._project.root)).scan(scripts, in_functions=False).values()
        names = {self._project.name_of(file) or "" for files in found for file in files}
        return {name for name in names if name in self._project.stamps and name.endswith(".py")}

    def may_have_read(self, name: str) -> bool:
        """Return whether a file is of a kind that one of the programs may read."""
        if not self:
            return False
        if name.endswith(".py"):
            return bool(self._lost) or (name not in self._read and self._has_unread_script)
        if name.endswith(PROGRAM_SUFFIXES) or self.mentions(name):
            return True
        if not self._has_ended or name.endswith(_PROSE_SUFFIXES):
            return False
        if not self._lost and (name in self._read or all(program["compiles"] for program in self._programs)):
            return False
        is_copied_or_settings = bool(self._project.stamps[name][2]) or name.endswith(SETTINGS_SUFFIXES)
        return is_copied_or_settings and not self._is_sweep_file(name)

    def may_have_seen_edit(self, name: str, *, is_early: bool) -> bool:
        """Return whether a change came in time to reach a program, and is not its output.

        Args:
            name: the changed file.
            is_early: whether it had already changed when the attempt began.
        """
        project, is_code = self._project, name.endswith((".py", *PROGRAM_SUFFIXES))
        about = project.stat(name)
        if not is_code and project.is_left_by_program(name, about) and not (about and self._has_ended):
            return False  # this attempt's program may yet write it again
        if about is None:
            return is_early or is_code
        working = project.journal.programs_at(about.st_ctime_ns)
        if any(working) or (working and self.mentions(name) and not name.endswith(SETTINGS_SUFFIXES)):  # as with tee
            return is_code or (name.endswith(YAML_SUFFIXES) and self.mentions(name))
        return is_early or bool(working) or any(program["time"] >= about.st_ctime_ns for program in self._programs)

    @cached_property
    def _has_unread_script(self) -> bool:
        """Whether a Python may have lost the overlay unseen, because it was too brief or ran on another machine."""
        candidates = filter(None, map(self._scripts, self._words))
        return self._has_ended and (self._has_no_observed_code or any(map(self._read.isdisjoint, candidates)))

    def _scripts(self, word: str) -> list[str]:
        """Return the Python files that a word may stand for, whatever its variables and its directory are."""
        if not word.endswith(".py"):
            return []
        project = self._project
        exact = project.name_of(os.path.join(project.root, word))
        if exact in project.stamps:
            return [str(exact)]
        return [name for name in project.stamps if os.path.basename(name) == os.path.basename(word)]

    def _is_sweep_file(self, name: str) -> bool:
        """Return whether a file is one that only `submit` reads."""
        project = self._project
        if name.endswith(YAML_SUFFIXES):
            with suppress(OSError, RecursionError, yaml.YAMLError):
                text = read_original(project.stored_copy(name) or project.path(name))
                values = yaml.load(text, yaml.BaseLoader)  # noqa: S506 - it builds only strings
                return isinstance(values, dict) and "run_dir" in values and bool(values.keys() & {"command", "sweep"})
        return False


def _paths_in(programs: list[dict[str, Any]]) -> set[str]:
    """Return the words of some programs, and the files of the modules after ``-m``."""
    words = [word for program in programs for word in program["words"]]
    modules = [word.replace(".", "/") for before, word in pairwise(words) if before == "-m"]
    return {*words, *(module + ending for module in modules for ending in (".py", "/__main__.py"))}
