"""Advance the cells of a stored study, and create the runs that follow. The caller holds the sweep's lock.

A cell's runs are created before it is saved. If a job dies in between, the next one repeats that.
"""

import copy
from collections import deque
from collections.abc import Iterator, Sequence
from dataclasses import replace

from structlearn.hpc.runtime.errors import ConfigError, RunError
from structlearn.jobs.sweep.file.expansion import expand_sweep
from structlearn.jobs.sweep.file.run_kind import Run, variant_name
from structlearn.jobs.sweep.search.results import Progress, read_progress
from structlearn.jobs.sweep.search.tuning.cell import Cell
from structlearn.jobs.sweep.search.tuning.cell_planner import CellPlanner, Surroundings
from structlearn.jobs.sweep.search.tuning.models import SourceModels
from structlearn.jobs.sweep.search.tuning.state import Study
from structlearn.jobs.sweep.state.backlog import Backlog
from structlearn.jobs.sweep.state.restarts import prepare_restart, stop_obsolete_runs
from structlearn.jobs.sweep.state.submitted_code import creating_runs
from structlearn.jobs.sweep.state.sweep_folder import list_runs
from structlearn.jobs.sweep.state.trainings import Trainings


def decide_cells(study: Study, cells: Sequence[Cell], backlog: Backlog) -> None:
    """Advance those of the cells whose trials have ended, and then the cells that build on them.

    The new runs wait in the backlog. If they cannot be created, the caller continues with its other work, and `status`
    shows the error. A cell that builds on an undecided one gets no new runs from that one's earlier winner: it waits.
    """
    undecided = study.undecided
    due = deque(cell for cell in cells if cell.is_due and not any(map(cell.builds_on, undecided)))
    if study.folder.is_halted or not due:
        return
    rows_before, creator = study.rows, _RunCreator(study)
    while due:
        cell = due.popleft()
        before = copy.deepcopy(cell)
        try:
            creator.advance(cell)
        except (RunError, OSError) as error:  # a full disk, say
            vars(cell).update(vars(before), decided=False)
            cell.error = error.problems[0] if isinstance(error, ConfigError) else str(error)
        following = study.dependents(cell)
        if (cell.decided, cell.final) == (before.decided, before.final):
            # Its earlier winner may just have been confirmed, for which a new cell further down has waited.
            following = [other for other in following if cell.decided and (other.decided or not other.runs)]
        due.extend(other for other in following if not any(other is queued for queued in due))
    rows, listed = study.rows, creator.trainings.listed
    names = {name for run in listed.values() for name in run.names}  # only `submit` renames
    touched: set[str] = set()
    for file, built in creator.runs.items():
        runs = [run for run in built if (run.id, variant_name(run)) in rows]
        listed, _ = list_runs(listed, runs, names, study.files[file].save(study.folder))
        touched.update(run.id for run in runs)
    for run, name in rows_before - rows:
        if run in listed:
            listed[run] = listed[run].without_rows([name])
            touched.add(run)
    creator.trainings.save(listed, touched)
    obsolete = [run for run in touched if listed[run].obsolete]
    stop_obsolete_runs(study.folder, obsolete)
    backlog.discard(obsolete)
    backlog.add(run for run in creator.untrained if run in touched and not listed[run].obsolete)


class _RunCreator:
    """Advances cells, each under the file and the code that it was submitted with, and writes their runs' folders.

    Attributes:
        trainings: those of the sweep before that.
        runs: the runs that it has built, by the position of their file.
        untrained: those of them that are new to the study, and have to train.
    """

    def __init__(self, study: Study) -> None:
        self._study, self._planners = study, dict[int, CellPlanner]()
        self._known = {*study.untuned, *(run for run, _ in study.rows)}
        self.trainings = Trainings(study.folder, self._list_wanted)
        self.runs: dict[int, list[Run]] = {}
        self.untrained: list[str] = []

    def advance(self, cell: Cell) -> None:
        """Advance a cell, and create its runs that are new to the study. Raises RunError and OSError."""
        folder = self._study.folder
        cell.error = ""
        # Trials may name different modules, and a winner needs those of its own.
        like = cell.trials[cell.best_trial() or 0].runs[0] if cell.trials else ""
        with self._study.files[cell.file].in_directory():
            with creating_runs(folder, like=like) as give_code:
                runs = self._planner(cell.file).advance(cell)
            self.trainings.request_rules({run.id for run in runs})
            added = {run.id: run for run in runs if run.id not in self._known and run.id not in self.untrained}
            unscored = [run for run in added.values() if not cell.recall(run.id, self._study.scores)]
            untrained = [run for run in unscored if self._read(run.id).state != "done"]
            give_code(run.id for run in untrained)
            for run in untrained:
                run.freeze()
                prepare_restart(folder.run_dir(run.id))
        self.runs.setdefault(cell.file, []).extend(runs)
        self.untrained += [run.id for run in untrained]

    def _read(self, run: str) -> Progress:
        """Read a run. One that is new to the study trains, even if an earlier file has left it stopped or failed."""
        if run not in self._known:
            self._restart_if_stale(run)
        progress = read_progress(self._study.folder.run_dir(run), self.trainings.rules.get(run))
        return progress if run in self._known or progress.state == "done" else progress._replace(state="open")

    def _restart_if_stale(self, run: str) -> None:
        """Set the results of a run aside that returns to the study, if its source has other weights by now."""
        models = SourceModels(self._study)
        models.restart_stale_runs([(run, each.run) for each in self._study.models.values() if run in each.successors])
        models.apply()

    def _list_wanted(self) -> Iterator[Run]:
        """Yield the runs of the last submitted file, and of those whose cells advance."""
        for file in {0, *self._planners}:
            with self._study.files[file].in_directory():
                runs = expand_sweep(self._study.files[file].parse(self._study.folder.path)).runs
            yield from runs

    def _planner(self, file: int) -> CellPlanner:
        if file not in self._planners:
            stored = self._study.files[file]
            around = Surroundings(
                self.trainings.listed, self.trainings.find, self._read, lambda needs: replace(needs, site=stored.site)
            )
            self._planners[file] = CellPlanner(self._study, stored.parse(self._study.folder.path), around)
        return self._planners[file]
