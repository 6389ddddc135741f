"""The table of what each method's tuning has chosen, and of the trials and hours that it took."""

import json
from typing import Any, Final

import numpy as np
import pandas as pd

from structlearn.analysis.compare.training_costs import name_cost
from structlearn.analysis.first_training import FIRST_TRAINING_NOTE, WITH_FIRST_TRAINING, total_column
from structlearn.analysis.formatting import MISSING
from structlearn.analysis.grouping import distinct_trainings, is_number, is_trial
from structlearn.analysis.load import Records
from structlearn.analysis.paper.claims import note_estimate
from structlearn.analysis.paper.comparison import ROW
from structlearn.analysis.paper.doubts.of_measures import doubt_estimate
from structlearn.analysis.paper.latex_floats import capitalize_first
from structlearn.analysis.paper.notes import Note, essential
from structlearn.analysis.paper.number_cells import number_style
from structlearn.analysis.paper.score_table import heading_with_unit
from structlearn.analysis.paper.text_table import ScoreTable, TableColumn
from structlearn.analysis.paper.tuned_methods import Method, TunedMethods
from structlearn.analysis.paper.tuning_notes import describe_origins, describe_tuning, note_proxy
from structlearn.analysis.paper.wording import name_scores
from structlearn.analysis.records.column_table import COLUMNS
from structlearn.analysis.records.record_schema import VARIANT
from structlearn.analysis.records.sweep_files import TRIAL_STATES, TunedCell
from structlearn.analysis.run_costs import find_estimates, total_spent

EDGE_LEGEND: Final = "Values marked (edge) lie at an end of the searched range."


def build_tuning_table(study: TunedMethods, cost: str = "") -> ScoreTable:
    """Return a table with a row for each method on each data set. A counted `cost` of `--x` stands beside the hours."""
    methods, hours = study.methods, hours_by_run(study.loaded)
    numbers = pd.DataFrame([_numbers_of(method, hours) for method in methods])
    labels = [method.row for method in methods]
    if not set(labels) <= set(study.runs[ROW]):  # some cells have not begun, so the runs may not tell all cells apart
        labels = [method.cell.label if method.cell else method.row for method in methods]
    columns = [TableColumn("", "Method", labels)]
    if any(method.column for method in methods):
        places = [method.column or MISSING for method in methods]
        columns.append(TableColumn("", study.column_heading, places, is_text=True))
    ended = zip(numbers["done"] + numbers["diverged"], numbers["trials"], strict=True)
    columns += [
        TableColumn("", "Chosen values", [describe_choice(study, method.cell) for method in methods], is_text=True),
        TableColumn("", "Trials", [f"{count} of {total}" if count < total else str(total) for count, total in ended]),
        TableColumn("", "Hours", [format_hours(value) for value in numbers["hours"]]),
    ]
    sentences = [Note.legend("No method is tuned; some start from the models of others.")]
    if any(cell.space or cell.extends for cell in study.cells):
        objectives = name_scores((cell.objective for cell in study.cells if cell.objective), "or")
        sentences = [
            Note.legend(f"Hyperparameters of each method, chosen by {objectives or 'validation'}."),
            *note_proxy(study.cells),
            Note.legend("Hours give the total training time of the trials, excluding the final runs."),
        ]
    if any(cell.value_edges for cell in study.cells):
        sentences.append(Note.legend(EDGE_LEGEND))
    if _trials_start_from_models(study):
        totals = numbers[total_column("hours")] = numbers["hours"] + _first_training_costs(study, hours)
        columns.append(TableColumn("", WITH_FIRST_TRAINING.capitalize(), [format_hours(value) for value in totals]))
        sentences.append(Note.legend(FIRST_TRAINING_NOTE))
    if cost and cost != "seconds" and (COLUMNS[cost].in_epochs or cost == "compute"):
        sums, notes = _sum_over_trials(study, cost)
        numbers = numbers.join(sums)
        columns += [_format_cost(cost, sums[name], is_total=name != cost) for name in sums]
        sentences += [Note.legend(COLUMNS[cost].meaning), *notes]
    sentences += map(Note.legend, _describe_shared_trials(study, hours))
    sentences += map(Note.detail, _describe_uncounted(study, hours))
    sentences += essential(describe_tuning(study.loaded, study.cells, study.names))
    return ScoreTable(columns, numbers, sentences)


def hours_by_run(records: Records) -> dict[str, float]:
    """Return the training time of each run that has recorded it, or whose study remembers it."""
    seconds = records.runs.set_index("run")["seconds"]
    if "seconds" in records.steps:  # a script may log no epochs
        seconds = pd.concat([seconds, records.steps.groupby("run")["seconds"].max()], axis=1).max(axis=1)
    known = records.study.trial_seconds | seconds.dropna().to_dict()
    return {str(run): value / 3600 for run, value in known.items()}


def _trials_start_from_models(study: TunedMethods) -> bool:
    return any(run in cell.sources for cell in study.cells for run in cell.trial_runs)


def _sum_over_trials(study: TunedMethods, cost: str) -> tuple[pd.DataFrame, list[Note]]:
    """Return a cost of each method's trials, also with any first training, and notes. One unknown run leaves no sum."""
    runs = study.loaded.runs
    row_of = {run: method.row for method in study.methods if method.cell for run in method.cell.trial_runs}
    trials = runs.assign(group=runs["run"].map(row_of)).dropna(subset=["group", "seconds"])
    cost_of = {str(run): value for run, value in total_spent(study.loaded, cost).items()}
    begun = set(trials["run"])
    sums = pd.DataFrame({cost: 0.0}, index=range(len(study.methods)))
    for position, method in enumerate(study.methods):
        if method.cell:
            counted = begun.intersection(method.cell.trial_runs)
            counted.update(run for trial in method.cell.ended_trials for run in trial.runs if run not in cost_of)
            sums.loc[position, cost] = sum(cost_of.get(run, np.nan) for run in sorted(counted))
    if _trials_start_from_models(study):
        sums[total_column(cost)] = sums[cost] + _first_training_costs(study, cost_of)
    estimates = find_estimates(study.loaded, trials, cost)
    notes = [note for estimate in estimates for note in note_estimate(doubt_estimate(estimate, trials))]
    if sums.isna().to_numpy().any():
        notes.append(Note.legend(f"A dash means that the {name_cost(cost)} of some trials are unknown."))
    return sums, notes


def _format_cost(cost: str, sums: "pd.Series[float]", *, is_total: bool) -> TableColumn:
    heading, factor = heading_with_unit(COLUMNS[cost], sums)
    values = factor * sums.to_numpy()
    style = number_style(values, values, is_count=True)
    cells = [MISSING if np.isnan(value) else format(value, style) for value in values]
    return TableColumn("", f"Total {heading}" if is_total else capitalize_first(heading), cells)


def _first_training_costs(study: TunedMethods, cost_of: dict[str, float]) -> list[float]:
    """Return for each method the cost of the models from which its trials start. Each model counts once."""
    chains, totals = study.loaded.study.first_trainings(), []
    for method in study.methods:
        trial_runs = method.cell.trial_runs if method.cell else []
        firsts = dict.fromkeys(first for run in trial_runs for first in chains.get(run, ()))
        totals.append(sum(cost_of.get(first, np.nan) for first in firsts))
    return totals


def _numbers_of(method: Method, hours: dict[str, float]) -> dict[str, Any]:
    """Return a method's row of the CSV file."""
    cell = method.cell
    row: dict[str, Any] = {"setting": method.row, "column": method.column, "chosen": "", "trials": 0, "hours": 0.0}
    row |= dict.fromkeys(TRIAL_STATES, 0) | {"decided": True, "objective": "", "score": np.nan, "edges": ""}
    row |= dict.fromkeys(("tried", "proxy", "inherited", "extends", "starts_from"), "")
    if cell is None:
        return row
    row |= {"trials": len(cell.trials), "hours": sum(hours.get(run, 0.0) for run in cell.trial_runs)}
    row |= {state: cell.count(state) for state in TRIAL_STATES}
    row |= {"decided": cell.decided, "objective": cell.objective, "edges": ". ".join(cell.edges)}
    row |= {"extends": cell.extends, "starts_from": cell.starts_from}
    for name, values in (("tried", _tried_ranges(cell)), ("proxy", cell.proxy), ("inherited", cell.inherited)):
        if values:
            row[name] = json.dumps(values, ensure_ascii=False)
    if cell.count("done") and hours.keys().isdisjoint(cell.trial_runs):
        row["hours"] = np.nan
    if cell.winner:
        row |= {"chosen": json.dumps(cell.winner.setting, ensure_ascii=False), "score": cell.winner.score}
    return row


def _tried_ranges(cell: TunedCell) -> dict[str, tuple[float, float]]:
    """Return the smallest and the largest value that a climb has trained with, for each of its keys."""
    ranges = {}
    for key in cell.climbed_keys:
        values = [trial.setting[key] for trial in cell.ended_trials if is_number(trial.setting[key])]
        if values:
            ranges[key] = (min(values), max(values))
    return ranges


def describe_choice(study: TunedMethods, cell: TunedCell | None) -> str:
    """Return the values that a cell has chosen or inherited, each with its own marks."""
    if cell is None:
        return "not tuned"
    if cell.is_waiting:
        return f"missing; {describe_origins(cell, study.names)}"
    parts = [_describe_winner(study, cell)] if cell.space else []
    if cell.inherited:
        spaces = {key: space for other in study.loaded.study.extended_cells(cell) for key, space in other.space.items()}
        values = [_describe_value(study, key, value, spaces.get(key)) for key, value in cell.inherited.items()]
        parts.append(f"from {study.names.value(VARIANT, cell.extends)}: {', '.join(values)}")
    if cell.starts_from:
        parts.append(f"starts from the model of {study.names.value(VARIANT, cell.starts_from)}")
    return "; ".join(parts) or MISSING


def _describe_winner(study: TunedMethods, cell: TunedCell) -> str:
    if cell.winner is None:
        return "no winner" if cell.decided else "undecided"
    ranges, parts = _tried_ranges(cell), []
    for key, value in cell.winner.setting.items():
        remarks = _edge_marks(cell, key)
        if key in ranges:
            remarks.append(f"tried {' to '.join(study.value_label(key, end) for end in ranges[key])}")
        text = _describe_value(study, key, value, cell.space[key])
        parts.append(f"{text} ({'; '.join(remarks)})" if remarks else text)
    text = ", ".join(parts)
    if cell.ended_at_limit:
        text += "; ended at the limit of trials"
    return text if cell.decided else f"{text} (undecided)"


def _edge_marks(cell: TunedCell, key: str) -> list[str]:
    """Return the marks of a winner's value. If that is a section or a list, they say which part is at an edge."""
    marks = []
    for edge in cell.edge_facts:
        if edge.name == key:
            marks.append("edge")
        elif edge.name.startswith(f"{key}.") and edge.name not in cell.space:
            marks.append(f"edge in {edge.name}")
    return list(dict.fromkeys(marks))


def _describe_value(study: TunedMethods, key: str, value: Any, space: Any) -> str:
    is_drawn = isinstance(space, dict) and "climb" not in space  # the further digits of a drawn number mean nothing
    return f"{study.key_label(key)} = {study.value_label(key, value, 3 if is_drawn else 6)}"


def _describe_shared_trials(study: TunedMethods, hours: dict[str, float]) -> list[str]:
    """Return a sentence with the totals, if the sums of the table's columns would count trials twice."""
    paths = dict(zip(study.loaded.runs["run"], study.loaded.runs["path"], strict=True))
    trials = [tuple(paths.get(run, run) for run in trial.runs) for cell in study.cells for trial in cell.ended_trials]
    if len(set(trials)) == len(trials):
        return []
    total = sum({paths.get(run, run): hours.get(run, 0.0) for cell in study.cells for run in cell.trial_runs}.values())
    return [f"Some rows share their trials; in all, {len(set(trials))} trials took {format_hours(total)} hours."]


def format_hours(hours: float) -> str:
    """Format hours with at least two digits."""
    if np.isnan(hours):
        return MISSING
    if hours >= 10:
        return f"{hours:,.0f}"
    return np.format_float_positional(hours, precision=2, fractional=False, trim="-")


def _describe_uncounted(study: TunedMethods, hours: dict[str, float]) -> list[str]:
    """Return sentences on the tuning time that the table lacks."""
    runs, sentences = study.loaded.runs, []
    trials = runs[is_trial(runs)]
    if trials["world_size"].max() > 1:
        sentences.append("The hours of tuning are not multiplied by the ranks.")
    done = {run for cell in study.cells for trial in cell.trials if trial.state == "done" for run in trial.runs}
    ended = {run for cell in study.cells for trial in cell.ended_trials for run in trial.runs}
    if gone := len(ended.difference(runs["run"])):
        sentences.append(f"Runs of trials whose records are gone, and whose scores the study has kept: {gone}.")
    untimed = [run for run in done if run not in hours]
    if untimed:
        sentences.append(f"Runs of trials whose time is in no record: {len(untimed)}.")
    listed = {run for cell in study.loaded.study.cells for run in cell.trial_runs}
    unlisted = trials[~trials["path"].isin(runs.loc[runs["run"].isin(listed), "path"])]
    dropped = [hours.get(run, 0.0) for run in distinct_trainings(unlisted)["run"]]
    if dropped:
        sentences.append(
            f"Runs of trials that the sweep no longer lists, and that are not counted: {len(dropped)} "
            f"({format_hours(sum(dropped))} hours)."
        )
    return sentences
