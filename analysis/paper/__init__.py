"""A table and a figure for a paper, from the settings, labels and statistics of the report.

`structlearn paper` writes both. Their captions say what they leave out. The runs' warnings and notes are logged.

Example:
    >>> import structlearn
    >>> from structlearn.analysis import paper
    >>> summary = structlearn.train(run_dir="runs/digits", epochs=2, progress="none")
    >>> paper.table("runs", "paper/accuracy.tex", score="test_accuracy").columns.tolist()
    ['Setting', 'Test acc. (%)']
    >>> figure = paper.figure("runs", "paper/loss.pdf", curve="valid_loss")
"""

import logging
import re
from collections.abc import Iterable, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any

import pandas as pd
from matplotlib.figure import Figure

from structlearn.analysis.output_folder import renew_files
from structlearn.analysis.paper.baseline.tables import compare_with_baseline
from structlearn.analysis.paper.comparison import ROW, load_comparison
from structlearn.analysis.paper.curve_figure import build_figure, curve_frame
from structlearn.analysis.paper.latex_floats import comment_lines, figure_files
from structlearn.analysis.paper.notes import Note, Place, texts_for
from structlearn.analysis.paper.published_rows import fit_published_values
from structlearn.analysis.paper.score_table import build_table
from structlearn.analysis.paper.stacked_sizes import stack_sizes
from structlearn.analysis.report_options import OptionError, OptionValues
from structlearn.analysis.what_ran import describe_custom_methods, list_names
from structlearn.arguments.user_paths import expand_user_path

if TYPE_CHECKING:
    from structlearn.analysis.paper.comparison import Comparison, Source
    from structlearn.analysis.paper.text_table import ScoreTable

__all__ = ["curves", "figure", "table"]


def table(
    source: "Source",
    out: Path | str | None = None,
    *,
    score: str | Sequence[str] = (),
    reach: str | float | Sequence[str | float] = (),
    baseline: OptionValues = (),
    **selection: Any,
) -> pd.DataFrame:
    """Return a table of mean ± standard deviation as text, and write it for LaTeX with the best values in bold.

    Args:
        source: What `load` takes, or its result.
        out: A `.tex` file for the table with its caption, and in comments what an appendix would add.
            A `.csv` file beside it gets the numbers.
        score: Columns of `Records.runs`, such as `test_accuracy`, `flops` or `train_seconds`. By default the test
            score and, if they differ, the parameters. Published values stand beside them. `DATA=NAME` is a score for
            one data set. `test_accuracy_rank_mean` and `test_accuracy_rank_worst` are those of the ranks' own models.
        reach: Adds the time until a score is first reached: a value of the score that ranks the settings, or
            `NAME=VALUE`. Give one, or one for each column.
        baseline: Conditions such as `variant=AdamW`. Adds columns with the differences from that row, and with the
            speed-ups in the cost `x`, by default steps. Beside `NAME.tex`, they are written as `NAME_differences` and
            `NAME_speedup`, each as `.tex` and `.csv`. A later call without a baseline removes them,
            unless you have edited them.
        **selection: `rows`, the keys whose values are the rows, by default all that vary; `columns`, a key whose
            values are the columns; and `only`, `label`, `order`, `metric`, `x` and `with_failed` as for `report`. If
            several settings fall into one cell, it shows the best by validation; it is an error if none has a score.
            The trials of a sweep with `tune` are in no cell. `answer` shows the `last` or the `best` epoch of each run.
            A ladder of sizes and lengths has a column for each, as the help of `structlearn paper` describes.

    Raises:
        RecordError: If there is nothing to read.
        OptionError: If an option asks for what the runs do not have.
    """
    comparison = load_comparison(source, reach=reach, baseline=baseline, **selection)
    built = build_table(comparison, score)
    compared = compare_with_baseline(comparison, built, baseline)
    fitted = stack_sizes(comparison, fit_published_values(built))
    if out is not None:
        file = _output_file(out, ".tex")
        files = _files_with_comments(
            fitted, file, *_describe_optimizers(comparison), *describe_custom_methods(comparison.runs)
        )
        for name, added in compared.tables.items():
            files |= _files_with_comments(added, file.with_stem(f"{file.stem}_{name}"))
        optional = rf"{re.escape(file.stem)}_(differences|speedup)\.(tex|csv)"
        _log(map(Note.advice, renew_files(file.parent, files, f"paper.table {file.name}", optional)))
    _log([*fitted.notes, *fitted.advice, *compared.terminal_notes()])
    return built.as_text().assign(**compared.columns)


def figure(
    source: "Source",
    out: Path | str | None = None,
    *,
    curve: str = "",
    width: float | None = None,
    zoom: float | None = None,
    **selection: Any,
) -> Figure:
    """Return learning curves without a title: a line for each row of the table, and a panel for each column.

    Args:
        source: What `load` takes, or its result.
        out: A `.pdf` file for the figure. A `.tex` file beside it includes it, with a caption.
        curve: The score to draw, such as `train_loss`, or a column of `Records.steps`, such as `gradient_norm`; by
            default the score that ranks the settings. `DATA=NAME` is that of one data set; separate several by commas.
            `consensus` is the distance between the ranks' models, whose points are also written as `.csv`.
        width: In centimeters; by default 8.5, a column of a two-column page.
        zoom: Draws only this last share of the training, such as 0.3.
        **selection: As for `table`. `x` puts a cost on the horizontal axis: `steps`, `samples`, `tokens`,
            `compute`, `train_seconds`, `network_bytes`, `seconds` or `bytes_sent`.

    Raises:
        RecordError: If there is nothing to read.
        OptionError: If an option asks for what the runs do not have.
    """
    comparison = load_comparison(source, **selection)
    built = build_figure(comparison, curve, width, zoom)
    if out is not None:
        file = _output_file(out, ".pdf")
        files = figure_files(file, built.figure, built.caption, built.numbers)
        _log(map(Note.advice, renew_files(file.parent, files, f"paper.figure {file.name}")))
    _log([*comparison.notes, *built.notes])
    return built.figure


def curves(source: "Source", *, curve: str = "", zoom: float | None = None, **selection: Any) -> pd.DataFrame:
    """Return the points that `figure` draws with the same arguments, for a figure of your own.

    The columns are `setting`, `panel`, `epoch`, `step`, `tokens` or the name given as `x`, `mean`, `std` and `seeds`.
    Accuracies are fractions. It has all points of a long line, which `figure` smooths.
    """
    comparison = load_comparison(source, **selection)
    frame, notes = curve_frame(comparison, curve, zoom)
    _log([*comparison.notes, *notes])
    return frame


def _describe_optimizers(comparison: "Comparison") -> list[str]:
    """Name each row's optimizer, and any of its parameter groups. A variant's name does not show them."""
    names, sentences = comparison.names, []
    for row, runs in comparison.runs.groupby(ROW, sort=False):
        values = runs.filter(regex=r"^config\.optimizer\.(groups\.\d+\.)?name$")
        used = [names.value(str(key), name) for key, column in values.items() for name in column.dropna().unique()]
        if used:
            sentences.append(f"{row} trains with {list_names(used)}.")
    return sentences


def _files_with_comments(table: "ScoreTable", file: Path, *details: str) -> dict[str, bytes]:
    """Return the files of a table, whose float has in comments what an appendix would have."""
    files, caption = table.files(file), table.caption
    sentences = [text for text in (*texts_for(Place.APPENDIX, table.notes), *details) if text not in caption]
    files[file.name] += comment_lines(sentences).encode()
    return files


def _output_file(out: Path | str, suffix: str) -> Path:
    file = expand_user_path(out)
    if file.suffix != suffix:
        raise OptionError(f"out: got {out}; give the name of a file that ends in {suffix}")
    return file


def _log(notes: Iterable[Note]) -> None:
    for warning in texts_for(Place.TERMINAL, notes):
        logging.getLogger(__name__).warning("%s", warning)
