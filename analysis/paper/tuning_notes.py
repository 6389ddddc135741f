"""What a reader must know about a study's tuning: edges, open cells, trials without a score, and replaced runs."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from structlearn.analysis.grouping import is_trial
from structlearn.analysis.html_report.run_selection import select_records
from structlearn.analysis.mixed_runs import find_mixed_cells
from structlearn.analysis.records.record_schema import VARIANT

if TYPE_CHECKING:
    from collections.abc import Sequence

    from structlearn.analysis.load import Records
    from structlearn.analysis.records.sweep_files import TunedCell

_MAX_CELLS: Final = 16  # that one note names; a caption must fit its page


def select_cells(loaded: Records, conditions: Sequence[str]) -> list[TunedCell]:
    """Return the cells with a final run that meets the conditions. Without final runs, a trial decides."""
    if not conditions or not loaded.study.cells:
        return loaded.study.cells
    runs = select_records(loaded, conditions).runs
    begun, selected, variants = set(loaded.runs["run"]), set(runs["run"]), set(runs.get(VARIANT, ()))
    cells, only_trials = [], is_trial(runs).all()
    for cell in loaded.study.cells:
        deciding = begun.intersection(() if only_trials else cell.final) or begun.intersection(cell.trial_runs)
        if deciding & selected or (not deciding and cell.variant in variants):
            cells.append(cell)
    return cells


def describe_tuning(loaded: Records, cells: Sequence[TunedCell], *, advise: bool = False) -> list[str]:
    """Return a sentence for each way in which the tuning of some cells is incomplete or doubtful.

    With `advise`, each winner at the edge of its range gets its own sentence, with the values to add.
    """
    named = {
        "Tuning is undecided": [f"{cell.label} ({_why_undecided(cell)})" for cell in cells if not cell.decided],
        "No winner, because no trial has a score": [cell.label for cell in cells if cell.decided and not cell.winner],
        "Winners at the edge of their range": [cell.label for cell in cells if cell.edges and not advise],
        "Trials that diverged": _count_trials(cells, "diverged"),
        "Trials that were cancelled": _count_trials(cells, "cancelled"),
        **find_mixed_cells(loaded.runs, cells),
    }
    sentences = [f"{text}: {_list_cells(labels)}." for text, labels in named.items() if labels]
    if loaded.study.replaced:
        sentences.append(f"Runs left out because the study has replaced them: {len(loaded.study.replaced)}.")
    if loaded.study.unreadable:
        files = ", ".join(loaded.study.unreadable)
        sentences.append(f"Left out as unreadable: {files}; copy or submit the sweep again.")
    if not loaded.study.cells and is_trial(loaded.runs).any():
        sentences.append("The tuning is not shown; that needs the sweep's whole folder, or its collected file.")
    return [*sentences, *_describe_edges(cells)] if advise else sentences


def _describe_edges(cells: Sequence[TunedCell]) -> list[str]:
    at_edge = [cell for cell in cells if cell.edges]
    sentences = [f"{cell.label}: {edge.removesuffix('.')}." for cell in at_edge[:_MAX_CELLS] for edge in cell.edges]
    if len(at_edge) > _MAX_CELLS:
        sentences.append(f"tuning.csv has the values to add for all {len(at_edge)} winners at an edge.")
    return sentences


def _why_undecided(cell: TunedCell) -> str:
    counts = [f"{cell.count(state)} {state}" for state in ("open", "failed") if cell.count(state)]
    text = f"{' and '.join(counts)} of {len(cell.trials)} trials" if counts else "the winner's runs do not exist yet"
    return f"{text}, so an earlier winner is shown" if cell.winner else text


def _count_trials(cells: Sequence[TunedCell], state: str) -> list[str]:
    return [f"{cell.label} ({cell.count(state)} of {len(cell.trials)})" for cell in cells if cell.count(state)]


def _list_cells(labels: Sequence[str]) -> str:
    text = "; ".join(labels[:_MAX_CELLS])
    return text if len(labels) <= _MAX_CELLS else f"{text}; and {len(labels) - _MAX_CELLS} more in tuning.csv"
