"""Advance the cells of a stored study, and create the runs that follow. The caller holds the sweep's lock.

A cell's runs are created before it is saved. If a job dies in between, the next one repeats that.
"""

import copy
from collections import deque
from collections.abc import Container, Sequence
from dataclasses import replace

from structlearn.hpc.run_folder import read_status
from structlearn.hpc.runtime.errors import ConfigError, RunError
from structlearn.jobs.sweep.file.run_kind import Run
from structlearn.jobs.sweep.planning.monitor_change import MonitorChanges, read_monitors
from structlearn.jobs.sweep.search.tuning.cell import Cell
from structlearn.jobs.sweep.search.tuning.cell_planner import CellPlanner, Surroundings
from structlearn.jobs.sweep.search.tuning.state import Study
from structlearn.jobs.sweep.state.backlog import Backlog
from structlearn.jobs.sweep.state.restarts import prepare_restart, stop_obsolete_runs
from structlearn.jobs.sweep.state.selection_rule import request_rule
from structlearn.jobs.sweep.state.submitted_code import creating_runs


def decide_cells(study: Study, cells: Sequence[Cell], backlog: Backlog) -> None:
    """Advance those of the cells whose trials have ended, and then the cells that build on them.

    The new runs wait in the backlog. If they cannot be created, the caller continues with its other work, and `status`
    shows the error.
    """
    due = deque([] if study.folder.is_halted else [cell for cell in cells if cell.is_due])
    if not due:
        return
    wanted_before, creator = {run for cell in study.cells for run in cell.runs}, _RunCreator(study)
    while due:
        cell = due.popleft()
        before = copy.deepcopy(cell)
        try:
            creator.advance(cell, known=wanted_before)
        except (RunError, OSError) as error:  # a full disk, say
            vars(cell).update(vars(before), decided=False)
            cell.error = error.problems[0] if isinstance(error, ConfigError) else str(error)
        if (cell.decided, cell.final) != (before.decided, before.final):
            due.extend(other for other in study.dependents(cell) if not any(other is queued for queued in due))
    wanted = {run for cell in study.cells for run in cell.runs}
    obsolete = wanted_before - wanted - set(study.untuned)
    replaced = [run for run in obsolete if run in creator.listed and not creator.listed[run].is_trial]
    runs = [run for run in creator.runs.values() if run.id in wanted]
    names = {run.variant.name for run in creator.listed.values() if run.variant}  # only `submit` renames
    file = study.files[cell.file].save(study.folder)
    study.folder.add_runs(runs, obsolete=obsolete, replaced=replaced, kept_names=names, file=file)
    stop_obsolete_runs(study.folder, obsolete)
    backlog.discard(obsolete)
    backlog.add(run for run in creator.untrained if run in wanted)


class _RunCreator:
    """Advances cells, each under the file and the code that it was submitted with, and writes their runs' folders.

    Attributes:
        listed: the sweep's runs before that.
        runs: the runs that it has built, by id.
        untrained: those of them that are new to the study, and have to train.
    """

    def __init__(self, study: Study) -> None:
        self._study, self.listed = study, study.folder.runs()
        self._owners = {run.id: run.variant.name for run in self.listed.values() if run.variant and not run.obsolete}
        self._planners: dict[int, CellPlanner] = {}
        self._restarting: set[str] = set()
        self.runs: dict[str, Run] = {}
        self.untrained: list[str] = []

    def advance(self, cell: Cell, known: Container[str]) -> None:
        """Advance a cell, and create its runs that are not `known` to the study. Raises RunError and OSError."""
        folder = self._study.folder
        cell.error = ""
        # Trials may name different modules, and a winner needs those of its own.
        like = cell.trials[cell.best_trial(folder) or 0].runs[0] if cell.trials else ""
        with self._study.files[cell.file].in_directory():
            with creating_runs(folder, like=like) as give_code:
                runs = self._planner(cell.file, known).advance(cell)
            added = [run for run in runs if run.id not in known and run.id not in self.runs]
            untrained = [run for run in added if run.id in self._restarting]
            give_code(run.id for run in untrained)
            for run in untrained:
                run.freeze()
                prepare_restart(folder.run_dir(run.id))
        self.runs |= {run.id: run for run in runs}
        self.untrained += [run.id for run in untrained]

    def _planner(self, file: int, known: Container[str]) -> CellPlanner:
        folder, stored = self._study.folder, self._study.files[file]

        def adopt(run: Run) -> None:
            """Take a run into the study. An earlier file or winner may have left it finished, stopped or failed."""
            if run.id not in known:
                monitors.follow(run)
                request_rule(run, folder.run_dir(run.id))
                if read_status(folder.run_dir(run.id)).get("state") != "done":
                    self._restarting.add(run.id)

        if file not in self._planners:
            source = stored.parse(folder.path)
            monitors = MonitorChanges(folder, source, read_monitors(folder, may_scan=False))
            around = Surroundings(
                self.listed, self._owners, self._restarting, lambda needs: replace(needs, site=stored.site), adopt
            )
            self._planners[file] = CellPlanner(self._study, source, around)
        return self._planners[file]
