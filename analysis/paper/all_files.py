"""Write all that `structlearn paper` makes of a comparison."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from structlearn.analysis import grouping
from structlearn.analysis.output_folder import files_of_other_writers, renew_files
from structlearn.analysis.paper.appendix.section import appendix_path, appendix_text
from structlearn.analysis.paper.baseline.tables import compare_with_baseline
from structlearn.analysis.paper.curve_figure import CurveFigure, NoCurveError, build_figure, figure_inches
from structlearn.analysis.paper.key_figure import build_key_figure
from structlearn.analysis.paper.ladder import length_cost
from structlearn.analysis.paper.ladder_figures import build_compute_figure, build_length_figure
from structlearn.analysis.paper.latex_floats import figure_files
from structlearn.analysis.paper.notes import essential
from structlearn.analysis.paper.published_rows import fit_published_values
from structlearn.analysis.paper.score_table import build_table, compared_scores
from structlearn.analysis.paper.size_figure import build_size_figure
from structlearn.analysis.paper.stacked_sizes import stack_sizes
from structlearn.analysis.paper.tuned_methods import arrange_methods, merge_shared_searches
from structlearn.analysis.paper.tuning_figures import build_tuning_figures
from structlearn.analysis.paper.tuning_notes import describe_tuning
from structlearn.analysis.paper.tuning_table import build_tuning_table
from structlearn.analysis.records.column_table import model_sizes
from structlearn.analysis.report_options import split_words

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence
    from pathlib import Path

    from structlearn.analysis.paper.comparison import Comparison
    from structlearn.analysis.paper.text_table import ScoreTable

_WRITER: Final = "structlearn paper"
_OPTIONAL_FILES: Final = (
    r"(differences|speedup|speedup_finished|tuning)\.(tex|csv)|appendix_generated\.tex"
    r"|(figure|against|compute|size|(tuned_values|expected_best)(_\d+)?)\.(tex|csv|pdf)"
)
"""The files that depend on the options or the runs. Only these are removed when they are outdated."""


def write_paper(
    comparison: Comparison,
    out: Path,
    *,
    scores: Sequence[str] = (),
    curve: str = "",
    width_cm: float | None = None,
    against: str = "",
    zoom: float | None = None,
    baseline: Sequence[str] = (),
) -> tuple[list[Path], list[str]]:
    """Write tables, figures and appendix; return their paths, and the text for a terminal. Raises OptionError."""
    results, figures, notes = build_table(comparison, scores), {}, list(comparison.warnings)
    length = length_cost(against) if comparison.names.length_key else ""
    compared = compare_with_baseline(comparison, results, baseline, length=length)
    tables = {"table": stack_sizes(comparison, fit_published_values(results)), **compared.tables}
    notes += compared.notes
    if baseline and length_cost(against) and not length:
        lengths = comparison.runs.filter(grouping.LENGTH_COLUMNS).dropna(axis="columns", how="all")
        if not lengths.empty and len(lengths.drop_duplicates()) == 1:
            against = ""  # the same command serves a study to which lengths will be added
        notes.append(
            "there are no speed-ups between finished runs, which need a method with several lengths at one size; vary "
            "tokens or steps in the grid, and keep that key out of --rows and --baseline"
        )
    try:
        figures["figure"] = build_figure(comparison, curve, width_cm, zoom)
    except NoCurveError as error:
        notes.append(str(error))
    figures |= _build_result_figures(comparison, results, scores, against, width_cm)
    study = arrange_methods(comparison.loaded, comparison.options, comparison.column_key)
    if study:
        merged = merge_shared_searches(study, comparison)
        tables["tuning"] = build_tuning_table(merged, comparison.options.x)
        caveats = essential(describe_tuning(study.loaded, study.cells, study.names))
        for kind, parts in build_tuning_figures(merged).items():
            for number, part in enumerate(parts, 1):
                width = figure_inches(width_cm, wide=part.panels > 2)
                name = kind if number == 1 else f"{kind}_{number}"
                figures[name] = CurveFigure(part.draw(width), [*part.notes, *caveats], part.numbers)
    files: dict[str, bytes] = {}
    for name, table in tables.items():
        files |= table.files(out / f"{name}.tex")
    for name, figure in figures.items():
        files |= figure_files(out / f"{name}.pdf", figure.figure, figure.caption, figure.numbers)
    floats: dict[str, ScoreTable | CurveFigure] = {**tables, **figures}
    all_notes = [note for built in floats.values() for note in built.notes]
    appendix = appendix_path(out)
    files[appendix.name] = appendix_text(appendix, comparison, study, all_notes).encode()
    notes += [warning for built in floats.values() for warning in built.warnings]
    notes += _advise_on_names(comparison)
    if appendix.name != "appendix.tex":
        notes.append(f"your own appendix.tex is kept, and the study's is {appendix}")
    notes += [*renew_files(out, files, _WRITER, _OPTIONAL_FILES), *_describe_other_files(out)]
    return [out / name for name in files], [_join_tables(tables), *(f"note: {note}" for note in dict.fromkeys(notes))]


def _join_tables(tables: Mapping[str, ScoreTable]) -> str:
    """Return the results as text, and then each further table under its file's name."""
    texts = {name: table.as_text().to_string(index=False) for name, table in tables.items()}
    return "\n\n".join(text if name == "table" else f"{name}.tex:\n{text}" for name, text in texts.items())


def _build_result_figures(
    comparison: Comparison, results: ScoreTable, scores: Sequence[str], against: str, width_cm: float | None
) -> dict[str, CurveFigure]:
    """Draw the table's scores against a key, against the training FLOPs, and against the size, where each applies."""
    figures: dict[str, CurveFigure | None] = {}
    if comparison.names.length_key and length_cost(against):
        figures["against"] = build_length_figure(comparison, results.numbers, against, width_cm)
    elif against:
        figures["against"] = build_key_figure(comparison, results.numbers, against, width_cm)
    first = {label: compared_scores(comparison, label, results)[0] for label in comparison.tasks}
    figures["compute"] = build_compute_figure(comparison, results.numbers, first, width_cm)
    asked = [word.rpartition("=")[2] for word in split_words(scores)]
    size = next((score for score in asked if score in (*model_sizes(), "units")), "parameters")
    figures["size"] = build_size_figure(comparison, size, width_cm, first if asked else {})
    return {name: figure for name, figure in figures.items() if figure}


def _describe_other_files(out: Path) -> list[str]:
    names = ", ".join(files_of_other_writers(out, _WRITER))
    return [f"files of another call, such as paper.table, are not renewed in {out}: {names}"] if names else []


def _advise_on_names(comparison: Comparison) -> list[str]:
    names = [*comparison.rows, *comparison.tasks, *comparison.names.headings.values()]
    formulas = [name for name in names if name.count("$") > 1]
    if not formulas:
        return []
    return [f"names are printed as text, also {formulas[0]}; for a symbol, give --label with letters such as β₂"]
