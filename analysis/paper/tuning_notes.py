"""What a reader must know about a study's tuning: its proxy, open cells, and runs that are left out."""

import re
from collections.abc import Sequence
from typing import Final

from structlearn.analysis.grouping import SEED_COLUMN, has_diverged, is_trial, value_text
from structlearn.analysis.load import Records
from structlearn.analysis.mixed_runs import find_mixed_cells
from structlearn.analysis.paper.notes import Note
from structlearn.analysis.paper.planned_names import name_cells, name_searches
from structlearn.analysis.paper.private_paths import without_folders
from structlearn.analysis.paper.wording import join_names
from structlearn.analysis.records.config_columns import column_of_key, flatten_config
from structlearn.analysis.records.record_schema import VARIANT
from structlearn.analysis.records.sweep_files import TunedCell, one_line
from structlearn.analysis.run_selection import select_records
from structlearn.analysis.setting_labels import SettingLabels, format_tokens
from structlearn.analysis.what_ran import list_names
from structlearn.arguments.conditions import parse_condition
from structlearn.arguments.tuning_messages import advise_on_diverged_seeds

_MAX_CELLS: Final = 16  # that get advice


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
    """Return a note for each way in which the searches of some cells are incomplete or doubtful, and the remedies."""
    searches = name_searches(loaded, cells, names)
    notes = [*_describe_proxies(loaded, searches, names), *_describe_open_cells(searches, names)]
    for text, labels in find_mixed_cells(loaded.runs, searches, loaded.study.harmless).items():
        doubt = "The trials and the final runs did not all have the same code and selection rule."
        notes.append(Note.caveat(_list_cells(text, labels), doubt))
    diverged = [
        f"{cell.label} (seed{'s' if len(seeds) > 1 else ''} {', '.join(seeds)})"
        for cell, seeds in _find_diverged_seeds(loaded, cells)
    ]
    refused = _count_trials([cell for cell in searches if cell.decided], "failed")
    at_edge = [cell.label for cell in searches if cell.value_edges]
    # The terminal has remedies in place of the details.
    facts = [
        (Note.method_detail, "Winners at the edge of their range", at_edge),
        (Note.detail, "Searches that ended at their limit", [cell.label for cell in searches if cell.ended_at_limit]),
        (Note.detail, "Searches in which no trial beat chance", [cell.label for cell in searches if cell.is_at_chance]),
        (Note.detail, "Final runs that diverged with the chosen values", diverged),
        (Note.detail, "Trials that diverged", _count_trials(searches, "diverged")),
        (Note.remark, "Trials whose values the code refused", refused),
        (Note.remark, "Trials that were cancelled", _count_trials(searches, "cancelled")),
    ]
    notes += [note(_list_cells(text, labels)) for note, text, labels in facts if labels]
    if flat := [f"{cell.label}: {text}." for cell in searches if cell.decided for text in cell.flat_ranges]:
        notes.append(Note.remark(" ".join(flat)))
    if loaded.study.replaced:
        notes.append(Note.remark(f"Runs left out because the study has replaced them: {len(loaded.study.replaced)}."))
    if loaded.study.unreadable:
        text = f"Left out as unreadable: {', '.join(loaded.study.unreadable)}; copy or submit the sweep again."
        notes += [Note.detail("Unreadable files of the study are left out."), Note.advice(text, is_warning=True)]
    if not loaded.study.cells and is_trial(loaded.runs).any():
        text = "The tuning is not shown; that needs the sweep's whole folder, or its collected file."
        notes += [Note.detail("The tuning is not shown."), Note.advice(text)]
    return [*notes, *_describe_edges(searches, names), *map(Note.advice, advise_on_final_runs(loaded, searches))]


def note_proxy(cells: Sequence[TunedCell]) -> list[Note]:
    """Return the sentence on a proxy for a table or a figure of the trials."""
    proxies = [cell.proxy for cell in cells if cell.space]
    if not any(proxies):
        return []
    (key, length), *others = dict.fromkeys((key, repr(value)) for proxy in proxies for key, value in proxy.items())
    deed = "ran on a proxy of the final training"
    if not others and key in {"tokens", "steps", "epochs"} and re.fullmatch(r"[\d.]+", length):
        unit = key.removesuffix("s") if float(length) == 1 else key
        deed = f"trained for {format_tokens(float(length))} {unit}, as a proxy for the final runs"
    return [Note.legend(f"{'The' if all(proxies) else 'Some'} trials {deed}.")]


def note_proxy_choice(loaded: Records, cells: Sequence[TunedCell]) -> list[Note]:
    """Return the sentence on a proxy for a table or a figure of the results."""
    searches = [origin for cell in cells for origin in (cell, *loaded.study.extended_cells(cell)) if origin.space]
    if not any(search.proxy for search in searches):
        return []
    which = "The" if all(search.proxy for search in searches) else "Some"
    return [Note.legend(f"{which} tuned values were chosen on a proxy of the final training.")]


def _describe_open_cells(cells: Sequence[TunedCell], names: SettingLabels) -> list[Note]:
    """Return notes on the cells that have no final result."""
    found: dict[tuple[str, str], dict[str, str]] = {}
    for cell in cells:
        if cell.is_waiting:
            texts = "Missing, because they wait for another variant", "Some results of {} are missing."
            reason = f" ({describe_origins(cell, names)})"
        elif not cell.decided:
            texts, reason = ("Tuning is undecided", "The tuning of {} has not finished."), f" ({_why_undecided(cell)})"
        elif cell.space and not cell.winner:
            texts, reason = (
                ("No winner, because no trial has a score", "A search of {} found no value that trains."),
                "",
            )
        else:
            continue
        found.setdefault(texts, {})[cell.label + reason] = names.value(VARIANT, cell.variant)
    return [
        Note.caveat(_list_cells(text, list(rows)), doubt.format(join_names(rows.values(), too_many="several methods")))
        for (text, doubt), rows in found.items()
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
    unshown = set()  # the proxies of searches that are not selected, although others inherit their values
    for cell in cells:
        for origin in (cell, *loaded.study.extended_cells(cell)):
            if origin.space:
                proxy = tuple(
                    f"{names.headings.get(column_of_key(loaded.runs, key)) or key} = {value_text(value)}"
                    for key, value in flatten_config(without_folders(origin.proxy)).items()
                )
                variants.setdefault(proxy, []).append(names.value(VARIANT, cell.variant))
                if not any((shown.variant, shown.proxy) == (origin.variant, origin.proxy) for shown in cells):
                    unshown.add(proxy)
    notes = []
    for proxy, labels in variants.items():
        whose = f" of {list_names(labels, len(labels))}" if len(variants) > 1 else ""
        if proxy:
            note = Note.detail if proxy in unshown else Note.method_detail
            notes.append(note(f"Tuning{whose} used a proxy with {one_line(', '.join(proxy))}."))
    return notes


def _describe_edges(cells: Sequence[TunedCell], names: SettingLabels) -> list[Note]:
    """Return each remedy once for a variant, with the searches that need it."""
    found: dict[tuple[str, str, bool], list[str]] = {}
    for cell in cells:
        for edge, text in zip(cell.edge_facts, cell.edges, strict=True):
            is_warning = text in cell.value_edges or edge.kind in {"limit", "chance"}
            found.setdefault((cell.variant, text.removesuffix("."), is_warning), []).append(cell.label)
    notes = []
    for (variant, text, is_warning), labels in list(found.items())[:_MAX_CELLS]:
        is_all = 1 < len(labels) == sum(cell.variant == variant for cell in cells)
        whose = names.value(VARIANT, variant) if is_all else list_names(labels)
        notes.append(Note.advice(f"{whose}: {text}.", is_warning=is_warning))
    if len(found) > _MAX_CELLS:
        notes.append(Note.advice(f"tuning.csv has the values to add for all {len(found)} values at an edge."))
    return notes


def _why_undecided(cell: TunedCell) -> str:
    counts = [f"{cell.count(state)} {state}" for state in ("open", "failed") if cell.count(state)]
    text = f"{' and '.join(counts)} of {len(cell.trials)} trials" if counts else "the winner's runs do not exist yet"
    return f"{text}, so an earlier winner is shown" if cell.winner else text


def _count_trials(cells: Sequence[TunedCell], state: str) -> list[str]:
    return [f"{cell.label} ({cell.count(state)} of {len(cell.trials)})" for cell in cells if cell.count(state)]


def _list_cells(text: str, labels: Sequence[str]) -> str:
    return f"{text}: {'; '.join(labels)}."
