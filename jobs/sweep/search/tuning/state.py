"""The persistent state of a study. It is modified under the sweep's lock, and replaced atomically."""

import json
from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Final

from structlearn.arguments.tuning_file import RunScore, SourceModel, TuningFile
from structlearn.hpc.locks.atomic_write import write_atomically
from structlearn.hpc.runtime.errors import ConfigError
from structlearn.jobs.sweep.climb import CLIMBERS
from structlearn.jobs.sweep.search.tuning.cell import Cell
from structlearn.jobs.sweep.state.run_states import RunStatus
from structlearn.jobs.sweep.state.stored_file import StoredFile
from structlearn.jobs.sweep.state.sweep_folder import SweepFolder

_BOUND_NOTE: Final = "the climb has chosen this value, and continues without it; retry --failed tries it again"


@dataclass
class Study:
    """The `TuningFile` of a sweep's absolute `folder`. Changes stay in memory until :meth:`save`."""

    folder: SweepFolder
    cells: list[Cell] = field(default_factory=list)
    files: list[StoredFile] = field(default_factory=list)
    untuned: list[str] = field(default_factory=list)
    created: dict[str, int] = field(default_factory=dict)
    climb_version: int = field(default_factory=lambda: max(CLIMBERS))
    scores: dict[str, RunScore] = field(default_factory=dict)
    models: dict[str, SourceModel] = field(default_factory=dict)

    @classmethod
    def read(cls, folder: SweepFolder) -> Study | None:
        """Load a sweep's study; None if it has none. Raises ConfigError if the file is damaged."""
        return cls._read_file(folder, folder.tuning_file)

    @classmethod
    def begin(cls, folder: SweepFolder) -> Study:
        """Return a study without cells, with the climb's version, the scores and the models of the former one."""
        former = cls._read_file(folder, folder.former_tuning_file) or cls(folder)
        return cls(folder, climb_version=former.climb_version, scores=former.scores, models=former.models)

    @classmethod
    def _read_file(cls, folder: SweepFolder, file: Path) -> Study | None:
        try:
            stored = TuningFile.parse(file.read_bytes())
            cells, version = [Cell(**vars(cell)) for cell in stored.cells], stored.climb_version
            files = list(map(StoredFile.decode, stored.files))
            if version not in CLIMBERS:
                raise ConfigError(
                    f"{file}: has the climb_version {version!r}, but this release knows only up to "
                    f"{max(CLIMBERS)}; use the release that has begun this study, or a later one"
                )
            scores, models = {score.run: score for score in stored.scores}, {each.run: each for each in stored.models}
            absolute = SweepFolder(folder.path.absolute())
            return cls(absolute, cells, files, stored.untuned, stored.created, version, scores, models)
        except FileNotFoundError, NotADirectoryError:
            return None
        except (OSError, ValueError, KeyError, TypeError) as error:
            raise ConfigError(
                f"{file}: cannot be read ({error}); submit the sweep again with this file moved away: "
                f"it is rebuilt from the runs' records"
            ) from None

    def save(self) -> None:
        """Write the file, under another name if no cell is left. The caller must hold the sweep's lock."""
        path, other = self.folder.tuning_file, self.folder.former_tuning_file
        if not self.cells:
            path, other = other, path
        files = [file.encode() for file in self.files if self.cells]
        stored = TuningFile(list(self.cells), files, self.untuned, self.created, self.climb_version)
        stored.scores, stored.models = list(self.scores.values()), list(self.models.values())
        write_atomically(path, json.dumps(stored.to_json(), separators=(",", ":")) + "\n")
        other.unlink(missing_ok=True)

    def dependents(self, cell: Cell) -> list[Cell]:
        """Return the cells that build on a cell."""
        return [other for other in self.cells if other.builds_on(cell)]

    def builds_on_undecided(self, cell: Cell) -> bool:
        """Return whether a cell builds on an undecided one, directly or through others."""
        return any(not other.decided or self.builds_on_undecided(other) for other in filter(cell.builds_on, self.cells))

    @property
    def rows(self) -> set[tuple[str, str]]:
        """Each run of a cell, with the name of that cell's variant."""
        return {(run, cell.variant) for cell in self.cells for run in cell.runs}

    @property
    def remembered(self) -> set[str]:
        """The runs of trials that need no files any more."""
        runs = {run for cell in self.cells for run in cell.trial_runs if cell.recall(run, self.scores)}
        for cell in self.cells:
            if not cell.rule:  # an earlier version has stored only the trials' means
                runs.update(run for trial in cell.trials if trial.is_finished for run in trial.runs)
        return runs.difference(self.untuned)

    def find_purged(self, states: Mapping[str, RunStatus]) -> dict[str, RunStatus]:
        """Return new states for the remembered runs that are not done according to their folders."""
        purged, bounds = {}, self._find_bounds()
        for run in self.remembered & states.keys():
            if states[run].kind in {"done", "running"}:
                continue
            if run in self.scores and (error := self.scores[run].error):
                failed = replace(states[run], kind="failed", error=error, cancelled=False, refused=run in bounds)
                purged[run] = replace(failed, notes=(*failed.notes, _BOUND_NOTE)) if failed.refused else failed
            else:
                code = self.scores[run].code_checksum if run in self.scores else ""
                purged[run] = replace(states[run].as_purged(), code_checksum=code or states[run].code_checksum)
        return purged

    def _find_bounds(self) -> set[str]:
        """Return the runs of the refused trials that no cell waits for."""
        bounds, awaited = set[str](), set[str]()
        for cell in self.cells:
            has_trained = cell.has_trained
            for trial in cell.trials:
                if trial.refusal and has_trained:
                    bounds.update(trial.runs)
                elif trial.holds_cell:
                    awaited.update(trial.runs)
        return bounds - awaited

    @property
    def undecided(self) -> list[Cell]:
        """The cells whose winner is still to be chosen."""
        return [cell for cell in self.cells if not cell.decided]

    @property
    def incomplete(self) -> list[Cell]:
        """The undecided cells, and those in which no trial has a score."""
        return [cell for cell in self.cells if not cell.is_complete]
