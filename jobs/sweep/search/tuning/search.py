"""Tuning behind the interface of a search."""

from collections.abc import Callable, Collection, Mapping, Sequence
from copy import deepcopy
from dataclasses import replace
from typing import Any

from structlearn.arguments.tuning_file import Trial
from structlearn.hpc.run_folder import process_state
from structlearn.hpc.runtime.errors import ConfigError
from structlearn.jobs.sweep.search.interface import Outstanding, Room, Search
from structlearn.jobs.sweep.search.results import Progress, read_progress
from structlearn.jobs.sweep.search.tuning.cell import ERRORS_PER_REFUSAL, Cell
from structlearn.jobs.sweep.search.tuning.links import redirect_model
from structlearn.jobs.sweep.search.tuning.models import SourceModels, list_starts
from structlearn.jobs.sweep.search.tuning.state import Study
from structlearn.jobs.sweep.search.tuning.summary import summarize_study
from structlearn.jobs.sweep.search.tuning.winners import decide_cells
from structlearn.jobs.sweep.state.attempts import allow_restart, count_own_errors, read_attempts
from structlearn.jobs.sweep.state.backlog import Backlog
from structlearn.jobs.sweep.state.run_states import SUBMITTABLE_STATES, RunStatus


class TuningSearch(Search):
    """Chooses the winner of each cell whose trials have ended. The winner's runs then wait in the backlog."""

    def __init__(self, study: Study, backlog: Backlog) -> None:
        self._study, self._backlog = study, backlog
        self._is_changed = bool(study.created)
        backlog.restore(study.created)
        study.created = {}

    def adjust_states(self, states: list[RunStatus], *, live: bool) -> list[RunStatus]:
        """Return the states in which a run is lost exactly if the study needs what it has lost."""
        study, by_id = self._study, {state.id: state for state in states}
        by_id |= study.find_purged(by_id)
        # This only looks, so what it plans must not reach the study.
        models = SourceModels(replace(study, scores=dict(study.scores), models=deepcopy(study.models)))
        models.restart_stale_runs(list_starts(study.cells))
        models.restart_lost_sources(study.cells)
        for run in by_id.keys() & models.restarted:
            if not (by_id[run].is_active or by_id[run].given_up):
                by_id[run] = replace(by_id[run], kind="lost", error=models.restarted[run], purged=False)
        for cell in study.cells:
            for run in by_id.keys() & cell.sources:
                state = by_id[run]
                if state.kind in {*SUBMITTABLE_STATES, "failed"} and models.is_held(run, cell.sources[run]):
                    if cell.is_frozen:  # nothing trains its source for it
                        by_id[run] = replace(state, obsolete=True)
                    elif live and cell.sources[run] in cell.waits_for and self._may_start(run):
                        by_id[run] = replace(state, kind="pending", job="", error="")
        return list(by_id.values())

    def is_due(self, run: str) -> bool:
        """Return False for a trial whose score is remembered, and for a run that must wait for its model."""
        source = dict(list_starts(self._study.cells)).get(run)
        if source and self._read(run).state != "done" and SourceModels(self._study).is_held(run, source):
            return False
        return run not in self._study.remembered

    def advance(self, ended: str, stopping: Callable[[], bool]) -> None:
        """Read the cell of a trial that has ended, or those that have to do with a run's model, and no others."""
        self._advance_cells_of({ended})

    def _advance_cells_of(self, runs: set[str]) -> None:
        cells = [
            cell
            for cell in self._study.cells
            if not cell.is_frozen
            and not runs.isdisjoint([*cell.trial_runs, *cell.waits_for, *cell.sources, *cell.sources.values()])
        ]
        waited = [run for cell in cells for run, source in cell.sources.items() if source in runs & {*cell.waits_for}]
        models = self._follow_models(cells)
        for cell in cells:
            for trial in cell.trials:
                if not runs.isdisjoint(trial.runs):
                    self._read_trial(cell, trial)
            # Another trial's job may have died before it could report. One open trial settles that the cell waits.
            for trial in cell.trials:
                if not trial.is_finished:
                    self._read_trial(cell, trial)
                if trial.state == "open":
                    break
            self._repeat_single_errors(cell)
        self._decide(cells)
        wanted = dict(list_starts(cells))
        self._backlog.add(run for run in (*waited, *models.restarted) if run in wanted and self._may_start(run))
        self._hold_runs(models, [*cells, *(other for cell in cells for other in self._study.dependents(cell))])

    def _repeat_single_errors(self, cell: Cell) -> None:
        """Restart the runs that may have refused a climb's value, but that their jobs have started only once."""
        folder = self._study.folder
        if folder.is_halted or not cell.has_trained:
            return
        for trial in cell.trials:
            if trial.state == "failed" and trial.holds_cell and cell.is_invented(trial):
                for run in trial.runs:
                    if 0 < count_own_errors(read_attempts(folder.run_dir(run))) < ERRORS_PER_REFUSAL:
                        allow_restart(folder.run_dir(run))
                        self._backlog.add([run])
                self._read_trial(cell, trial)

    def _follow_models(self, cells: Sequence[Cell]) -> SourceModels:
        """Let the runs of cells start over whose sources have trained again."""
        models = SourceModels(self._study)
        for cell in cells:
            if models.has_other_code(cell):
                cell.decided = False
            else:
                models.restart_stale_runs(list_starts([cell]))
        models.apply()
        for cell in self._study.cells if models.restarted else ():
            for trial in cell.trials:
                if not models.restarted.keys().isdisjoint(trial.runs):
                    self._read_trial(cell, trial)
        return models

    def _hold_runs(self, models: SourceModels, cells: Sequence[Cell]) -> set[str]:
        """Return the runs of cells that cannot start yet. The job that ends their source gives them to the backlog."""
        models.note_starts(cells)
        held = {run for run, source in list_starts(cells) if models.is_held(run, source)}
        self._backlog.discard(held)
        return held

    def _may_start(self, run: str) -> bool:
        """Return whether a run is unfinished, and needs no command of the user to train."""
        progress = self._read(run)
        return progress.state == "open" and run not in self._study.scores and not process_state(progress.run_dir)

    def _read(self, run: str) -> Progress:
        return read_progress(self._study.folder.run_dir(run))

    def _read_trial(self, cell: Cell, trial: Trial) -> None:
        cell.read_trial(trial, self._read, self._study.scores)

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
        """Choose the winners that are due; return the retried runs, and those that start over for a model.

        Left out are those of a winner that is replaced now, and those that must wait for their model.

        Raises:
            ConfigError: a winner's runs cannot be created, and there is nothing else to do.
        """
        study, retried = self._study, set(runs)
        cells = [cell for cell in study.cells if not cell.is_frozen]
        for run in retried & study.scores.keys():
            if study.scores[run].error:
                del study.scores[run]
        stale = self._follow_models(cells).restarted
        for cell in cells:
            for trial in cell.trials:
                if not trial.is_finished or not retried.isdisjoint(trial.runs):
                    self._read_trial(cell, trial)
        self._decide(cells)
        models = SourceModels(study)
        models.restart_lost_sources(cells)
        models.apply()
        listed, held = study.folder.runs(), self._hold_runs(models, cells)
        started = dict.fromkeys([*runs, *filter(self._may_start, [*stale, *models.restarted])])
        wanted = [run for run in started if not (listed[run].obsolete or run in held)]
        errors = [f"{cell.label}: {cell.error}" for cell in study.undecided if cell.error]
        if errors and not wanted and not self._backlog.runs:
            self.save()
            raise ConfigError(errors)
        return wanted

    def note_cancelled(self, runs: Collection[str]) -> None:
        """Decide the cells that these trials have held: no job may be left to do so."""
        self._advance_cells_of(set(runs))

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
