"""The report's sections on a study as a whole. They are the tables and the tuning figures of `paper`."""

from functools import partial
from typing import Final

from structlearn.analysis import grouping
from structlearn.analysis.html_report.report_data import FURTHER_DOUBTS, ReportData, Section
from structlearn.analysis.metric_columns import metric_columns
from structlearn.analysis.paper.claims import Claim, describe_doubts
from structlearn.analysis.paper.notes import Note, Place, compose_caption, texts_for
from structlearn.analysis.paper.stacked_sizes import stack_sizes
from structlearn.analysis.paper.text_table import ScoreTable
from structlearn.analysis.paper.tuned_methods import arrange_searches
from structlearn.analysis.paper.tuning_figures import build_tuning_figures
from structlearn.analysis.paper.tuning_notes import describe_tuning
from structlearn.analysis.paper.tuning_table import build_tuning_table
from structlearn.analysis.what_ran import describe_custom_methods

_TITLES: Final = {
    "tuned_values": "Validation score against the tuned values",
    "expected_best": "Best validation score against the number of trials",
}


def build_study_sections(data: ReportData) -> tuple[dict[str, list[Section]], list[Note]]:
    """Return the sections by their kind, and notes for the top of the page. Raises OptionError."""
    options, comparison, loaded, sections = data.options, data.comparison, data.comparison.loaded, {}
    claims = [Claim(task.label, score) for task in data.columns for score in (task.tested, *metric_columns(task.runs))]
    claims += [
        Claim(task.label, cost=options.x, tables=dict.fromkeys(task.runs["run"], "epochs")) for task in data.columns
    ]
    notes = [*describe_tuning(loaded, comparison.cells, comparison.names), *describe_doubts(comparison, claims)]
    has_finals = not grouping.is_trial(comparison.runs).all()
    is_shaped = any([options.reach, options.x, options.rows, options.columns, options.score, comparison.is_ladder])
    if loaded.study.cells or loaded.study.published or is_shaped:
        if has_finals and data.results:
            results = stack_sizes(comparison, data.results)
            sections["results"] = [_table_section("Results", results, *describe_custom_methods(comparison.runs))]
            shared = set(comparison.notes)  # the page says these in its own words
            notes += [note for note in data.results.notes if note not in shared]
        elif loaded.study.published or options.reach:
            absent = "Published values" if loaded.study.published else "The times to a score"
            notes.append(Note.advice(f"{absent} are not shown, because no final run has finished with a score."))
    tables = data.against_baseline.tables if options.baseline and has_finals else {}
    if "differences" in tables and len(data.columns) > 1:
        sections["all_tasks"] = [_table_section("Differences on all tasks", tables["differences"])]
    if "speedup" in tables:
        sections["speedup"] = [_table_section("Speed-ups", tables["speedup"])]
        notes += tables["speedup"].notes
    if comparison.is_ladder and options.baseline and has_finals:
        notes += map(Note.advice, data.against_baseline.omissions)
    if has_finals and data.results:  # a doubt that favors the best setting is a warning
        notes += describe_doubts(comparison, [claim for task in data.tasks for claim in data.claim_best(task)])
    return sections | _tuning_sections(data), [*notes, *comparison.advice]


def _tuning_sections(data: ReportData) -> dict[str, list[Section]]:
    study = arrange_searches(data.comparison)
    if not study:
        return {}
    sections = {"tuning": [_table_section("Tuning", build_tuning_table(study, data.options.x))]}
    for kind, parts in build_tuning_figures(study).items():
        sections[kind] = []
        for part in parts:
            width = data.width if part.panels > 1 else min(data.width, 4.2)
            sections[kind].append(
                Section(_TITLES[kind], compose_caption(part.notes), partial(part.draw, width), part.numbers)
            )
    return sections


def _table_section(title: str, table: ScoreTable, *details: str) -> Section:
    further = texts_for(Place.APPENDIX, [note for note in table.notes if Place.TERMINAL not in note.places])
    caption = compose_caption(table.notes, FURTHER_DOUBTS)
    return Section(title, caption, numbers=table.numbers, text=table.for_report(), details=[*further, *details])
