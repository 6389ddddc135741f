"""Write all that `structlearn paper` makes of a comparison."""

from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any, Final

from structlearn.analysis.output_folder import files_of_other_writers, renew_files
from structlearn.analysis.paper import float_builders
from structlearn.analysis.paper.appendix.section import appendix_path, appendix_text
from structlearn.analysis.paper.comparison import Comparison
from structlearn.analysis.paper.curve_figure import CurveFigure
from structlearn.analysis.paper.latex_floats import figure_files
from structlearn.analysis.paper.notes import Note, split_warnings
from structlearn.analysis.paper.text_table import ScoreTable
from structlearn.arguments.figure_table import OUTPUTS

_WRITER: Final = "structlearn paper"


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
    paper = float_builders.PaperData(comparison, scores, curve, width_cm, against, zoom, baseline)
    tables: dict[str, ScoreTable] = _build_floats(paper, "table")
    figures: dict[str, CurveFigure] = _build_floats(paper, "figure")
    files: dict[str, bytes] = {}
    for name, table in tables.items():
        files |= table.files(out / f"{name}.tex")
    for name, figure in figures.items():
        files |= figure_files(out / f"{name}.pdf", figure.figure, figure.caption, figure.numbers)
    floats: dict[str, ScoreTable | CurveFigure] = {**tables, **figures}
    all_notes = [note for built in floats.values() for note in built.notes]
    appendix = appendix_path(out)
    files[appendix.name] = appendix_text(appendix, comparison, paper.searches, all_notes).encode()
    advice = [*paper.against_baseline.omissions, *paper.omissions, *_advise_on_names(comparison)]
    if appendix.name != "appendix.tex":
        advice.append(f"your own appendix.tex is kept, and the study's is {appendix}")
    advice += [*renew_files(out, files, _WRITER, _optional_files()), *_describe_other_files(out)]
    notes = [note for table in tables.values() for note in table.advice]
    if "speedup_finished" in tables:  # the curves give other speed-ups, which such a study does not report
        notes += [
            note for name in tables.keys() & {"differences"} for note in floats.pop(name).notes if note.is_warning
        ]
        floats.pop("speedup", None)
        tables = {"speedup_finished": tables["speedup_finished"]}
    notes = [*(note for built in floats.values() for note in built.notes), *notes, *map(Note.advice, advice)]
    warnings, others = split_warnings(notes)
    lines = [_join_tables(tables), *(f"warning: {text}" for text in warnings), *(f"note: {text}" for text in others)]
    return [out / name for name in files], lines


def _join_tables(tables: Mapping[str, ScoreTable]) -> str:
    """Return the results as text, and then each further table under its file's name."""
    texts = {name: table.as_text().to_string(index=False) for name, table in tables.items()}
    return "\n\n".join(text if name == "table" else f"{name}.tex:\n{text}" for name, text in texts.items())


def _build_floats(paper: float_builders.PaperData, kind: str) -> dict[str, Any]:
    """Return the tables or the figures, by the stems of their files."""
    floats = {}
    for output in OUTPUTS["paper"]:
        if output.kind != kind:
            continue
        parts = getattr(float_builders, output.builder)(paper)
        assert output.numbered or len(parts) <= 1, f"{output.name} has several parts; mark its entry as numbered"
        for number, part in enumerate(parts, 1):
            floats[output.name if number == 1 else f"{output.name}_{number}"] = part
    return floats


def _optional_files() -> str:
    """Return a regular expression for the files that may be removed when they are outdated."""
    patterns = [r"appendix_generated\.tex"]
    for output in OUTPUTS["paper"]:
        number = r"(_\d+)?" if output.numbered else ""
        suffixes = "tex|csv|pdf" if output.kind == "figure" else "tex|csv"
        patterns.append(rf"{output.name}{number}\.({suffixes})")
    return "|".join(patterns)


def _describe_other_files(out: Path) -> list[str]:
    names = ", ".join(files_of_other_writers(out, _WRITER))
    return [f"files of another call, such as paper.table, are not renewed in {out}: {names}"] if names else []


def _advise_on_names(comparison: Comparison) -> list[str]:
    names = [*comparison.rows, *comparison.tasks, *comparison.names.headings.values()]
    formulas = [name for name in names if name.count("$") > 1]
    if not formulas:
        return []
    return [f"names are printed as text, also {formulas[0]}; for a symbol, give --label with letters such as β₂"]
