"""Tuning behind the interface of a search."""

from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import replace
from typing import Any

from structlearn.hpc.runtime.errors import ConfigError
from structlearn.jobs.sweep.search.interface import Outstanding, Room, Search
from structlearn.jobs.sweep.search.results import Progress, read_progress
from structlearn.jobs.sweep.search.tuning.cell import Cell
from structlearn.jobs.sweep.search.tuning.links import redirect_model
from structlearn.jobs.sweep.search.tuning.state import Study
from structlearn.jobs.sweep.search.tuning.summary import summarize_study
from structlearn.jobs.sweep.search.tuning.winners import decide_cells
from structlearn.jobs.sweep.state.backlog import Backlog
from structlearn.jobs.sweep.state.run_states import RunStatus


class TuningSearch(Search):
    """Chooses the winner of each cell whose trials have ended. The winner's runs then wait in the backlog."""

    def __init__(self, study: Study, backlog: Backlog) -> None:
        self._study, self._backlog = study, backlog
        self._is_changed = bool(study.created)
        finals = {run for cell in study.cells for run in cell.final}
        backlog.restore({run: since for run, since in study.created.items() if run in finals})
        study.created = {}

    def adjust_states(self, states: list[RunStatus], *, live: bool) -> list[RunStatus]:
        """Mark a deleted variant's trial as obsolete if it has lost its record: nothing would read its new result."""
        retired = {run for cell in self._study.cells if cell.is_frozen for run in cell.trial_runs}
        retired -= {run for cell in self._study.cells if not cell.is_frozen for run in cell.runs}
        return [replace(state, obsolete=True) if state.id in retired and state.is_idle else state for state in states]

    def advance(self, ended: str, stopping: Callable[[], bool]) -> None:
        """Read the cell of a trial that has ended, or those that wait for a run's model, and no others."""
        self._advance_cells_of([ended])

    def _advance_cells_of(self, runs: Collection[str]) -> None:
        cells = [
            cell
            for cell in self._study.cells
            if not cell.is_frozen and any(run in runs for run in (*cell.trial_runs, *cell.waits_for))
        ]
        for cell in cells:
            for trial in cell.trials:
                if any(run in runs for run in trial.runs):
                    cell.read_trial(trial, self._read)
            # Another trial's job may have died before it could report. One open trial settles that the cell waits.
            for trial in cell.trials:
                if not trial.is_finished:
                    cell.read_trial(trial, self._read)
                if trial.state == "open":
                    break
        self._decide(cells)

    def _read(self, run: str) -> Progress:
        return read_progress(self._study.folder.run_dir(run))

    def _decide(self, cells: Sequence[Cell]) -> None:
        self._is_changed = self._is_changed or bool(cells)
        decide_cells(self._study, cells, self._backlog)

    def save(self) -> None:
        """Write ``tuning.json``."""
        if self._is_changed:
            self._study.save()

    @property
    def can_advance(self) -> bool:
        """Whether a cell is undecided."""
        return bool(self._study.undecided)

    def resume(self, states: Sequence[RunStatus], runs: Sequence[str], room: Room, *, only_these: bool) -> list[str]:
        """Choose the winners that are due; return the retried runs, except those of a winner that is replaced now.

        Raises:
            ConfigError: a winner's runs cannot be created, and there is nothing else to do.
        """
        study, retried = self._study, set(runs)
        cells = [cell for cell in study.cells if not cell.is_frozen]
        for cell in cells:
            for trial in cell.trials:
                if not trial.is_finished or not retried.isdisjoint(trial.runs):
                    cell.read_trial(trial, self._read)
        self._decide(cells)
        listed = study.folder.runs()
        wanted = [run for run in runs if not listed[run].obsolete]
        errors = [f"{cell.label}: {cell.error}" for cell in study.undecided if cell.error]
        if errors and not wanted and not self._backlog.runs:
            self.save()
            raise ConfigError(errors)
        return wanted

    def note_cancelled(self, runs: Collection[str]) -> None:
        """Decide the cells that these trials have held: no job may be left to do so."""
        self._advance_cells_of(runs)

    def follow_move(self, new_directory: Callable[[str], str]) -> None:
        """Let the stored files refer to the project's new place, and runs to the models that are here."""
        self._study.files = [file._replace(directory=new_directory(file.directory)) for file in self._study.files]
        folder = self._study.folder
        for cell in self._study.cells:
            for run, origin in cell.sources.items():
                redirect_model(folder.run_dir(run), folder.run_dir(origin))
        self._is_changed = True

    def similar_runs(self, run: str) -> list[str]:
        """Return the cell's other runs of the same stage, and for a winner's run those of its trial."""
        for cell in self._study.cells:
            if run in cell.trial_runs:
                return cell.trial_runs
            if run in cell.final:
                has_same_length = cell.winner is not None and not cell.proxy
                return [*cell.final, *(cell.trials[cell.winner or 0].runs if has_same_length else ())]
        return []

    def outstanding(self) -> Outstanding:
        """Return the cells without a winner."""
        return Outstanding(without_winner=[cell.label for cell in self._study.incomplete])

    def summarize(self, states: Sequence[RunStatus]) -> Mapping[str, Any]:
        """Return the section `tuning`."""
        return {"tuning": summarize_study(self._study, states)}
