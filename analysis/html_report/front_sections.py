"""The report's sections on the score against a model's cost: Pareto fronts, and the levels of sparse runs."""

from collections.abc import Iterator
from dataclasses import replace
from functools import partial

from structlearn.analysis import formatting, grouping
from structlearn.analysis.compare.comparable_runs import ComparableRuns
from structlearn.analysis.compare.pareto_fronts import front_figure, front_table
from structlearn.analysis.compare.run_sizes import split_by_size
from structlearn.analysis.html_report.report_data import ReportData, Section
from structlearn.analysis.paper.claims import claim_front
from structlearn.analysis.plots.drawing import metric_name
from structlearn.analysis.plots.sparsity_levels import MAX_LINES, level_figure, level_table
from structlearn.analysis.records.column_table import model_sizes
from structlearn.analysis.records.record_schema import VARIANT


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
    names = study.labels_in_color_order(task)
    draw = partial(front_figure, task, cost, names, title, axis, study.width, models=models)
    yield Section(title, caption, draw, table, shown)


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
