"""Choose the winners of the cells whose trials have ended, and create their runs. The caller holds the sweep's lock.

A winner's runs are created before its cell is saved as decided. If a job dies in between, the next one repeats that.
"""

from collections.abc import Mapping
from functools import partial
from typing import Final

from structlearn.hpc.run_folder import read_status
from structlearn.hpc.runtime.errors import ConfigError
from structlearn.jobs.sweep.attempts import CANCELLED, allow_restart, append_mark
from structlearn.jobs.sweep.combinations import Combination, final_combinations
from structlearn.jobs.sweep.expansion import SweepSource, build_run
from structlearn.jobs.sweep.run_kind import Run
from structlearn.jobs.sweep.submitted_code import creating_runs
from structlearn.jobs.sweep.sweep_folder import PlannedRun
from structlearn.jobs.sweep.tuning.cell import Cell
from structlearn.jobs.sweep.tuning.edges import describe_edges
from structlearn.jobs.sweep.tuning.state import Study

_OTHER_CELLS: Final = 20
"""Number of undecided cells that a job checks beside its own, in case their last job has died after its trial."""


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
        # Like any setting, a winner keeps the seeds that an earlier file gave it.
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
            run = build(final, salt=salt)
            if run.id in self._untuned:  # a variant has the winner's values fixed, and a run can be in only one row
                run = build(final, salt=name)
            runs.append(run.with_resources(listed.resources))
        return runs

    def _is_valid(self, trial: Combination, defaults_version: int, key: str, value: object) -> bool:
        try:
            build_run(self._source, trial._replace(values=trial.values | {key: value}), defaults_version)
        except ConfigError:
            return False
        return True


def advance_study(study: Study, ended: str | None = None) -> bool:
    """Read new results, create the runs of new winners, and save. Return whether a cell was decided.

    `ended` is the last run of the calling job; None for a command, which reads all unfinished trials.
    If a winner's runs cannot be created, the job continues with its other runs, and `status` shows the error.
    """
    _read_results(study, ended)
    due = [] if study.folder.halted_file.exists() else [cell for cell in study.cells if cell.is_due]
    had_winners = any(cell.final for cell in due)
    for file in {cell.file for cell in due}:
        _decide_cells(study, file, [cell for cell in due if cell.file == file])
    if had_winners:
        replace_earlier_winners(study)
    study.save()
    return any(cell.decided for cell in due)


def _read_results(study: Study, ended: str | None) -> None:
    """Update the trials. A job reads its own, and of the others only as many as it takes to find one that is open."""
    touched = study.undecided[:_OTHER_CELLS]
    for cell in study.cells:
        for trial in cell.trials:
            if ended is None and not trial.is_finished:
                cell.read_trial(trial, study.folder)
            elif ended in trial.runs:
                cell.read_trial(trial, study.folder)
                touched.append(cell)
    for cell in touched:
        for trial in cell.trials:
            if not trial.is_finished:
                cell.read_trial(trial, study.folder)
            if trial.state == "open":
                break


def _decide_cells(study: Study, file: int, cells: list[Cell]) -> None:
    """Decide some cells of one sweep file, and create the runs of their winners."""
    folder, stored = study.folder, study.files[file]
    planned, submissions, runs = folder.runs(), len(folder.submissions()), []
    with stored.in_directory():
        chooser = None
        for cell in cells:
            earlier = set(cell.final)
            try:
                best = cell.trials[cell.best_trial(folder) or 0]  # trials may name different modules
                with creating_runs(folder, like=best.runs[0]) as give_code:
                    chooser = chooser or WinnerChooser(study, stored.parse(folder.path), planned)
                    finals = chooser.decide(cell)
            except ConfigError as error:
                cell.error = error.problems[0]
                continue
            give_code(run.id for run in finals if run.id not in earlier)
            for run in finals:
                run_dir = folder.run_dir(run.id)
                if run.id in earlier or read_status(run_dir).get("state") == "done":
                    continue
                run.freeze()
                allow_restart(run_dir)
                study.created[run.id] = submissions
            runs += finals
    folder.add_runs(runs)


def find_replaced_runs(study: Study) -> list[PlannedRun]:
    """Return the runs of tuned variants that tables would show, although they are not those of a present winner."""
    tuned = {cell.variant for cell in study.cells}
    present = {run for cell in study.cells for run in cell.final}
    return [
        run
        for run in study.folder.runs().values()
        if run.variant and run.variant.name in tuned and run.variant.stage in {"", "final"} and run.id not in present
    ]


def replace_earlier_winners(study: Study) -> None:
    """Take such runs out of the tables. Unfinished ones are cancelled and unlisted, so that `retry` skips them."""
    folder, replaced = study.folder, [run.id for run in find_replaced_runs(study)]
    if not replaced:
        return
    unfinished = {run for run in replaced if read_status(folder.run_dir(run)).get("state") != "done"}
    for run in unfinished:
        if folder.run_dir(run).is_dir():
            append_mark(folder.run_dir(run), CANCELLED)
    folder.replace_runs(replaced, unlisted=unfinished)
