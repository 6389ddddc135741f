"""Build the report's sections with figures. A section appears only if the runs have data for it.

``structlearn/arguments/figure_table.py`` lists the sections, and names their builders in this module.
"""

from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import cached_property, partial
from typing import Final

import pandas as pd
from matplotlib.figure import Figure

from structlearn.analysis import formatting, grouping
from structlearn.analysis.compare import noise_scale, paired_differences
from structlearn.analysis.compare.comparable_runs import ComparableRuns, describe_unranked, split_by_task
from structlearn.analysis.compare.importance import is_continuous
from structlearn.analysis.compare.pareto_fronts import front_figure, front_table
from structlearn.analysis.compare.run_sizes import split_by_size
from structlearn.analysis.compare.rung_scores import format_rung_table, rung_table
from structlearn.analysis.compare.search_results import SearchResults, collect_search_results, effect_figure
from structlearn.analysis.compare.training_costs import against_cost
from structlearn.analysis.first_training import FIRST_TRAINING_NOTE, WITH_FIRST_TRAINING, has_first_training
from structlearn.analysis.load import Records
from structlearn.analysis.metric_columns import (
    higher_is_better,
    logged_modes,
    metric_columns,
    series_columns,
)
from structlearn.analysis.paper.baseline.columns import BaselineColumn
from structlearn.analysis.paper.baseline.difference_table import claim_differences
from structlearn.analysis.paper.baseline.tables import BaselineTables, compare_with_baseline
from structlearn.analysis.paper.claims import Claim, claim_curves, claim_front, describe_doubts, leads_of_best
from structlearn.analysis.paper.comparison import ROW, Comparison, compare_records
from structlearn.analysis.paper.consensus_notes import describe_consensus
from structlearn.analysis.paper.notes import compose_caption
from structlearn.analysis.paper.score_table import build_table
from structlearn.analysis.paper.scored_samples import describe_fixed_samples
from structlearn.analysis.paper.text_table import ScoreTable
from structlearn.analysis.plots.drawing import ACCURACY_TITLES, metric_name
from structlearn.analysis.plots.layer_widths import MAX_PANELS, layer_widths
from structlearn.analysis.plots.learning_curves import cost_curves, learning_curves, measured, step_columns, step_curves
from structlearn.analysis.plots.mean_curves import curve_notes, list_curve_points
from structlearn.analysis.plots.smoothness_bands import MAX_BANDS, smoothness_figure
from structlearn.analysis.plots.sparsity_levels import MAX_LINES, level_figure, level_table
from structlearn.analysis.plots.spikes import describe_spikes, mark_peaks
from structlearn.analysis.plots.time_profile import folds, time_profile
from structlearn.analysis.rank_models import CONSENSUS_DISTANCE, consensus_points, find_undrawn_runs
from structlearn.analysis.records.column_table import COLUMNS, model_sizes
from structlearn.analysis.records.record_schema import VARIANT
from structlearn.analysis.report_options import OptionError, ReportOptions, unknown_value_error
from structlearn.analysis.run_costs import Table, spent
from structlearn.analysis.setting_labels import SettingLabels
from structlearn.analysis.style import PAGE_WIDTH
from structlearn.analysis.table_writers import TextTable
from structlearn.analysis.what_ran import common_axis, describe_loss, is_script
from structlearn.arguments.figure_table import FIGURE_NAMES, OUTPUTS, find_output

_MAX_FIGURES_PER_KIND: Final = 8  # figures of one kind; further data sets and devices have only their tables
_MAX_METRIC_PANELS: Final = 12  # in the learning curves, unless --panel chooses
FURTHER_DOUBTS: Final = "The top of the page lists further limitations."
_STEP_PANELS: Final = ("loss", "gradient_norm")


@dataclass(frozen=True)
class Section:
    """A figure, a table, or both.

    Attributes:
        title: The heading.
        caption: How to read the section.
        draw: Creates the figure.
        numbers: The table as written to its CSV file.
        shown: The table formatted for display.
        repeats: The title of a section that shows nearly the same. The page folds this one below it.
        text: A table that is formatted already, in place of `shown`.
        details: What a paper's appendix would say of it. The page folds these sentences.
    """

    title: str
    caption: str
    draw: Callable[[], Figure] | None = None
    numbers: pd.DataFrame | None = None
    shown: pd.DataFrame | None = None
    repeats: str = ""
    text: TextTable | None = None
    details: Sequence[str] = ()


@dataclass(frozen=True)
class ReportData:
    """The records and labels from `arrange_records`, the options that produced them, and all `loaded` records."""

    records: Records
    names: SettingLabels
    options: ReportOptions
    loaded: Records | None = None
    compared: Comparison | None = None

    @classmethod
    def of(cls, comparison: Comparison) -> ReportData:
        """Return the data for the report of a comparison."""
        return cls(comparison.records, comparison.names, comparison.options, comparison.loaded, comparison)

    @cached_property
    def comparison(self) -> Comparison:
        """The comparison that `paper` makes with the same options."""
        return self.compared or compare_records(self.loaded or self.records, self.records, self.names, self.options)

    @cached_property
    def results(self) -> ScoreTable | None:
        """The comparison's table of scores; None unless a run has finished with a score."""
        finished = self.comparison.finished
        has_default = any(finished[task.tested].notna().any() for task in self.columns)
        if has_default or (self.options.score and len(finished)):
            return build_table(self.comparison, self.options.score)
        return None

    @cached_property
    def against_baseline(self) -> BaselineTables:
        """The comparison's differences and speed-ups."""
        if self.results is None:
            return BaselineTables()
        return compare_with_baseline(self.comparison, self.results, self.options.baseline, or_best=True)

    @property
    def columns(self) -> list[ComparableRuns]:
        """The runs of each column of the comparison. Only these are ranked, and compared with a baseline."""
        return list(self.comparison.tasks.values())

    @cached_property
    def tasks(self) -> list[ComparableRuns]:
        """The runs that share a figure: a column, or all sizes and lengths of a ladder on one data set."""
        if not self.comparison.is_ladder:
            return self.columns
        return split_by_task(self.comparison.records.runs, replace(self.names, size_keys=(), length_key=""))

    def columns_of(self, task: ComparableRuns) -> list[str]:
        """Return the labels of a task's columns."""
        return [column.label for column in self.columns if column.runs["run"].isin(task.runs["run"]).any()]

    def name_doubts(self, *claims: Claim) -> str:
        """Return a caption's sentences on the doubts that may favor a leader of some claims."""
        return compose_caption(describe_doubts(self.comparison, claims), FURTHER_DOUBTS)

    def claim_best(self, task: ComparableRuns) -> list[Claim]:
        """Return the claims that the first setting by validation is the best, in each column of a task."""
        return [
            Claim(label, task.tested, leads=leads_of_best(self.comparison, label)) for label in self.columns_of(task)
        ]

    @cached_property
    def searches(self) -> dict[str, SearchResults]:
        """The settings and scores of each task, by its name."""
        return {task.name: collect_search_results(task, self.records.epochs, self.names) for task in self.tasks}

    @property
    def width(self) -> float:
        """The width of figures in inches."""
        return self.options.width / 2.54 if self.options.width else PAGE_WIDTH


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
    known += step_columns(_recorded_steps(records, records.runs)) if options.panel else []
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


def _sections_of_kind(study: ReportData, kind: str) -> list[Section]:
    """Return a kind of section for each task. Raises OptionError if `--x` or `--baseline` leaves nothing to show."""
    options, make = study.options, globals()[find_output("report", kind).builder]
    tasks = study.columns if kind == "differences" else study.tasks
    made = [_with_score_notes(study, section, kind, task) for task in tasks for section in make(study, task)]
    if kind == "learning_curves" and options.x and made and not any(section.draw for section in made):
        raise OptionError(f"--x {options.x}: nothing to draw; it needs {COLUMNS[options.x].needs}")
    if kind == "differences":  # each task's first score keeps the number of its task
        made += [section for task in tasks for section in difference_sections(study, task, slice(1, None))]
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


def rung_sections(study: ReportData, task: ComparableRuns) -> Iterator[Section]:
    """Yield the scores at the rungs of halving."""
    if grouping.rung_epochs(task.runs) and len(table := rung_table(task, study.records.epochs)):
        caption = (
            f"{metric_name(task.chosen_by, capital=True)}{' (%)' * task.in_percent} after the same number of epochs;"
            f" {formatting.describe_spread(table['runs'])}. Halving has paused"
            f" {grouping.is_paused_at_rung(task.runs).sum()} of {len(task.runs)} runs."
            " They are in no final result, difference or front."
        )
        yield Section(
            f"{task.name}: at the rungs of halving", caption, None, table, format_rung_table(table, task.chosen_by)
        )


def difference_sections(study: ReportData, task: ComparableRuns, scores: slice = slice(1)) -> Iterator[Section]:
    """Yield a task's part of the differences of `paper`, for some of its scores."""
    found, asked = study.against_baseline, study.options.baseline
    column = next((column for column in found.baselines if column.label == task.label), None)
    if column is None and asked and not scores.start:
        yield Section(f"{task.name}: differences", f"No finished setting has {' and '.join(asked)}.")
    if column is None or "differences" not in found.tables:
        return
    numbers = found.tables["differences"].numbers
    for score, cells in list(numbers[numbers["column"] == task.label].groupby("score", sort=False))[scores]:
        if asked or (cells["seeds"] > 1).any():
            yield _difference_section(study, task, column, str(score), cells)


def _difference_section(
    study: ReportData, task: ComparableRuns, column: BaselineColumn, score: str, cells: pd.DataFrame
) -> Section:
    shown = study.comparison.finished.loc[column.runs.index.intersection(study.comparison.finished.index)]
    setting_of = dict(zip(shown[ROW], shown["group"], strict=True))
    baseline, high = setting_of[column.baseline], higher_is_better(task.runs, score)
    named = cells.assign(group=cells["setting"].map(setting_of), baseline=baseline, measure=score)
    table = paired_differences.add_verdicts(named, high=high)
    why = f", the best of {column.candidates} by {metric_name(task.chosen_by)}" if column.candidates > 1 else ""
    unit = " in percentage points" * (score in ACCURACY_TITLES)
    count = len(study.against_baseline.tables["differences"].numbers)
    correction = f" A verdict holds at 5 % after Holm's correction for {count} comparisons." if count > 1 else ""
    fixed = "".join(f" {text}" for text in describe_fixed_samples(study.comparison.loaded, [(shown, score)]))
    caption = (
        f"{metric_name(score, capital=True)}{unit}, each setting minus the baseline ({baseline}{why}), paired by seed:"
        f" mean and Student's 95 % interval.{fixed}{correction} An interval that includes zero does not mean equal:"
        f" with few seeds, even a large gap has one. {study.name_doubts(claim_differences(column, score, cells))}"
    )
    title = f"{task.name}: difference from {baseline}"
    if study.comparison.is_ladder:  # the name of a setting would repeat the size and the length
        title = f"{task.label}: difference from {column.baseline}"
    compared = set(table["group"])
    best = [group for group in (*task.ranked.index, *task.unranked) if group in compared][: paired_differences.MAX_ROWS]
    heading = title + (f"; the {len(best)} best of {len(table)} settings" if len(best) < len(table) else "")
    draw = partial(
        paired_differences.difference_figure, table[table["group"].isin(best)], heading, study.width, high=high
    )
    texts = paired_differences.format_differences(table)
    return Section(title, caption.strip(), draw if len(best) else None, table, texts)


def importance_sections(study: ReportData, task: ComparableRuns) -> Iterator[Section]:
    """Yield the keys' shares of the variance, if one matters or the search was random."""
    found, title = study.searches[task.name], f"{task.name}: which key matters"
    count, many = len(found.scores), [name for name in found.settings if is_continuous(found.settings[name].tolist())]
    table = found.effects
    expected = len(many) > 1 or "effects" in study.options.figure  # two drawn numbers: a random search
    if not expected and not (table["verdict"] == "matters").any():
        return
    if table["share"].isna().all():
        needs = find_output("report", "effects").needs
        yield Section(title, f"{count} settings are too few, or too alike, to tell. It takes {needs}.")
        return
    basis = f"{count} settings, ranked by {metric_name(found.measure)}" + (
        f" at epoch {found.epoch}" if found.epoch else ""
    )
    caption = (
        f"{basis}. A key's share is the part of the variance of the ranks that it explains by itself, within the range"
        " that was searched. The rest is due to keys that act together, and to chance. Runs that failed to learn count."
        " Shares are estimates without an interval; with a few dozen settings they can be off by 20 points or more."
    )
    percent = (100 * table["share"]).map("{:.0f}".format).where(table["share"].notna(), formatting.MISSING)
    shown = table[["key"]].assign(explained=percent, verdict=table["verdict"])
    yield Section(title, caption, partial(effect_figure, found, f"{title}; {basis}", study.width), table, shown)


def _pareto_sections(
    study: ReportData, task: ComparableRuns, cost: str, what: str, axis: str, note: str = ""
) -> Iterator[Section]:
    # Only the last size of a run is timed.
    models = split_by_size(task.runs, study.records) if cost in model_sizes() else task.runs
    table = front_table(task, cost, models=models)
    if table[cost].nunique() < 2:
        return
    title = f"{task.name}: {task.score_name} against {what}"
    caption = (
        f"The table has the Pareto front of {len(table)} settings: no other is as cheap and has a better"
        f" {metric_name(task.chosen_by)}; {formatting.describe_spread(table['seeds'])}.{note}"
        f" {study.name_doubts(*claim_front(study.comparison, task.tested, models, table))}"
    ).strip()
    shown = table[table["front"]].drop(columns="front").sort_values(cost, kind="stable")
    names = _labels_in_color_order(study, task)
    draw = partial(front_figure, task, cost, names, title, axis, study.width, models=models)
    yield Section(title, caption, draw, table, shown)


def flop_sections(study: ReportData, task: ComparableRuns) -> Iterator[Section]:
    """Yield the front by FLOPs."""
    return _pareto_sections(study, task, "flops", "FLOPs", "FLOPs for one sample")


def size_sections(study: ReportData, task: ComparableRuns) -> Iterator[Section]:
    """Yield the front by parameters. It is folded if that by FLOPs has the same settings, unless it was asked for."""

    def settings(section: Section) -> list[str]:
        return [] if section.shown is None else section.shown["group"].tolist()

    by_flops = next(flop_sections(study, task), None)
    for by_size in _pareto_sections(study, task, "parameters", "size", "parameters"):
        if by_flops and settings(by_flops) == settings(by_size) and "pareto_size" not in study.options.figure:
            yield replace(by_size, repeats=by_flops.title)
        else:
            yield by_size


def sample_time_sections(study: ReportData, task: ComparableRuns) -> Iterator[Section]:
    """Yield the fronts by the time for one sample."""
    return _latency_sections(study, task, "inference_ms")


def batch_time_sections(study: ReportData, task: ComparableRuns) -> Iterator[Section]:
    """Yield the fronts by the time for a batch."""
    return _latency_sections(study, task, "inference_batch_ms")


def _latency_sections(study: ReportData, task: ComparableRuns, cost: str) -> Iterator[Section]:
    """Yield a front for each device and batch size."""
    runs = task.runs[grouping.is_averaged(task.runs)]
    timed = runs[runs[cost].notna()]
    batches = timed["inference_batch"] if cost == "inference_batch_ms" else timed[cost] * 0 + 1
    for (device, batch), device_runs in timed.groupby(["inference_device", batches]):
        if device_runs["parameters"].nunique() < 2 and not any(
            key.startswith("config.model.") for key in grouping.differing_columns(device_runs)
        ):
            continue  # one network, whose times differ by chance
        samples = "one sample" if batch == 1 else f"{batch:.0f} samples"
        absent = f" {len(runs) - len(device_runs)} of {len(runs)} finished runs have no such time." * (
            len(device_runs) < len(runs)
        )
        what, axis = f"time for {samples} on {device}", f"inference time for {samples} (ms)"
        yield from _pareto_sections(study, replace(task, runs=device_runs), cost, what, axis, absent)


def curve_sections(study: ReportData, task: ComparableRuns) -> Iterator[Section]:
    """Yield the learning curves. Against a cost, they come without and with the first training, if there was one."""
    yield from _draw_curves(study, task, with_first_training=False)
    if study.options.x and has_first_training(task.runs):
        for section in _draw_curves(study, task, with_first_training=True):
            yield replace(section, caption=f"{section.caption} {FIRST_TRAINING_NOTE}")


def _draw_curves(study: ReportData, task: ComparableRuns, *, with_first_training: bool) -> Iterator[Section]:
    """Yield the curves by epoch, and those that scripts have logged by step."""
    asked, surplus = study.options.panel, metric_columns(task.runs)[_MAX_METRIC_PANELS:]
    surplus += series_columns(task.runs)[_MAX_METRIC_PANELS:]
    tables: dict[Table, str] = {"epochs": "learning curves"}
    if logged_modes(task.runs):
        tables["steps"] = "learning curves by step"
    for table, subject in tables.items():
        rows = _rows_of_task(getattr(study.records, table), task)
        known = measured(rows, task.runs)
        panels = [name for name in asked or known if name in known and (asked or name not in surplus)]
        if panels:
            section = _curve_section(study, task, table, rows, panels, subject, with_first_training=with_first_training)
            yield section if asked else _name_other_panels(section, known, panels)


def step_sections(study: ReportData, task: ComparableRuns) -> Iterator[Section]:
    """Yield the loss and the gradient norm of the runs with `record.every_steps`, or the columns of `--panel`."""
    rows = _recorded_steps(study.records, task.runs)
    known, asked = step_columns(rows), study.options.panel
    panels = [name for name in asked or _STEP_PANELS if name in known]
    if panels:
        section = _curve_section(study, task, "steps", mark_peaks(rows, task.runs), panels, "step by step")
        yield (
            section if asked else _name_other_panels(section, [n for n in known if n not in {"step", "tokens"}], panels)
        )


def consensus_sections(study: ReportData, task: ComparableRuns) -> Iterator[Section]:
    """Yield the distance between the ranks' models, against `--x` or the runs' steps or tokens."""
    records, title = study.records, f"{task.name}: distance between the ranks"
    points = consensus_points(records, task.runs).dropna(subset=CONSENSUS_DISTANCE)
    if points.empty:
        return
    cost = study.options.x or ("tokens" if common_axis(records.sources, task.runs) == "tokens" else "steps")
    is_zero, has_changed = find_undrawn_runs(records, task.runs)
    runs = task.runs[~is_zero & ~has_changed]
    points, left_out = against_cost(runs, points, spent(records, "consensus", cost), cost)
    if points.empty:
        yield Section(title, " ".join(left_out))
        return
    uses: dict[str, Table] = dict.fromkeys(points["run"], "consensus")
    sentences = [
        *(note.text for note in describe_consensus(records, task.runs)),
        *left_out,
        *curve_notes(points, runs, [CONSENSUS_DISTANCE]),
        study.name_doubts(*(Claim(label, cost=cost, tables=uses) for label in study.columns_of(task))),
    ]
    draw = partial(
        cost_curves, points, runs, axis=COLUMNS[cost].axis, cost=cost, names=_labels_in_color_order(study, task),
        panels=[CONSENSUS_DISTANCE], title=title, width=study.width,
        styled_as=task.runs[task.runs["run"].isin([*records.epochs["run"].unique(), *uses])],
    )  # fmt: skip
    numbers = list_curve_points(points, runs, CONSENSUS_DISTANCE, cost)
    yield Section(title, " ".join(filter(None, sentences)), draw, numbers)


def _recorded_steps(records: Records, runs: pd.DataFrame) -> pd.DataFrame:
    """Return the rows of `Records.steps` of some runs, without those of scripts."""
    return records.steps[records.steps["run"].isin(runs.loc[~is_script(runs), "run"])]


def _name_other_panels(section: Section, known: list[str], panels: list[str]) -> Section:
    others = [name for name in known if name not in panels]
    if not others or section.draw is None:
        return section
    return replace(section, caption=f"{section.caption} --panel also draws {', '.join(others)}.")


def _curve_section(
    study: ReportData,
    task: ComparableRuns,
    table: Table,
    rows: pd.DataFrame,
    panels: list[str],
    subject: str,
    *,
    with_first_training: bool = False,
) -> Section:
    """Return the curves of a task's `rows` of a table, against `--x` or the runs' axis."""
    title, runs, notes = f"{task.name}: {subject}", task.runs, list[str]()
    if with_first_training:
        title += f", {WITH_FIRST_TRAINING}"
    axis = common_axis(study.records.sources, runs)
    cost = study.options.x or ("" if axis == "epochs" else axis)
    draw: Callable[..., Figure]
    if cost:
        costs = spent(study.records, table, cost)
        points, notes = against_cost(runs, rows, costs, cost, with_first_training=with_first_training)
        if points.empty:
            return Section(title, " ".join(notes))
        runs = runs[runs["run"].isin(points["run"].unique())]
        draw = partial(cost_curves, points, runs, axis=COLUMNS[cost].axis, cost=cost)
    elif table == "steps":
        points, draw = rows.assign(epoch=rows["step"]), partial(step_curves, rows, runs)
    else:
        points, draw = rows, partial(learning_curves, rows, runs)
    names, ranked = _labels_in_color_order(study, task), list(task.ranked.index)
    draw = partial(draw, names=names, panels=panels, ranked=ranked, title=title, width=study.width)
    notes += [*describe_spikes(points, panels), *curve_notes(points, runs, panels)]
    uses = dict.fromkeys(runs["run"], table)
    along = cost or table.removesuffix("s")
    claims = [claim_curves(study.comparison, label, task.chosen_by, along, uses) for label in study.columns_of(task)]
    unit = "logged step" if table == "steps" else "epoch" if axis == "epochs" else "evaluation"
    sentences = [curves_caption(task.runs, unit), *notes, study.name_doubts(*claims)]
    return Section(title, " ".join(filter(None, sentences)), draw)


def _labels_in_color_order(study: ReportData, task: ComparableRuns) -> SettingLabels:
    """Return the labels with their keys in order of priority for coloring: methods first, then by importance."""
    names, shares = study.names, study.searches[task.name].effects.set_index("key")["share"].dropna()
    if set(study.options.order) - {"best"}:
        return names
    keys = sorted(
        names.keys, key=lambda key: (key != VARIANT, not grouping.names_a_method(key), -shares.get(names.key(key), 0))
    )
    return replace(names, keys=keys)


def curves_caption(runs: pd.DataFrame, unit: str = "epoch") -> str:
    """Return the caption for the learning curves of these runs."""
    text = f"Values after each {unit}."
    frame = grouping.group_runs(runs)
    if frame.loc[grouping.is_averaged(frame), "group"].duplicated().any():
        text += " Finished runs that differ in the seed only are averaged; other runs are thin lines of their own."
    if grouping.is_paused_at_rung(runs).any():
        text += " A ring marks a run that halving has paused."
    if grouping.has_failed(runs).any():
        text += " A cross marks the end of a run that failed, diverged or stayed at chance."
    return text


def width_sections(study: ReportData, task: ComparableRuns) -> Iterator[Section]:
    """Yield the layers' widths during training."""
    structure = _rows_of_task(study.records.structure, task)
    cut = structure.loc[structure.groupby(["run", "layer"])["width"].diff().abs() > 0, "run"]
    changing = set(task.runs.loc[task.runs["run"].isin(cut), "group"])
    if not changing:
        return
    best = [group for group in dict.fromkeys([*task.ranked.index, *task.settings.index]) if group in changing]
    best = best[: MAX_PANELS if study.width > 5 else MAX_PANELS // 2]
    title = f"{task.name}: units of each layer"
    heading = title + (f"; the {len(best)} best of {len(changing)} settings" if len(best) < len(changing) else "")
    caption = (
        "Settings whose widths change: the mean over the finished runs, or one run where fewer than two have finished."
        " Layers that are cut together are one line, with the name of the first."
    )
    runs = task.runs[task.runs["group"].isin(best)]
    yield Section(title, caption, partial(layer_widths, structure, runs, title=heading, width=study.width))


def sparsity_sections(study: ReportData, task: ComparableRuns) -> Iterator[Section]:
    """Yield the score at each level of the sparse runs."""
    if not task.runs.loc[task.runs["state"] == "done", "run"].isin(study.records.sparsity["run"]).any():
        return
    tested = (
        task.tested.replace("_task_loss", "_loss") if task.score_name == "loss" else task.tested
    )  # each line shows the loss of its own runs
    table = level_table(study.records, task.runs, study.names, tested)
    title, lines = (
        f"{task.name}: {task.score_name} against the weights kept",
        table["line"].nunique(),
    )
    caption = (
        f"{metric_name(tested, capital=True)} at the epoch of the lowest validation loss, in each level"
        f" of a sparse run; the mean over {formatting.describe_seeds(table['seeds'])}. Runs that failed to learn count."
    )
    heading = title + (f"; the first {MAX_LINES} of {lines} settings" if lines > MAX_LINES else "")
    variants = task.runs.filter(["group", VARIANT]).drop_duplicates("group")
    draw = (
        partial(level_figure, table.merge(variants, how="left"), tested, heading, study.width)
        if table["kept"].min() < table["kept"].max()
        else None
    )
    yield Section(title, caption, draw, table, table[["line", "kept", "seeds", "parameters", tested, "step"]])


def smoothness_sections(study: ReportData, task: ComparableRuns) -> Iterator[Section]:
    """Yield the loss along the gradient."""
    if len(rows := task.runs.filter(["run", "group", VARIANT]).merge(_rows_of_task(study.records.smoothness, task))):
        title, count = f"{task.name}: smoothness along the gradient", rows["group"].nunique()
        caption = (
            "The loss of a step's batch, and the distance of its gradient from the step's own, after a step along that"
            " gradient; the median over the seeds. Narrow bands and a low third panel mean a smooth loss."
        )
        heading = title + (f"; the first {MAX_BANDS} of {count} settings" if count > MAX_BANDS else "")
        yield Section(title, caption, partial(smoothness_figure, rows, heading, study.width))


def noise_sections(study: ReportData, task: ComparableRuns) -> Iterator[Section]:
    """Yield the noise scale of the gradient."""
    if len(table := noise_scale.noise_table(study.records.noise, task.runs[~grouping.has_failed(task.runs)])):
        caption = (
            "The noise scale of the gradient over the whole training, with a nominal 95 % interval."
            " Below it, twice the ranks nearly halve the steps, if the learning rate follows the batch; at it, they"
            " save a quarter in theory. Useful ranks: the noise scale over the batch of one rank. It is a cautious"
            " estimate: with momentum, several times as many may still speed training up."
        )
        yield Section(
            f"{task.name}: how many ranks speed training up",
            caption,
            None,
            table,
            noise_scale.format_noise_table(table),
        )


def profile_sections(study: ReportData, task: ComparableRuns) -> Iterator[Section]:
    """Yield the time in each phase."""
    if len(profile := _rows_of_task(study.records.profile, task)):
        caption = "Time in each phase on rank 0, over all epochs."
        if folds(task.runs[task.runs["run"].isin(profile["run"])]):
            caption += " Each bar is the mean over the finished runs of a setting."
        if has_first_training(task.runs):
            caption += " The training of a model from which a run starts is not included; the list of runs adds it."
        title = f"{task.name}: where the time went"
        yield Section(title, caption, partial(time_profile, profile, task.runs, title=title, width=study.width))


def _rows_of_task(frame: pd.DataFrame, task: ComparableRuns) -> pd.DataFrame:
    return frame[frame["run"].isin(task.runs["run"])]
