"""The report's sections on a study as a whole. They are the tables and the tuning figures of `paper`."""

from __future__ import annotations

from functools import partial
from typing import TYPE_CHECKING, Final

from structlearn.analysis import grouping
from structlearn.analysis.html_report.figure_sections import Section
from structlearn.analysis.paper.comparison import compare_records
from structlearn.analysis.paper.notes import Place, full_caption, texts_for
from structlearn.analysis.paper.score_table import build_table
from structlearn.analysis.paper.tuned_methods import arrange_methods
from structlearn.analysis.paper.tuning_figures import build_tuning_figures
from structlearn.analysis.paper.tuning_notes import describe_tuning, select_cells
from structlearn.analysis.paper.tuning_table import build_tuning_table
from structlearn.analysis.what_ran import describe_custom_methods

if TYPE_CHECKING:
    from structlearn.analysis.html_report.figure_sections import ReportData
    from structlearn.analysis.load import Records
    from structlearn.analysis.paper.text_table import ScoreTable

_TITLES: Final = {
    "tuned_values": "Validation score against the tuned values",
    "expected_best": "Best validation score against the number of trials",
}


def build_study_sections(loaded: Records, data: ReportData) -> tuple[dict[str, list[Section]], list[str]]:
    """Return the sections by their kind, and notes for the top of the page. Raises OptionError."""
    options, runs, sections = data.options, data.records.runs, {}
    cells = select_cells(loaded, options.only, data.names)
    notes = texts_for(Place.TERMINAL, describe_tuning(loaded, cells, data.names))
    if loaded.study.cells or loaded.study.published or options.reach or options.x:
        finished = runs[grouping.is_averaged(runs) & ~grouping.is_trial(runs)]
        if any(finished[task.tested].notna().any() for task in data.tasks):
            comparison = compare_records(loaded, data.records, data.names, options)
            table = build_table(comparison, ())
            sections["results"] = [_table_section("Results", table, *describe_custom_methods(comparison.runs))]
            shared = set(comparison.notes)  # the page says these in its own words
            notes += texts_for(Place.TERMINAL, [note for note in table.notes if note not in shared])
        elif loaded.study.published or options.reach:
            absent = "Published values" if loaded.study.published else "The times to a score"
            notes.append(f"{absent} are not shown, because no final run has finished with a score.")
    study = arrange_methods(loaded, options)
    if study:
        sections["tuning"] = [_table_section("Tuning", build_tuning_table(study, options.x))]
        for kind, parts in build_tuning_figures(study).items():
            sections[kind] = []
            for part in parts:
                width = data.width if part.panels > 1 else min(data.width, 4.2)
                sections[kind].append(
                    Section(_TITLES[kind], full_caption(part.notes), partial(part.draw, width), part.numbers)
                )
    return sections, notes


def _table_section(title: str, table: ScoreTable, *details: str) -> Section:
    caption = " ".join([full_caption(table.notes), *details])
    return Section(title, caption, numbers=table.numbers, text=table.for_report())
