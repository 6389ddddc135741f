"""The report's sections on what else runs have measured: widths, smoothness, gradient noise and time."""

from collections.abc import Iterator
from functools import partial

from structlearn.analysis import grouping
from structlearn.analysis.compare import noise_scale
from structlearn.analysis.compare.comparable_runs import ComparableRuns
from structlearn.analysis.first_training import has_first_training
from structlearn.analysis.html_report.report_data import ReportData, Section, rows_of_task
from structlearn.analysis.plots.layer_widths import MAX_PANELS, layer_widths
from structlearn.analysis.plots.smoothness_bands import MAX_BANDS, smoothness_figure
from structlearn.analysis.plots.time_profile import folds, time_profile
from structlearn.analysis.records.record_schema import VARIANT


def width_sections(study: ReportData, task: ComparableRuns) -> Iterator[Section]:
    """Yield the layers' widths during training."""
    structure = rows_of_task(study.records.structure, task)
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


def smoothness_sections(study: ReportData, task: ComparableRuns) -> Iterator[Section]:
    """Yield the loss along the gradient."""
    if len(rows := task.runs.filter(["run", "group", VARIANT]).merge(rows_of_task(study.records.smoothness, task))):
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
    if len(profile := rows_of_task(study.records.profile, task)):
        caption = "Time in each phase on rank 0, over all epochs."
        if folds(task.runs[task.runs["run"].isin(profile["run"])]):
            caption += " Each bar is the mean over the finished runs of a setting."
        if has_first_training(task.runs):
            caption += " The training of a model from which a run starts is not included; the list of runs adds it."
        title = f"{task.name}: where the time went"
        yield Section(title, caption, partial(time_profile, profile, task.runs, title=title, width=study.width))
