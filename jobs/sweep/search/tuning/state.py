"""The persistent state of a study. It is modified under the sweep's lock, and replaced atomically.

It remembers each finished trial's score and training time, so the study needs none of that trial's files. Its other
costs are unknown after a purge. A score holds only for the `answer` and `monitor` under which it was read. After a
change of these, a purged trial restores its record or trains again, and until then the earlier winner stays.
"""

import json
from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from functools import cache
from pathlib import Path
from typing import Final

from structlearn.arguments.stored_json import to_json
from structlearn.arguments.tuning_file import EndedClimb, RunScore, SourceModel, StoredCell, TuningFile
from structlearn.hpc.locks.atomic_write import write_atomically
from structlearn.hpc.run_folder import read_status
from structlearn.hpc.runtime.console import print_notice
from structlearn.hpc.runtime.errors import ConfigError
from structlearn.jobs.sweep.search.results import read_progress
from structlearn.jobs.sweep.search.state_file import REBUILT_FROM_RECORDS, read_state_file
from structlearn.jobs.sweep.search.tuning.cell import Cell
from structlearn.jobs.sweep.state.frozen_trainings import read_frozen_training
from structlearn.jobs.sweep.state.run_states import RunStatus
from structlearn.jobs.sweep.state.stored_file import StoredFile
from structlearn.jobs.sweep.state.sweep_folder import SweepFolder
from structlearn.tuning_loader import UnknownFormatError, encode_tuning_file, parse_tuning_file

_BOUND_NOTE: Final = "the climb has chosen this value, and continues without it; retry --failed tries it again"


class _RunFolders:
    """Reads from a sweep's folder what its ``tuning.json`` may lack."""

    def __init__(self, folder: SweepFolder) -> None:
        self._folder, self._list_runs = folder, cache(folder.runs)

    def read_rule(self, run: str) -> dict[str, str]:
        """Return the rule that selects a run's result; empty if that is not known."""
        entry = self._list_runs().get(run)
        if entry is None:
            return {}
        training = entry.training or read_frozen_training(self._folder.run_dir(run), entry.resources.ranks)
        return to_json(training.rule) if training else {}

    def read_score(self, cell: StoredCell, run: str) -> RunScore | None:
        """Return a run's result as a trial of this cell; None if it has none."""
        result = Cell(**vars(cell)).read_run(run, read_progress(self._folder.run_dir(run)), {})
        return result if isinstance(result, RunScore) else None

    def read_code_checksum(self, run: str) -> str:
        """Return the checksum of the code that has trained a run; empty if that is not known."""
        return str(read_status(self._folder.run_dir(run)).get("code_checksum", ""))


@dataclass
class Study:
    """The `TuningFile` of a sweep's absolute `folder`. Changes stay in memory until :meth:`save`."""

    folder: SweepFolder
    cells: list[Cell] = field(default_factory=list)
    files: list[StoredFile] = field(default_factory=list)
    untuned: list[str] = field(default_factory=list)
    created: dict[str, int] = field(default_factory=dict)
    scores: dict[str, RunScore] = field(default_factory=dict)
    models: dict[str, SourceModel] = field(default_factory=dict)
    ended_climbs: list[EndedClimb] = field(default_factory=list)
    changes: list[str] = field(default_factory=list)
    unannounced: list[str] = field(default_factory=list)

    @classmethod
    def read(cls, folder: SweepFolder) -> Study | None:
        """Load a sweep's study; None if it has none. Raises ConfigError if the file is damaged."""
        return cls._read_file(folder, folder.tuning_file)

    @classmethod
    def begin(cls, folder: SweepFolder) -> Study:
        """Return a study without cells, with all that the former one has remembered."""
        former = cls._read_file(folder, folder.former_tuning_file) or cls(folder)
        return replace(former, folder=folder, cells=[], files=[], untuned=[], created={})

    @classmethod
    def _read_file(cls, folder: SweepFolder, file: Path) -> Study | None:
        def parse(content: bytes) -> Study:
            try:
                stored = parse_tuning_file(content, _RunFolders(folder))
            except UnknownFormatError as error:
                raise ConfigError(f"{file}: {error}") from None
            return cls(
                SweepFolder(folder.path.absolute()),
                cells=[Cell(**vars(cell)) for cell in stored.cells],
                files=list(map(StoredFile.decode, stored.files)),
                untuned=stored.untuned,
                created=stored.created,
                scores={score.run: score for score in stored.scores},
                models={model.run: model for model in stored.models},
                ended_climbs=stored.ended_climbs,
                changes=stored.changes,
                unannounced=stored.unannounced,
            )

        return read_state_file(file, parse, REBUILT_FROM_RECORDS)

    def save(self) -> None:
        """Write the file, under another name if no cell is left. The caller must hold the sweep's lock."""
        path, other = self.folder.tuning_file, self.folder.former_tuning_file
        if not self.cells:
            path, other = other, path
        self.announce_changes()
        stored = TuningFile(
            cells=list(self.cells),
            files=[file.encode() for file in self.files if self.cells],
            untuned=self.untuned,
            created=self.created,
            scores=list(self.scores.values()),
            models=list(self.models.values()),
            ended_climbs=self.ended_climbs,
            changes=self.changes,
        )
        write_atomically(path, json.dumps(encode_tuning_file(stored), separators=(",", ":")) + "\n")
        other.unlink(missing_ok=True)

    def announce_changes(self) -> None:
        """Print the changes that have not been said yet, and add them to those that the study records."""
        for sentence in self.unannounced:
            print_notice(sentence)
        self.changes, self.unannounced = [*self.changes, *self.unannounced], []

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
