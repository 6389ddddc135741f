"""Studies of versions up to 0.4, whose cells have no rule, and only the mean score of each trial."""

from collections.abc import Iterable, Mapping
from typing import TYPE_CHECKING, Final

from structlearn.arguments.stored_json import to_json
from structlearn.arguments.tuning_file import RunScore, Trial
from structlearn.hpc.run_folder import read_status
from structlearn.jobs.sweep.search.results import read_progress

if TYPE_CHECKING:
    from structlearn.jobs.sweep.search.tuning.cell import Cell
    from structlearn.jobs.sweep.search.tuning.state import Study
    from structlearn.jobs.sweep.state.sweep_folder import PlannedRun

_WINNING_LOSS: Final = -1e300
"""Stands for the unknown loss of a winner, which has won its ties."""


def remember_old_scores(study: "Study", cells: "Iterable[Cell]") -> None:
    """Let a study remember the runs of the finished trials of such cells."""
    for cell in cells:
        for index, trial in enumerate(cell.trials):
            if not cell.rule and trial.is_finished:
                _remember_trial(study, cell, trial, is_winner=index == cell.winner)


def _remember_trial(study: "Study", cell: "Cell", trial: Trial, *, is_winner: bool) -> None:
    """Read a trial's runs. Those whose records are gone get the score that gives the stored mean."""
    for run in trial.runs:
        if run not in study.scores:
            cell.read_run(run, read_progress(study.folder.run_dir(run)), study.scores)
    lost = [run for run in trial.runs if run not in study.scores]
    known = sum(study.scores[run].score or 0.0 for run in trial.runs if run not in lost)
    for run in lost:
        score = None if trial.score is None else (trial.score * len(trial.runs) - known) / len(lost)
        study.scores[run] = RunScore(run, {}, cell.objective, cell.mode, score, _WINNING_LOSS if is_winner else None)
    trial.sum_up([study.scores[run] for run in trial.runs])


def upgrade_cells(study: "Study", listed: "Mapping[str, PlannedRun]") -> None:
    """Give such cells the rule of their runs and the code of their sources, before a submission changes these."""
    remember_old_scores(study, study.cells)
    for cell in study.cells:
        if cell.rule:
            continue
        trainings = (listed[run].training for run in cell.runs if run in listed)
        cell.rule = next((to_json(training.rule) for training in trainings if training), {})
        for run in study.scores.keys() & cell.trial_runs:
            study.scores[run].rule = study.scores[run].rule or cell.rule
        for source in cell.sources.values():
            cell.models[source] = read_status(study.folder.run_dir(source)).get("code_checksum", "")
