"""What a reader must know about a study's tuning: its proxy, open cells, and runs that are left out."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from structlearn.analysis.grouping import SEED_COLUMN, has_diverged, is_trial, value_text
from structlearn.analysis.mixed_runs import find_mixed_cells
from structlearn.analysis.paper.notes import LEFT_OUT, Note, Place
from structlearn.analysis.paper.planned_names import name_cells
from structlearn.analysis.paper.private_paths import without_folders
from structlearn.analysis.records.config_columns import column_of_key, flatten_config
from structlearn.analysis.records.record_schema import VARIANT
from structlearn.analysis.records.sweep_files import one_line
from structlearn.analysis.run_selection import select_records
from structlearn.analysis.what_ran import list_names
from structlearn.arguments.conditions import parse_condition
from structlearn.arguments.tuning_messages import advise_on_diverged_seeds

if TYPE_CHECKING:
    from collections.abc import Sequence

    from structlearn.analysis.load import Records
    from structlearn.analysis.records.sweep_files import TunedCell
    from structlearn.analysis.setting_labels import SettingLabels

_MAX_CELLS: Final = 16  # that get advice
_MAX_PROXY_KEYS: Final = 3  # that a caption lists


def select_cells(loaded: Records, conditions: Sequence[str], names: SettingLabels) -> list[TunedCell]:
    """Return the named cells with a final run that meets the conditions. Without final runs, a trial decides."""
    named = name_cells(loaded, names)
    if not conditions or not named:
        return named
    runs = select_records(loaded, conditions).runs
    begun, selected, variants = set(loaded.runs["run"]), set(runs["run"]), set(runs.get(VARIANT, ()))
    cells, only_trials = [], is_trial(runs).all()
    if all(parse_condition(condition)[0] != VARIANT for condition in conditions):
        # No record tells whether a variant that still waits will meet the conditions.
        variants |= {cell.variant for cell in loaded.study.cells if cell.is_waiting} - set(loaded.runs.get(VARIANT, ()))
    for cell in named:
        deciding = begun.intersection(() if only_trials else cell.final) or begun.intersection(cell.trial_runs)
        if deciding & selected or (not deciding and cell.variant in variants):
            cells.append(cell)
    return cells


def describe_tuning(loaded: Records, cells: Sequence[TunedCell], names: SettingLabels) -> list[Note]:
    """Return a note for each way in which the tuning of some cells is incomplete or doubtful, and the remedies."""
    notes = [*_describe_proxies(loaded, cells, names), *_describe_open_cells(cells, names)]
    for text, labels in find_mixed_cells(loaded.runs, cells).items():
        notes.append(Note.caveat(_list_cells(text, labels), f"{text}: {list_names(labels)}."))
    losses = {
        # A caption that has no room for these seeds still counts them among the runs that are left out.
        "Final runs that diverged with the chosen values": [
            f"{cell.label} (seed{'s' if len(seeds) > 1 else ''} {', '.join(seeds)})"
            for cell, seeds in _find_diverged_seeds(loaded, cells)
        ],
        "Trials that diverged": _count_trials(cells, "diverged"),
        "Trials whose values the code refused": _count_trials([cell for cell in cells if cell.decided], "failed"),
        "Trials that were cancelled": _count_trials(cells, "cancelled"),
    }
    notes += [Note.caveat(_list_cells(text, labels), "") for text, labels in losses.items() if labels]
    if loaded.study.replaced:
        count = len(loaded.study.replaced)
        text = f"Runs left out because the study has replaced them: {count}."
        notes.append(Note.caveat(text, f"Replaced runs left out: {count}.", LEFT_OUT))
    if loaded.study.unreadable:
        files = ", ".join(loaded.study.unreadable)
        notes.append(Note.fact("Unreadable tuning results or published values are left out.", None))
        notes.append(Note.advice(f"Left out as unreadable: {files}; copy or submit the sweep again."))
    if not loaded.study.cells and is_trial(loaded.runs).any():
        notes.append(Note.fact("The tuning is not shown."))
        notes.append(
            Note.advice("The tuning is not shown; that needs the sweep's whole folder, or its collected file.")
        )
    return [*notes, *map(Note.advice, [*_describe_edges(cells), *advise_on_final_runs(loaded, cells)])]


def _describe_open_cells(cells: Sequence[TunedCell], names: SettingLabels) -> list[Note]:
    """Return notes on the cells that have no final result. Their brief forms give no reasons."""
    found: dict[str, dict[str, str]] = {}
    for cell in cells:
        if cell.is_waiting:
            text, reason = "Missing, because they wait for another variant", f" ({describe_origins(cell, names)})"
        elif not cell.decided:
            text, reason = "Tuning is undecided", f" ({_why_undecided(cell)})"
        elif cell.space and not cell.winner:
            text, reason = "No winner, because no trial has a score", ""
        else:
            continue
        found.setdefault(text, {})[cell.label] = cell.label + reason
    return [
        Note.caveat(_list_cells(text, list(explained.values())), f"{text}: {list_names(list(explained))}.")
        for text, explained in found.items()
    ]


def describe_origins(cell: TunedCell, names: SettingLabels) -> str:
    """Name the variants from which a cell takes values or models."""
    return f"builds on {' and '.join(names.value(VARIANT, variant) for variant in cell.builds_on)}"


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


def _describe_proxies(loaded: Records, cells: Sequence[TunedCell], names: SettingLabels) -> list[Note]:
    """Return a note for each proxy on which the cells' own or inherited values were tried."""
    variants: dict[tuple[str, ...], list[str]] = {}
    for cell in cells:
        for origin in (cell, *loaded.study.extended_cells(cell)):
            if origin.space:
                proxy = tuple(
                    f"{names.headings.get(column_of_key(loaded.runs, key)) or key} = {value_text(value)}"
                    for key, value in flatten_config(without_folders(origin.proxy)).items()
                )
                variants.setdefault(proxy, []).append(names.value(VARIANT, cell.variant))
    notes, brief = [], "Some tuning used a proxy." if () in variants else "Tuning used a proxy."
    for proxy, labels in variants.items():
        whose = f" of {list_names(labels, len(labels))}" if len(variants) > 1 else ""
        text = f"Tuning{whose} used a proxy with {one_line(', '.join(proxy))}."
        if len(proxy) > _MAX_PROXY_KEYS:
            notes += [Note.legend(brief), Note(text, Place.APPENDIX | Place.TERMINAL)]
        elif proxy:
            notes.append(Note.caveat(text, brief, "a proxy"))
    return notes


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


def _list_cells(text: str, labels: Sequence[str]) -> str:
    return f"{text}: {'; '.join(labels)}."
