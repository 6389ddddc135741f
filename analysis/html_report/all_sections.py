"""Build the report's sections in order. A section appears only if the runs have data for it.

``structlearn/arguments/figure_table.py`` lists the sections, and names their builders in the modules beside this one.
"""

from collections.abc import Callable, Iterator, Mapping
from dataclasses import replace
from typing import Final

from structlearn.analysis.compare.comparable_runs import ComparableRuns, describe_unranked
from structlearn.analysis.html_report import curve_sections, diagnostic_sections, front_sections, ranking_sections
from structlearn.analysis.html_report.report_data import ReportData, Section
from structlearn.analysis.plots.learning_curves import measured, step_columns
from structlearn.analysis.records.column_table import COLUMNS
from structlearn.analysis.report_options import OptionError, unknown_value_error
from structlearn.analysis.what_ran import describe_loss
from structlearn.arguments.figure_table import FIGURE_NAMES, OUTPUTS, find_output

_MAX_FIGURES_PER_KIND: Final = 8  # figures of one kind; further data sets and devices have only their tables
_BUILDER_MODULES: Final = (ranking_sections, front_sections, curve_sections, diagnostic_sections)
SectionBuilder = Callable[[ReportData, ComparableRuns], Iterator[Section]]


def build_sections(
    study: ReportData, ready: Mapping[str, list[Section]] | None = None, *, compare: bool = True
) -> dict[str, Section]:
    """Return the sections in order, keyed by their file names. Figures that were not requested are not drawn.

    Args:
        study: The runs.
        ready: Sections on a study as a whole, by kind. They come first.
        compare: Whether the runs are results. Otherwise, there are no further sections.

    Raises:
        OptionError: If a requested figure, panel or baseline is not available for these runs.
    """
    options = study.options
    records = study.records
    known = [*measured(records.epochs, records.runs), *measured(records.steps, records.runs)]
    known += step_columns(curve_sections.recorded_steps(records, records.runs)) if options.panel else []
    for panel in options.panel:
        if panel not in known:
            raise unknown_value_error(
                "--panel: nothing to draw for these runs", panel, known or ["none, before the first epoch"]
            )
    found, ready = {}, ready or {}
    outputs = {output.name: output for output in OUTPUTS["report"]}
    assert ready.keys() <= outputs.keys(), "each section needs an entry in OUTPUTS"
    for kind in dict.fromkeys([*options.figure, *outputs]):
        needs = outputs[kind].needs
        if not outputs[kind].builder:
            made = list(ready.get(kind, ()))
        elif compare:
            made = _sections_of_kind(study, kind)
        else:
            made, needs = [], "a final run, and there are only trials so far"
        if kind in options.figure and not any(section.draw for section in made):
            raise OptionError(f"--figure {kind}: nothing to draw; it needs {needs}")
        if any(section.draw for section in made[_MAX_FIGURES_PER_KIND:]):
            note = f"Only {_MAX_FIGURES_PER_KIND} of {len(made)} such figures are drawn; --only chooses others."
            made[0] = replace(made[0], caption=f"{made[0].caption} {note}")
        for index, section in enumerate(made, 1):
            wanted = kind in (options.figure or FIGURE_NAMES) and index <= _MAX_FIGURES_PER_KIND
            if wanted or section.numbers is not None:
                found[kind if index == 1 else f"{kind}_{index}"] = section if wanted else replace(section, draw=None)
    return found


def find_builder(name: str) -> SectionBuilder:
    """Return the function that an entry of `OUTPUTS` names."""
    builders: list[SectionBuilder] = [getattr(module, name) for module in _BUILDER_MODULES if hasattr(module, name)]
    assert len(builders) == 1, f"exactly one of the modules with builders must define {name}"
    return builders[0]


def _sections_of_kind(study: ReportData, kind: str) -> list[Section]:
    """Return a kind of section for each task. Raises OptionError if `--x` or `--baseline` leaves nothing to show."""
    options, make = study.options, find_builder(find_output("report", kind).builder)
    tasks = study.columns if kind == "differences" else study.tasks
    made = [_with_score_notes(study, section, kind, task) for task in tasks for section in make(study, task)]
    if kind == "learning_curves" and options.x and made and not any(section.draw for section in made):
        raise OptionError(f"--x {options.x}: nothing to draw; it needs {COLUMNS[options.x].needs}")
    if kind == "differences":  # each task's first score keeps the number of its task
        made += [
            section for task in tasks for section in ranking_sections.difference_sections(study, task, slice(1, None))
        ]
    is_empty = all(section.numbers is None for section in made) and not study.comparison.is_ladder
    if kind == "differences" and options.baseline and is_empty:
        raise OptionError(
            "--baseline: no other setting has finished with the same seed and data, or it matches several "
            "settings without a score to choose by; choose another"
        )
    return made


def _with_score_notes(study: ReportData, section: Section, kind: str, task: ComparableRuns) -> Section:
    """Add to a caption which settings it leaves out for lack of a score, the doubts on the best, and its loss."""
    sentences = [section.caption]
    ranks_settings = kind.startswith(("rungs", "effects", "pareto"))
    if ranks_settings:
        sentences.append(describe_unranked(task))
    if kind in {"rungs", "effects", "sparsity"}:
        sentences.append(study.name_doubts(*study.claim_best(task)))
    shows_score = ranks_settings or kind in {"differences", "sparsity"}
    if kind == "learning_curves" or (shows_score and task.score_name == "loss"):
        sentences.append(describe_loss(task.runs))
    return replace(section, caption=" ".join(filter(None, sentences)))
