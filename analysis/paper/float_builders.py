"""The builder of each table and figure of `structlearn paper`. ``structlearn/arguments/figure_table.py`` lists them."""

from collections.abc import Sequence
from dataclasses import dataclass, field
from functools import cached_property

from structlearn.analysis import grouping
from structlearn.analysis.paper.baseline.tables import BaselineTables, compare_with_baseline
from structlearn.analysis.paper.comparison import Comparison
from structlearn.analysis.paper.curve_figure import CurveFigure, NoCurveError, build_figure, figure_inches
from structlearn.analysis.paper.key_figure import build_key_figure
from structlearn.analysis.paper.ladder import length_cost
from structlearn.analysis.paper.ladder_figures import build_compute_figure, build_length_figure
from structlearn.analysis.paper.notes import essential
from structlearn.analysis.paper.published_rows import fit_published_values
from structlearn.analysis.paper.score_table import build_table, compared_scores
from structlearn.analysis.paper.size_figure import build_size_figure
from structlearn.analysis.paper.stacked_sizes import stack_sizes
from structlearn.analysis.paper.text_table import ScoreTable
from structlearn.analysis.paper.tuned_methods import TunedMethods, arrange_searches
from structlearn.analysis.paper.tuning_figures import TuningFigure, build_tuning_figures
from structlearn.analysis.paper.tuning_notes import describe_tuning
from structlearn.analysis.paper.tuning_table import build_tuning_table
from structlearn.analysis.records.column_table import model_sizes
from structlearn.analysis.report_options import split_words


@dataclass(frozen=True)
class PaperData:
    """A comparison, the command's further options, and what several builders need. Any of them may raise OptionError.

    A builder that returns nothing can tell the author why, by adding a sentence to `omissions`.
    """

    comparison: Comparison
    scores: Sequence[str] = ()
    curve: str = ""
    width_cm: float | None = None
    against: str = ""
    zoom: float | None = None
    baseline: Sequence[str] = ()
    omissions: list[str] = field(default_factory=list)

    @cached_property
    def results(self) -> ScoreTable:
        """The table of scores."""
        return build_table(self.comparison, self.scores)

    @cached_property
    def first_scores(self) -> dict[str, str]:
        """The first score of each column."""
        return {label: compared_scores(self.comparison, label, self.results)[0] for label in self.comparison.tasks}

    @property
    def ladder_cost(self) -> str:
        """`tokens` or `steps`, if `--against` names one of them and the runs have several lengths; else empty."""
        return length_cost(self.against) if self.comparison.names.length_key else ""

    @property
    def lacks_lengths(self) -> bool:
        """Whether the options ask for speed-ups between finished runs, and the runs are no ladder of lengths."""
        return bool(self.baseline and length_cost(self.against) and not self.ladder_cost)

    @cached_property
    def against_baseline(self) -> BaselineTables:
        """The differences and speed-ups."""
        return compare_with_baseline(self.comparison, self.results, self.baseline, length=self.ladder_cost)

    @cached_property
    def searches(self) -> TunedMethods | None:
        """The methods and their searches; None without `tune`."""
        return arrange_searches(self.comparison)

    @cached_property
    def tuning_figures(self) -> dict[str, list[TuningFigure]]:
        """The figures of the searches, by their kind."""
        return build_tuning_figures(self.searches) if self.searches else {}


def score_table(paper: PaperData) -> list[ScoreTable]:
    """Lay out the scores, with published values beside them."""
    return [stack_sizes(paper.comparison, fit_published_values(paper.results))]


def difference_table(paper: PaperData) -> list[ScoreTable]:
    """Return the differences from the baseline."""
    return _baseline_table(paper, "differences")


def speedup_table(paper: PaperData) -> list[ScoreTable]:
    """Return the speed-ups that are read from the curves."""
    return _baseline_table(paper, "speedup")


def finished_speedup_table(paper: PaperData) -> list[ScoreTable]:
    """Return the speed-ups between the finished runs of a ladder."""
    if paper.lacks_lengths:
        paper.omissions.append(
            "there are no speed-ups between finished runs, which need a method with several lengths at one size; vary "
            "tokens, steps or epochs in the grid, and keep that key out of --rows and --baseline"
        )
    return _baseline_table(paper, "speedup_finished")


def _baseline_table(paper: PaperData, name: str) -> list[ScoreTable]:
    tables = paper.against_baseline.tables
    return [tables[name]] if name in tables else []


def tuning_table(paper: PaperData) -> list[ScoreTable]:
    """List what each search has chosen and cost."""
    return [build_tuning_table(paper.searches, paper.comparison.options.x)] if paper.searches else []


def curve_figure(paper: PaperData) -> list[CurveFigure]:
    """Draw the learning curves."""
    try:
        return [build_figure(paper.comparison, paper.curve, paper.width_cm, paper.zoom)]
    except NoCurveError as error:
        paper.omissions.append(str(error))
        return []


def key_figure(paper: PaperData) -> list[CurveFigure]:
    """Draw the table's scores against the key of `--against`."""
    if not paper.against:
        return []
    if paper.lacks_lengths:
        lengths = paper.comparison.runs.filter(grouping.LENGTH_COLUMNS).dropna(axis="columns", how="all")
        if not lengths.empty and len(lengths.drop_duplicates()) == 1:
            return []  # no error: the same command serves a study to which lengths will be added
    build = build_length_figure if paper.ladder_cost else build_key_figure
    figure = build(paper.comparison, paper.results.numbers, paper.against, paper.width_cm)
    return [figure] if figure else []


def compute_figure(paper: PaperData) -> list[CurveFigure]:
    """Draw a ladder's first score against the training FLOPs."""
    figure = build_compute_figure(paper.comparison, paper.results.numbers, paper.first_scores, paper.width_cm)
    return [figure] if figure else []


def size_figure(paper: PaperData) -> list[CurveFigure]:
    """Draw a score against the first size that `--score` names, or else against the parameters."""
    asked = [word.rpartition("=")[2] for word in split_words(paper.scores)]
    size = next((score for score in asked if score in (*model_sizes(), "units")), "parameters")
    figure = build_size_figure(paper.comparison, size, paper.width_cm, paper.first_scores if asked else {})
    return [figure] if figure else []


def tuned_value_figures(paper: PaperData) -> list[CurveFigure]:
    """Draw the trials' scores against their values."""
    return _draw_tuning(paper, "tuned_values")


def expected_best_figures(paper: PaperData) -> list[CurveFigure]:
    """Draw the best score against the number of trials."""
    return _draw_tuning(paper, "expected_best")


def _draw_tuning(paper: PaperData, kind: str) -> list[CurveFigure]:
    if not paper.searches:
        return []
    caveats = essential(describe_tuning(paper.searches.loaded, paper.searches.cells, paper.searches.names))
    figures = []
    for part in paper.tuning_figures[kind]:
        width = figure_inches(paper.width_cm, wide=part.panels > 2)
        figures.append(CurveFigure(part.draw(width), [*part.notes, *caveats], part.numbers))
    return figures
