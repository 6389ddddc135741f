"""What a reader must know about a study's tuning: its proxy, edges, open cells, and runs that are left out."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from structlearn.analysis.grouping import SEED_COLUMN, has_diverged, is_trial, value_text
from structlearn.analysis.html_report.run_selection import select_records
from structlearn.analysis.mixed_runs import find_mixed_cells
from structlearn.analysis.records.config_columns import flatten_config
from structlearn.analysis.records.record_schema import VARIANT
from structlearn.analysis.records.sweep_files import one_line
from structlearn.arguments.conditions import parse_condition
from structlearn.arguments.tuning_messages import advise_on_diverged_seeds

if TYPE_CHECKING:
    from collections.abc import Sequence

    from structlearn.analysis.load import Records
    from structlearn.analysis.records.sweep_files import Study, TunedCell

_MAX_CELLS: Final = 16  # that one note names; a caption must fit its page


def select_cells(loaded: Records, conditions: Sequence[str]) -> list[TunedCell]:
    """Return the cells with a final run that meets the conditions. Without final runs, a trial decides."""
    if not conditions or not loaded.study.cells:
        return loaded.study.cells
    runs = select_records(loaded, conditions).runs
    begun, selected, variants = set(loaded.runs["run"]), set(runs["run"]), set(runs.get(VARIANT, ()))
    cells, only_trials = [], is_trial(runs).all()
    if all(parse_condition(condition)[0] != VARIANT for condition in conditions):
        # No record tells whether a variant that still waits will meet the conditions.
        variants |= {cell.variant for cell in loaded.study.cells if cell.is_waiting} - set(loaded.runs.get(VARIANT, ()))
    for cell in loaded.study.cells:
        deciding = begun.intersection(() if only_trials else cell.final) or begun.intersection(cell.trial_runs)
        if deciding & selected or (not deciding and cell.variant in variants):
            cells.append(cell)
    return cells


def describe_tuning(loaded: Records, cells: Sequence[TunedCell], *, advise: bool = False) -> list[str]:
    """Return a sentence for each way in which the tuning of some cells is incomplete or doubtful.

    With `advise`, each winner at the edge of its range gets its own sentence, with the values to add.
    """
    undecided = [cell for cell in cells if not (cell.decided or cell.is_waiting)]
    without_winner = [cell for cell in cells if cell.space and cell.decided and not cell.winner]
    unadvised = [] if advise else cells
    named = {
        "Tuning is undecided": [f"{cell.label} ({_why_undecided(cell)})" for cell in undecided],
        "Missing, because they wait for another variant": [
            f"{cell.label} (builds on {' and '.join(cell.builds_on)})" for cell in cells if cell.is_waiting
        ],
        "No winner, because no trial has a score": [cell.label for cell in without_winner],
        "Winners at the edge of their range": [cell.label for cell in unadvised if cell.value_edges],
        "Searches that ended at their limit of trials": [cell.label for cell in unadvised if cell.ended_at_limit],
        "Searches in which no trial beat chance": [cell.label for cell in unadvised if cell.is_at_chance],
        "Final runs that diverged with the chosen values": [
            f"{cell.label} (seed{'s' if len(seeds) > 1 else ''} {', '.join(seeds)})"
            for cell, seeds in _find_diverged_seeds(loaded, cells)
        ],
        "Trials that diverged": _count_trials(cells, "diverged"),
        "Trials that were cancelled": _count_trials(cells, "cancelled"),
        **find_mixed_cells(loaded.runs, cells),
    }
    sentences = _describe_proxies(loaded.study, cells)
    sentences += [f"{text}: {_list_cells(labels)}." for text, labels in named.items() if labels]
    if loaded.study.replaced:
        sentences.append(f"Runs left out because the study has replaced them: {len(loaded.study.replaced)}.")
    if loaded.study.unreadable:
        files = ", ".join(loaded.study.unreadable)
        sentences.append(f"Left out as unreadable: {files}; copy or submit the sweep again.")
    if not loaded.study.cells and is_trial(loaded.runs).any():
        sentences.append("The tuning is not shown; that needs the sweep's whole folder, or its collected file.")
    return [*sentences, *_describe_edges(cells)] if advise else sentences


def advise_on_final_runs(loaded: Records, cells: Sequence[TunedCell]) -> list[str]:
    """Return a remedy, for a terminal, for each cell whose chosen values have diverged in final runs."""
    return [
        f"{cell.label}: {len(seeds)} of {len(cell.final)} final runs "
        f"{advise_on_diverged_seeds(is_tuned=bool(cell.space))}."
        for cell, seeds in _find_diverged_seeds(loaded, cells)[:_MAX_CELLS]
    ]


def _find_diverged_seeds(loaded: Records, cells: Sequence[TunedCell]) -> list[tuple[TunedCell, list[str]]]:
    """Return the cells with tuned or inherited values whose final runs have diverged, each with these seeds."""
    diverged = loaded.runs[has_diverged(loaded.runs)].reindex(columns=["run", SEED_COLUMN])
    seed_of = dict(zip(diverged["run"], map(value_text, diverged[SEED_COLUMN]), strict=True))
    found = []
    for cell in cells:
        seeds = [seed_of[run] for run in cell.final if run in seed_of]
        if seeds and (cell.space or cell.inherited):
            found.append((cell, seeds))
    return found


def _describe_proxies(study: Study, cells: Sequence[TunedCell]) -> list[str]:
    """Return a sentence for each proxy on which the cells' own or inherited values were tried."""
    variants: dict[str, list[str]] = {}
    for cell in cells:
        for origin in (cell, *study.extended_cells(cell)):
            if origin.space:
                proxy = ", ".join(f"{key} = {value_text(value)}" for key, value in flatten_config(origin.proxy).items())
                variants.setdefault(one_line(proxy), []).append(cell.variant)
    sentences = []
    for proxy, names in variants.items():
        whose = f" of {_list_cells(list(dict.fromkeys(names)))}" if len(variants) > 1 else ""
        if proxy:
            sentences.append(f"The tuned values{whose} come from trials on a proxy with {proxy}.")
    return sentences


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
