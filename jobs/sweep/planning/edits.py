"""Whether a file has changed since a run has used it, and the edits that the user declares harmless."""

import json
from collections.abc import Iterable, Sequence
from contextlib import suppress
from functools import cache, cached_property
from pathlib import Path

from structlearn.arguments.code_versions import HARMLESS_FILE, HarmlessEdits, list_files
from structlearn.arguments.even_spacing import evenly_spaced
from structlearn.hpc.code_copy.data_checksums import MAX_READ_FILES, data_checksum
from structlearn.hpc.code_copy.run_code import RunCode
from structlearn.hpc.config.data_files.locations import data_locations
from structlearn.hpc.locks.atomic_write import write_atomically
from structlearn.hpc.runtime.console import print_notice
from structlearn.jobs.sweep.file.run_kind import Run
from structlearn.jobs.sweep.file.training_runs import SweepRun
from structlearn.jobs.sweep.state.sweep_folder import SweepFolder


class Edits:
    """The edits that one submission finds. Only :meth:`save` writes.

    Args:
        folder: the sweep's folder.
        runs: the submission's runs, which say where the data are now.
        declare: whether each edit that is found is declared harmless.

    Attributes:
        declare: as given.
    """

    def __init__(self, folder: SweepFolder, runs: Sequence[Run], *, declare: bool) -> None:
        self._folder, self._runs, self.declare = folder, runs, declare
        self._checksum = cache(data_checksum)
        self._declared: set[str] = set()
        self._data_names: set[str] = set()

    @cached_property
    def _harmless(self) -> HarmlessEdits:  # it is first needed under the sweep's lock
        return read_harmless_edits(self._folder)

    @cached_property
    def _locations(self) -> dict[str, set[tuple[str, ...]]]:
        found: dict[str, set[tuple[str, ...]]] = {}
        sections = (run.config.data for run in self._runs if isinstance(run, SweepRun))
        for data in {(data.name, getattr(data, "root", None)): data for data in sections}.values():
            for name, paths in data_locations(data).items():
                found.setdefault(name, set()).add(tuple(evenly_spaced(paths, MAX_READ_FILES)))
        return found

    def has_changed(self, file: str, used: Iterable[str], present: str) -> bool:
        """Return whether a run has `used` a checksum of a file that does not count as the `present` one."""
        checksums = {*used, present}
        if len(self._harmless.versions(file, checksums)) == 1:
            return False
        if self.declare:
            self._harmless.declare(file, checksums)
            self._declared.add(file)
        return not self.declare

    def changed_data(self, code: RunCode) -> set[str]:
        """Return the names of a run's data that have changed. Those that cannot be read here count as unchanged."""
        changed = set()
        for name, used in code.data.items():
            checksums = (self._checksum(paths, code.max_bytes_of(name)) for paths in self._present_paths(code, name))
            present = sorted(filter(None, checksums))
            if present and self.has_changed(name, used, used[-1] if used[-1] in present else present[0]):
                changed.add(name)
        self._data_names |= changed
        return changed

    def _present_paths(self, code: RunCode, name: str) -> set[tuple[str, ...]]:
        if name in code.data_paths:
            recorded, named = tuple(code.data_paths[name]), self._locations.get(name)
            return {recorded} if not named or recorded in named else named
        path = Path(name).expanduser()
        return {(str(path if path.exists() else code.root / path),)}

    def describe(self, files: set[str]) -> str:
        """Return the clause that some files have changed."""
        code, data = files - self._data_names, files & self._data_names
        if not data:
            return f"the code of {list_files(code)} has changed"
        return f"{f'the code of {list_files(code)} and ' if code else ''}the data in {list_files(data)} have changed"

    def report(self) -> None:
        """Say what is declared harmless."""
        if self._declared:
            print_notice(f"--harmless: the runs from before the edit of {list_files(self._declared)} count as current")
        elif self.declare:
            print_notice("--harmless: no run of this file is outdated, so there is nothing to declare")

    def save(self) -> None:
        """Record the declarations. The caller must hold the sweep's lock."""
        if self._declared:
            write_atomically(self._folder.metadata / HARMLESS_FILE, json.dumps(self._harmless.groups, indent=1) + "\n")


def read_harmless_edits(folder: SweepFolder) -> HarmlessEdits:
    """Return a sweep's declarations. Those in a damaged file have to be made again."""
    harmless = HarmlessEdits()
    with suppress(OSError, ValueError, TypeError, AttributeError):
        harmless.read((folder.metadata / HARMLESS_FILE).read_bytes())
    return harmless
