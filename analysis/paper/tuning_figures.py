"""The figures of a study's tuning: the score against each tuned value, and the best score against the trials."""

import json
import math
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from functools import partial
from typing import Any, Final, NamedTuple

import numpy as np
import pandas as pd
from matplotlib.axes import Axes
from matplotlib.figure import Figure
from matplotlib.ticker import MaxNLocator, NullFormatter, NullLocator

from structlearn.analysis.compare.expected_best import best_by_round, expected_best
from structlearn.analysis.grouping import is_number
from structlearn.analysis.logged_values import logged_column
from structlearn.analysis.metric_columns import ACCURACIES
from structlearn.analysis.paper.comparison import ROW, group_by_cell
from structlearn.analysis.paper.latex_floats import capitalize_first
from structlearn.analysis.paper.notes import Note
from structlearn.analysis.paper.planned_names import cell_name
from structlearn.analysis.paper.tuned_methods import TunedMethods
from structlearn.analysis.paper.tuning_notes import note_proxy
from structlearn.analysis.paper.wording import join_names, name_scores, note_loss
from structlearn.analysis.plots import drawing
from structlearn.analysis.plots.mean_curves import LegendStyles, line_styles
from structlearn.analysis.plots.panel_layout import add_panel_grid, make_figure
from structlearn.analysis.records.record_schema import VARIANT
from structlearn.analysis.records.sweep_files import TunedCell
from structlearn.analysis.style import LineStyle, figure_style, variant_style
from structlearn.analysis.what_ran import list_names

_MAX_PANELS: Final = 12  # of a figure; further panels make further figures
_MAX_LEGEND_ENTRIES: Final = 16  # with more lines, the legend names their variants
_MAX_TICKS: Final = 4
_FAR_WORSE: Final = 6  # a score is off its panel if it trails the good scores by this many times their range
_MIN_TRIALS_TO_CLIP: Final = 5  # with a score in a panel
_TIE: Final = 1e-4  # scores that differ by at most this fraction do not get an axis to themselves


class TuningFigure(NamedTuple):
    """A function that draws a figure at a width in inches; its notes, its numbers, and how many panels it has."""

    draw: Callable[[float], Figure]
    notes: list[Note]
    numbers: pd.DataFrame
    panels: int


@dataclass(frozen=True)
class _Panel:
    """The cells and the untuned scores of one column, by their rows. `score` is the objective's column of the runs."""

    column: str
    score: str
    high: bool
    cells: list[tuple[str, TunedCell]]
    untuned: dict[str, float]
    key: str = ""

    @property
    def scale(self) -> int:
        return 100 if self.score in ACCURACIES else 1


def build_tuning_figures(study: TunedMethods) -> dict[str, list[TuningFigure]]:
    """Return the figures by their kind. There are none before a trial has ended."""
    by_key, scored = [], []
    for panel in _find_panels(study):
        for key in dict.fromkeys(key for _, cell in panel.cells for key in cell.space):
            cells = [(row, cell) for row, cell in panel.cells if key in cell.space]
            by_key.append(replace(panel, key=key, cells=cells))
        cells = [(row, cell) for row, cell in panel.cells if cell.count("done")]
        if cells:
            scored.append(replace(panel, cells=cells))
    return {
        "tuned_values": [_value_figure(study, panels) for panels in _split_panels(by_key)],
        "expected_best": [_expected_figure(study, panels) for panels in _split_panels(scored)],
    }


def _find_panels(study: TunedMethods) -> list[_Panel]:
    """Return a panel for each column and objective."""
    found: dict[tuple[str, str, bool], list[tuple[str, TunedCell]]] = {}
    for method in study.methods:
        cell = method.cell
        if cell and cell.objective and cell.ended_trials:
            found.setdefault((method.column, cell.objective, cell.high), []).append((method.row, cell))
    panels = []
    for (column, objective, high), cells in found.items():
        others = [method for method in study.methods if method.column == column and not method.cell]
        if any(cell.proxy for _, cell in cells):  # scores of whole trainings cannot be compared with these trials
            others = []
        untuned = {method.row: method.scores.get(objective, math.nan) for method in others}
        panels.append(_Panel(column, logged_column(study.loaded.runs.columns, objective), high, cells, untuned))
    return panels


def _split_panels(panels: list[_Panel]) -> list[list[_Panel]]:
    return [panels[start : start + _MAX_PANELS] for start in range(0, len(panels), _MAX_PANELS)]


def _value_figure(study: TunedMethods, panels: list[_Panel]) -> TuningFigure:
    rows = []
    for panel in panels:
        for row, cell in panel.cells:
            for number, trial in enumerate(cell.trials, 1):
                value = trial.setting[panel.key]
                rows.append(
                    {"setting": row, "column": panel.column, "trial": number, "key": panel.key}
                    | {"value": value if isinstance(value, str) else json.dumps(value), "state": trial.state}
                    | {"objective": panel.score, "score": trial.score, "winner": trial is cell.winner}
                    | {"runs": " ".join(trial.runs), "round": trial.round}
                )
    cells = [cell for panel in panels for _, cell in panel.cells]
    title = f"{capitalize_first(_name_scores(panels))} of each trial against the tuned hyperparameters."
    notes = [Note.legend(title), Note.legend("Rings mark the chosen values.")]
    if any(cell.count("diverged") for cell in cells):
        notes.append(Note.legend("Crosses mark trials that diverged."))
    if any(_limits_without_outliers(panel) for panel in panels):
        notes.append(Note.legend("Hollow triangles mark trials whose score is off the scale."))
    of_several = [(panel.key, cell) for panel in panels for _, cell in panel.cells if len(cell.space) > 1]
    if any(key not in cell.climbed_keys for key, cell in of_several):
        notes.append(Note.legend("In a grid search, lines follow the best trial at each value."))
    if any(key in cell.climbed_keys for key, cell in of_several):
        notes.append(Note.legend("In a local search, lines join the trials whose other values are the chosen ones."))
    notes += _describe_panels(study, panels)
    draw = partial(_draw_panels, study, panels, partial(_draw_values, study))
    return TuningFigure(draw, notes, pd.DataFrame(rows), len(panels))


def _expected_figure(study: TunedMethods, panels: list[_Panel]) -> TuningFigure:
    rows = []
    for panel in panels:
        place: dict[Any, Any] = {"column": panel.column, "objective": panel.score}
        for row, cell in panel.cells:
            rows += [{"setting": row, **place} | point for point in _best_scores(cell).to_dict("records")]
        rows += [{"setting": row, **place, "trials": 0, "expected": score} for row, score in panel.untuned.items()]
    columns = ["setting", "column", "objective", "trials", "expected", "std"]
    climbs = [row for panel in panels for row, cell in panel.cells if cell.climbed_keys]
    drawn = [cell for panel in panels for _, cell in panel.cells if not cell.climbed_keys]
    notes = []
    if drawn:
        text = f"Expected best {_name_scores(panels)} against the number of trials, which are drawn with replacement"
        notes.append(Note.legend(f"{text} (Dodge et al. 2019)."))
    if any(cell.count("diverged") for cell in drawn):
        notes.append(Note.legend("A trial that diverged counts as the worst one of its method."))
    if climbs:
        columns += ["round", "best_so_far"]
        if not drawn:
            notes.append(Note.legend(f"Best {_name_scores(panels)} so far against the number of trials."))
        subject = f"For {join_names(climbs, too_many='some methods')}, the" if drawn else "Each"
        notes.append(Note.legend(f"{subject} line follows a single local search, and is not an expected value."))
    notes += _describe_panels(study, panels)
    numbers = pd.DataFrame(rows, columns=columns)
    return TuningFigure(partial(_draw_panels, study, panels, _draw_expected), notes, numbers, len(panels))


def _best_scores(cell: TunedCell) -> pd.DataFrame:
    """Return the points of a cell's curve: `expected` and `std`, or for a climb `best_so_far` after each `round`."""
    scores = [trial.score for trial in cell.ended_trials]
    if cell.climbed_keys:
        return best_by_round(scores, [trial.round for trial in cell.ended_trials], high=cell.high)
    means, deviations = expected_best(scores, high=cell.high)
    return pd.DataFrame({"trials": np.arange(1, len(scores) + 1), "expected": means, "std": deviations})


def _name_scores(panels: Sequence[_Panel]) -> str:
    return name_scores((panel.score for panel in panels), "or")


def _describe_panels(study: TunedMethods, panels: Sequence[_Panel]) -> list[Note]:
    """Return the sentences that both kinds of figure share."""
    untuned = {cell_name(row, panel.column): score for panel in panels for row, score in panel.untuned.items()}
    lacking = [name for name, score in untuned.items() if not math.isfinite(score)]
    sentences = note_proxy([cell for panel in panels for _, cell in panel.cells])
    if len(lacking) < len(untuned):
        sentences.append(Note.legend("Horizontal lines show the means of untuned methods."))
    if lacking:
        sentences.append(Note.detail(f"Untuned methods without a score to draw beside trials: {list_names(lacking)}."))
    if any(len(cell.ended_trials) < len(cell.trials) for cell in study.cells):
        sentences.append(Note.legend("Unfinished trials are left out."))
    if any(panel.score in drawing.LOSS_TITLES for panel in panels):
        sentences.append(note_loss(group_by_cell(study.runs)))
    return sentences


def _draw_panels(
    study: TunedMethods,
    panels: Sequence[_Panel],
    draw_cells: Callable[[Axes, _Panel, dict[str, LineStyle]], None],
    width: float,
) -> Figure:
    """Draw what both kinds of figure share: the untuned methods, the y axes and the legend."""
    labels, styles = _legend_labels_and_styles(study)
    drawn: dict[str, LineStyle] = {}
    with figure_style():
        figure = make_figure(width, 0)
        abreast = _panels_abreast(panels, width)
        grid = [axes for row in add_panel_grid(figure, len(panels), abreast, 1.7) for axes in row]
        for axes, panel in zip(grid, panels, strict=True):
            for row, score in panel.untuned.items():
                if math.isfinite(score):
                    style = drawn[row] = replace(styles[row], marker="")
                    axes.axhline(panel.scale * score, color=style.colour, linestyle=style.dash, linewidth=1, label=row)
            draw_cells(axes, panel, styles)
            drawn |= {row: styles[row] for row, _ in panel.cells}
            axes.set_ylabel(drawing.escape_math(drawing.metric_title(panel.score)))
            axes.set_title(drawing.escape_math(panel.column), loc="left")
        legend = {labels[row]: drawn[row] for row in labels if row in drawn}
        drawing.draw_legend(figure, None, LegendStyles({}, list(legend.items())), grid)
    return figure


def _panels_abreast(panels: Sequence[_Panel], width: float) -> int:
    """Return the panels in a row of the figure, so that each data set has its own row if it fits."""
    if width < 5:
        return 1 if len(panels) <= 3 else 2
    keys = sum(panel.column == panels[0].column for panel in panels)
    return 4 if keys == 4 else 2 if keys == 2 and len(panels) <= 8 else 3


def _legend_labels_and_styles(study: TunedMethods) -> tuple[dict[str, str], dict[str, LineStyle]]:
    """Return each row's entry in the legend, and its style."""
    rows = study.runs.drop_duplicates(ROW)
    entries = rows[ROW].tolist()
    if len(rows) > _MAX_LEGEND_ENTRIES and VARIANT in rows:
        entries = [study.names.value(VARIANT, variant) for variant in rows[VARIANT]]
    labels, styles = dict(zip(rows[ROW], entries, strict=True)), line_styles(rows.assign(group=entries))
    for method in study.methods:
        if method.row not in labels:  # none of its runs has a record
            labels[method.row], styles[method.row] = method.row, variant_style(len(styles))
    return labels, {row: styles[entry] for row, entry in labels.items()}


def _draw_expected(axes: Axes, panel: _Panel, styles: dict[str, LineStyle]) -> None:
    most, scores = 1, list(panel.untuned.values())
    for row, cell in panel.cells:
        curve, style = _best_scores(cell), styles[row]
        best = curve["best_so_far" if cell.climbed_keys else "expected"]
        (line,) = axes.plot(curve["trials"], panel.scale * best, color=style.colour, label=row)
        line.set(linestyle=style.dash, marker=style.marker, markevery=max(1, len(best) // 8))
        if cell.climbed_keys:
            line.set(drawstyle="steps-post", marker=style.marker or "o", markevery=1)
        most = max(most, len(cell.ended_trials))
        scores += best.dropna().tolist()
    if drawing.needs_log_scale(pd.DataFrame({panel.score: scores})):
        axes.set_yscale("log")
    if most > 100:
        axes.set_xscale("log")
    else:
        axes.xaxis.set_major_locator(MaxNLocator(8, integer=True, min_n_ticks=1, steps=[1, 2, 5, 10]))
    axes.set_xlabel("trials")


def _draw_values(study: TunedMethods, axes: Axes, panel: _Panel, styles: dict[str, LineStyle]) -> None:
    position_of, is_numeric = _format_value_axis(study, axes, panel)
    limits = _limits_without_outliers(panel)
    for row, cell in panel.cells:
        style, trials = styles[row], cell.ended_trials
        x = np.array([position_of(trial.setting[panel.key]) for trial in trials])
        y = panel.scale * np.array([trial.score for trial in trials])
        axes.plot(x, y, color=style.colour, marker=style.marker, linestyle="none", label=row, zorder=3)
        joined = _joined_trials(cell, panel.key)
        if is_numeric and joined.any():
            best = pd.Series(y[joined]).groupby(x[joined]).agg("max" if panel.high else "min")
            if limits:
                best = best.clip(*limits)
            axes.plot(best.index, best.to_numpy(), color=style.colour, linestyle=style.dash, linewidth=1)
        hollow: dict[str, Any] = {"color": style.colour, "fillstyle": "none", "clip_on": False, "zorder": 4}
        won = np.array([trial is cell.winner for trial in trials])
        if won.any():
            axes.plot(x[won], y[won], "o", markersize=8, **hollow)
        marks = {"x": np.isnan(y)}
        if limits:
            marks["v" if panel.high else "^"] = (y < limits[0]) | (y > limits[1])
        for marker, marked in marks.items():
            if marked.any():
                border = np.full(marked.sum(), 0 if panel.high else 1)
                axes.plot(x[marked], border, marker, markersize=5, transform=axes.get_xaxis_transform(), **hollow)
    axes.margins(0.08, 0.1)
    if limits:
        axes.set_ylim(*limits)


def _joined_trials(cell: TunedCell, key: str) -> np.ndarray:
    """Return a mask of the ended trials whose best scores a line joins."""
    trials = cell.ended_trials
    if key not in cell.climbed_keys or not cell.count("done"):
        return np.full(len(trials), len(cell.space) == 1 or isinstance(cell.space[key], list))
    # A climb tries each value with different others, so the best score at each value would zigzag.
    scores = [trial.score for trial in trials]
    best = cell.winner or trials[np.nanargmax(scores) if cell.high else np.nanargmin(scores)]
    return np.array([trial.setting | {key: None} == best.setting | {key: None} for trial in trials])


def _format_value_axis(study: TunedMethods, axes: Axes, panel: _Panel) -> tuple[Callable[[Any], float], bool]:
    """Format the x axis; return the function from a value to its position, and whether all values are numbers."""
    values = [trial.setting[panel.key] for _, cell in panel.cells for trial in cell.ended_trials]
    spaces = [cell.space[panel.key] for _, cell in panel.cells]
    axes.set_xlabel(drawing.escape_math(drawing.wrap_label(study.key_label(panel.key), 36)))
    if not all(map(is_number, values)):
        texts = list(dict.fromkeys(study.value_label(panel.key, value) for value in values))
        labels = [drawing.escape_math(drawing.wrap_label(text, 20)) for text in texts]
        slant: dict[str, Any] = {"rotation": 40, "ha": "right"} if len(texts) * max(map(len, texts)) > 24 else {}
        axes.set_xticks(range(len(texts)), labels, **slant)
        axes.set_xlim(-0.5, len(texts) - 0.5)
        return lambda value: texts.index(study.value_label(panel.key, value)), False
    distinct = np.unique(values)
    is_climbed = any(panel.key in cell.climbed_keys for _, cell in panel.cells)
    if is_climbed and _approaches_one(distinct):
        axes.set_xscale("logit")
        ticks = distinct[np.unique(np.linspace(0, len(distinct) - 1, 3).round().astype(int))].tolist()
        axes.set_xticks(ticks, [f"{value:g}" for value in ticks])
        axes.xaxis.set_minor_locator(NullLocator())
    elif _is_logarithmic(distinct, spaces):
        if distinct[0] > 0:
            axes.set_xscale("log")
        else:  # such as weight decays from 0
            axes.set_xscale("symlog", linthresh=distinct[1])
        axes.xaxis.set_minor_formatter(NullFormatter())
        if len(distinct) <= _MAX_TICKS and distinct[-1] < 100 * distinct[0] and isinstance(spaces[0], list):
            axes.set_xticks(distinct, [f"{value:.3g}" for value in distinct])
        elif distinct[-1] < 100 * distinct[0]:  # there may be a single power of ten, or none
            ticks = sorted({float(f"{value:.1g}") for value in np.geomspace(distinct[0], distinct[-1], 3)})
            axes.set_xticks(ticks, [f"{value:g}" for value in ticks])
    else:
        axes.xaxis.set_major_locator(MaxNLocator(4, integer=distinct.dtype.kind == "i"))
    return float, True


def _approaches_one(distinct: np.ndarray) -> bool:
    """Return whether sorted numbers differ by larger factors in their distance from 1 than from 0, as momentums do."""
    low, high = distinct[0], distinct[-1]
    return bool(0 < low < high < 1 and (1 - low) / (1 - high) > high / low)


def _is_logarithmic(distinct: np.ndarray, spaces: Sequence[Any]) -> bool:
    """Return whether sorted numbers were chosen on a log scale, span decades, or are spaced more evenly on one."""
    positive = distinct[distinct > 0]
    if distinct[0] < 0 or len(positive) < 2 or positive[-1] < 4 * positive[0]:
        return False
    distributions = [name for space in spaces if isinstance(space, dict) for name in space]
    if distributions:
        return any("log" in name or name == "climb" for name in distributions)
    if positive[-1] >= 100 * positive[0]:
        return True
    logs = np.log(positive)
    return bool(np.diff(logs).max() / np.ptp(logs) <= np.diff(positive).max() / np.ptp(positive))


def _limits_without_outliers(panel: _Panel) -> tuple[float, float] | None:
    """Return the limits of the y axis, if some trials are so bad that they would flatten all others."""
    factor = panel.scale if panel.high else -panel.scale
    gains = [factor * np.array([trial.score for trial in cell.trials]) for _, cell in panel.cells if cell.count("done")]
    if sum(np.isfinite(scores).sum() for scores in gains) < _MIN_TRIALS_TO_CLIP:
        return None
    marked = [*panel.untuned.values(), *(cell.winner.score for _, cell in panel.cells if cell.winner)]
    shown = np.concatenate([*gains, factor * np.array(marked)])
    shown = shown[np.isfinite(shown)]
    medians = [np.nanquantile(scores, 0.5, method="higher") for scores in gains]
    least, best = np.nanmin([*medians, *(factor * score for score in marked)]), shown.max()
    worst = shown[shown >= least - _FAR_WORSE * (best - least)].min()
    if worst == shown.min() or math.isclose(worst, best, rel_tol=_TIE):
        return None
    low, high = worst - 0.2 * (best - worst), best + 0.1 * (best - worst)
    return (low, high) if panel.high else (-high, -low)
