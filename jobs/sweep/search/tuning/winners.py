"""Choose the winners of the cells whose trials have ended, and create their runs. The caller holds the sweep's lock.

A winner's runs are created before its cell is saved as decided. If a job dies in between, the next one repeats that.
"""

from collections.abc import Mapping, Sequence
from dataclasses import replace
from functools import partial
from pathlib import Path

from structlearn.hpc.run_folder import read_status
from structlearn.hpc.runtime.errors import ConfigError, RunError
from structlearn.jobs.sweep.backlog import Backlog
from structlearn.jobs.sweep.combinations import Combination, final_combinations
from structlearn.jobs.sweep.expansion import SweepSource, build_run
from structlearn.jobs.sweep.restarts import prepare_restart, stop_obsolete_runs
from structlearn.jobs.sweep.run_kind import Run
from structlearn.jobs.sweep.search.tuning.cell import Cell
from structlearn.jobs.sweep.search.tuning.edges import describe_edges
from structlearn.jobs.sweep.search.tuning.state import Study
from structlearn.jobs.sweep.submitted_code import creating_runs
from structlearn.jobs.sweep.sweep_folder import PlannedRun


class WinnerChooser:
    """Decides the cells of one sweep file. It writes nothing.

    Args:
        study: the study with these cells.
        source: the sweep file.
        trials: the runs of their trials by id, whose resources the winners keep.
    """

    def __init__(self, study: Study, source: SweepSource, trials: Mapping[str, Run | PlannedRun]) -> None:
        self._folder, self._source, self._trials = study.folder, source, trials
        self._combinations = source.combinations()
        self._untuned = set(study.untuned)

    def decide(self, cell: Cell) -> list[Run]:
        """Give a cell whose trials have ended its winner, and return the winner's runs. Raises ConfigError."""
        winner = cell.best_trial(self._folder)
        runs = [] if winner is None else self.final_runs(cell, winner)
        cell.edges = []
        if winner is not None:
            trial = cell.trials[winner]
            is_valid = partial(self._is_valid, self._combinations[trial.combination], cell.defaults_version)
            cell.edges = list(describe_edges(cell, trial, is_valid))
        # A winner keeps the seeds that `submit` has left it, such as those that `--only` does not name.
        earlier = [run for run in cell.final if run not in self._untuned] if winner == cell.winner else []
        cell.final = list(dict.fromkeys([*earlier, *(run.id for run in runs)]))
        cell.winner, cell.decided, cell.error = winner, True, ""
        return runs

    def final_runs(self, cell: Cell, winner: int) -> list[Run]:
        """Return the runs that a trial gets if it wins. Raises ConfigError."""
        trial = cell.trials[winner]
        build = partial(build_run, self._source, defaults_version=cell.defaults_version)
        combination = self._combinations[trial.combination]
        assert combination.variant
        name = combination.variant.name
        # A trial that an earlier variant has too is salted with its variant's name, and so are its final runs.
        salt = next((salt for salt in ("", name) if build(combination, salt=salt).id == trial.runs[0]), None)
        listed = self._trials.get(trial.runs[0])
        if salt is None or listed is None:
            raise ConfigError("the sweep's file does not give the winner's trial any more; submit the file again")
        runs = []
        renamed = combination._replace(label=listed.label, variant=listed.variant)  # perhaps by a later file
        for final in final_combinations(renamed, self._source.file.sweep):
            if cell.only_seeds is not None and final.chosen["seed"] not in cell.only_seeds:
                continue
            run = build(final, salt=salt)
            if run.id in self._untuned:  # a variant has the winner's values fixed, and a run can be in only one row
                run = build(final, salt=name)
            runs.append(run.with_resources(listed.resources))
        return runs

    def _is_valid(self, trial: Combination, defaults_version: int, key: str, value: float) -> bool:
        try:
            build_run(self._source, trial._replace(values=trial.values | {key: value}), defaults_version)
        except ConfigError:
            return False
        return True


def decide_cells(study: Study, cells: Sequence[Cell], backlog: Backlog) -> None:
    """Decide the cells whose trials have ended, create the runs of their winners, and let these wait for jobs.

    If a winner's runs cannot be created, the caller continues with its other work, and `status` shows the error.
    """
    due = [] if study.folder.is_halted else [cell for cell in cells if cell.is_due]
    for file in dict.fromkeys(cell.file for cell in due):
        _decide_cells_of_file(study, file, [cell for cell in due if cell.file == file], backlog)


def _decide_cells_of_file(study: Study, file: int, cells: list[Cell], backlog: Backlog) -> None:
    folder, stored = study.folder, study.files[file]
    planned, runs, waiting, replaced = folder.runs(), [], [], []
    with stored.in_directory():
        chooser = None
        for cell in cells:
            earlier = replace(cell)
            try:
                best = cell.trials[cell.best_trial(folder) or 0]  # trials may name different modules
                with creating_runs(folder, like=best.runs[0]) as give_code:
                    chooser = chooser or WinnerChooser(study, stored.parse(folder.path), planned)
                    finals = chooser.decide(cell)
                added = [run for run in finals if run.id not in earlier.final]
                give_code(run.id for run in added)
                waiting += [run.id for run in added if _prepare_run(run, folder.run_dir(run.id))]
            except (RunError, OSError) as error:  # a full disk, say
                cell.winner, cell.final, cell.edges, cell.decided = earlier.winner, earlier.final, earlier.edges, False
                cell.error = error.problems[0] if isinstance(error, ConfigError) else str(error)
                continue
            runs += finals
            replaced += [run for run in earlier.final if run not in cell.final and run not in study.untuned]
    folder.add_runs(runs, replaced=replaced)
    stop_obsolete_runs(folder, replaced)
    backlog.discard(replaced)
    backlog.add(waiting)


def _prepare_run(run: Run, run_dir: Path) -> bool:
    """Create the folder of a winner's run, and return whether it has to train. That winner may have won before."""
    if read_status(run_dir).get("state") == "done":
        return False
    run.freeze()
    prepare_restart(run_dir)
    return True
