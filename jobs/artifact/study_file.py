"""Choose the sweep files with which a reviewer repeats the runs of the tables, without any search."""

from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Any

from structlearn.hpc.runtime.errors import ConfigError
from structlearn.jobs.artifact.fixed_winners import can_fix_together, fix_winners
from structlearn.jobs.artifact.listed_runs import list_runs
from structlearn.jobs.artifact.stored_runs import StoredRun
from structlearn.jobs.sweep.file.expansion import SweepSource
from structlearn.jobs.sweep.search.tuning.cell import Cell
from structlearn.jobs.sweep.search.tuning.state import Study
from structlearn.jobs.sweep.state.stored_file import StoredFile


@dataclass
class StudyFile:
    """Rows that one sweep file can repeat.

    Attributes:
        version: the position of their version of the code.
        source: the file that was submitted; None if their runs are listed one by one.
        runs: the runs of each variant. Those without a variant have an empty name.
        cells: their cells, and those from whose models they start.
    """

    version: int
    source: SweepSource | None
    runs: dict[str, list[StoredRun]]
    cells: list[Cell] = field(default_factory=list)

    def values(self) -> dict[str, Any]:
        """Return the file's keys."""
        return fix_winners(self.source, self.runs.keys(), self.cells) if self.source else list_runs(self.runs)

    def join(self, other: StudyFile) -> bool:
        """Take the rows of another file if `submit` would make exactly the runs of both. Return whether it has."""
        cells = [*self.cells, *(cell for cell in other.cells if cell not in self.cells)]
        if self.kind != other.kind or not can_fix_together(cells):
            return False
        self.cells = cells
        for name, runs in other.runs.items():
            self.runs[name] = [*self.runs.get(name, ()), *runs]
        return True

    @property
    def kind(self) -> tuple[object, ...]:
        """What all rows of one file have in common. A gap in a `zip` would give a script the value null."""
        name, runs = next(iter(self.runs.items()))
        return self.version, id(self.source), bool(name), set(runs[0].config) if runs[0].launch else None


class StudyFinder:
    """Sorts the runs of the tables into few files; mostly one.

    Args:
        runs: these runs.
        tuning: the sweep's study, which may have no cells.
        fitting: the versions of the code that fit each run, by its id.

    Attributes:
        files: the files, by version of the code.
        unreadable: the ids of the runs that neither a stored file nor their configuration can repeat.
        mixed: the variants whose first models have trained with another version of the code.
    """

    def __init__(self, runs: Sequence[StoredRun], tuning: Study, fitting: Mapping[str, frozenset[int]]) -> None:
        self._tuning, self._fitting = tuning, fitting
        self._sources: dict[str, SweepSource | None] = {}
        self.files: list[StudyFile] = []
        self.unreadable: list[str] = []
        self.mixed: dict[str, None] = {}
        cell_of = {(cell.variant, run): cell for cell in tuning.cells for run in cell.final}
        rows: dict[tuple[str, str, str], list[StoredRun]] = {}
        for run in runs:
            for name in run.planned.names:
                cell = cell_of.get((name, run.planned.id))
                file = self._parse(tuning.files[cell.file] if cell else run.file)
                rows.setdefault((file, name, cell.key if cell else ""), []).append(run)
        followers = {cell.key for cell in tuning.cells if cell.starts_from}  # these bring their first models along
        for (file, name, key), members in sorted(rows.items(), key=lambda row: row[0][2] not in followers):
            cell, source = cell_of.get((name, members[0].planned.id)), self._sources[file]
            versions = frozenset.intersection(*(fitting[run.planned.id] for run in members))
            if source and cell:
                self._add_cell(source, cell, members)
            elif source and versions and name in (source.file.sweep.variants or {""}):
                self._add(StudyFile(min(versions), source, {name: members}))
            elif key in followers:
                self.unreadable += [run.planned.id for run in members]
            else:
                self._add_one_by_one(name, members)
        self.files.sort(key=lambda file: file.version)

    def _parse(self, stored: StoredFile | None) -> str:
        """Parse a file once, and return its key in `_sources`. Only the runs tell what halving or TPE has chosen."""
        key = repr(stored and stored.values)
        if key not in self._sources:
            self._sources[key] = None
            if stored:
                with suppress(ConfigError), stored.in_directory():
                    source = stored.parse(self._tuning.folder.path)
                    if not source.file.sweep.halving and source.file.sweep.sampler == "random":
                        self._sources[key] = source
        return key

    def _add_cell(self, source: SweepSource, cell: Cell, runs: list[StoredRun]) -> None:
        cells, trained = [cell], list(cell.final)
        for link in cells:  # it grows by the cells whose models come first
            firsts = [link.sources[run] for run in link.final if run in link.sources]
            trained += firsts
            cells += [
                other
                for other in self._tuning.cells
                if other.variant == link.starts_from and {*other.final} & {*firsts}
            ]
        versions = frozenset.intersection(*(self._fitting[run] for run in trained if run in self._fitting))
        if cell.starts_from and not versions:
            self.mixed[cell.variant] = None
        self._add(StudyFile(min(versions or self._fitting[runs[-1].planned.id]), source, {cell.variant: runs}, cells))

    def _add_one_by_one(self, name: str, runs: Sequence[StoredRun]) -> None:
        self.unreadable += [run.planned.id for run in runs if not run.config]
        alike: dict[object, list[StoredRun]] = {}
        for run in runs:
            if run.config:
                alike.setdefault((min(self._fitting[run.planned.id]), frozenset(run.config)), []).append(run)
        for members in alike.values():
            self._add(StudyFile(min(self._fitting[members[0].planned.id]), None, {name: members}))

    def _add(self, file: StudyFile) -> None:
        having_first = sorted(self.files, key=lambda other: not all(cell in other.cells for cell in file.cells))
        if not any(other.join(file) for other in having_first):
            self.files.append(file)
