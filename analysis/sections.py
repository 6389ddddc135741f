"""Build the report's sections with figures. A section appears only if the runs have data for it."""

from __future__ import annotations

from dataclasses import dataclass, replace
from functools import cached_property, partial
from typing import TYPE_CHECKING, Final

from structlearn.analysis import formats, groups, noise
from structlearn.analysis.compare import paired
from structlearn.analysis.compare.effects import SPARE, continuous
from structlearn.analysis.compare.fronts import front_figure, front_table
from structlearn.analysis.compare.rungs import rung_table, side_by_side
from structlearn.analysis.compare.search import Search, effect_figure, search
from structlearn.analysis.compare.tasks import Task, tasks
from structlearn.analysis.draw import words
from structlearn.analysis.figures import folds, learning_curves, measured, time_profile
from structlearn.analysis.levels import LINES, level_figure, level_table
from structlearn.analysis.options import FIGURES, OptionError, unknown
from structlearn.analysis.selection import matching
from structlearn.analysis.smoothness import BANDS, smoothness_figure
from structlearn.analysis.style import WIDTH
from structlearn.analysis.widths import PANELS, layer_widths

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

    import pandas as pd
    from matplotlib.figure import Figure

    from structlearn.analysis.load import Records
    from structlearn.analysis.names import Names
    from structlearn.analysis.options import Options

_ALIKE: Final = 8  # figures of one kind; further data sets and devices have only their tables


@dataclass(frozen=True)
class Section:
    """A figure, a table, or both.

    Attributes:
        title: The heading.
        caption: How to read the section.
        draw: Creates the figure.
        numbers: The table as written to its CSV file.
        shown: The table formatted for display.
    """

    title: str
    caption: str
    draw: Callable[[], Figure] | None = None
    numbers: pd.DataFrame | None = None
    shown: pd.DataFrame | None = None


@dataclass(frozen=True)
class Study:
    """The records and labels from `arrange_records`, and the options that produced them."""

    records: Records
    names: Names
    options: Options

    @cached_property
    def tasks(self) -> list[Task]:
        """The runs of each data set."""
        return tasks(self.records.runs, self.names)

    @cached_property
    def searches(self) -> dict[str, Search]:
        """The settings and scores of each task, by its name."""
        return {task.name: search(task, self.records.epochs, self.names) for task in self.tasks}

    @property
    def width(self) -> float:
        """The width of figures in inches."""
        return self.options.width / 2.54 if self.options.width else WIDTH


def sections(study: Study) -> dict[str, Section]:
    """Return the sections in order, keyed by their file names. Figures that were not requested are not drawn.

    Raises:
        OptionError: If a requested figure, panel or baseline is not available for these runs.
    """
    options = study.options
    known = measured(study.records.epochs)
    for panel in options.panel:
        if panel not in known:
            raise unknown("--panel: nothing to draw for these runs", panel, known or ["none, before the first epoch"])
    found = {}
    for kind in dict.fromkeys([*options.figure, "rungs", *FIGURES, "noise"]):
        make, needs = _KINDS[kind]
        made = [section for task in study.tasks for section in make(study, task)]
        if kind in options.figure and not any(section.draw for section in made):
            raise OptionError(f"--figure {kind}: nothing to draw; it needs {needs}")
        if kind == "differences" and options.baseline and all(section.numbers is None for section in made):
            raise OptionError("--baseline: no other setting has finished with the same seed and data; choose another")
        for place, section in enumerate(made, 1):
            wanted = kind in (options.figure or FIGURES) and place <= _ALIKE
            if wanted or section.numbers is not None:
                found[kind if place == 1 else f"{kind}_{place}"] = section if wanted else replace(section, draw=None)
    return found


def _rungs(study: Study, task: Task) -> Iterator[Section]:
    if groups.rungs(task.runs) and len(table := rung_table(task, study.records.epochs)):
        caption = (
            f"{words(task.chosen_by).capitalize()}{' (%)' * task.high} after the same number of epochs;"
            f" {formats.spread(table['runs'])}. Halving has paused {groups.paused(task.runs).sum()} of"
            f" {len(task.runs)} runs. They are in no final result, difference or front."
        )
        yield Section(
            f"{task.name}: at the rungs of halving", caption, None, table, side_by_side(table, task.chosen_by)
        )


def _differences(study: Study, task: Task) -> Iterator[Section]:
    runs, asked = study.records.runs, study.options.baseline
    candidates = task.ranked.index[task.ranked.index.isin(runs["group"][matching(runs, asked, "--baseline")])]
    if not len(candidates):
        if asked:
            yield Section(f"{task.name}: differences", f"No finished setting has {' and '.join(asked)}.")
        return
    baseline = candidates[0]
    table = paired.differences(task.runs, baseline, task.tested)
    if not (table["pairs"] > (0 if asked else 1)).any():
        return
    why = f", the best of {len(candidates)} by {words(task.chosen_by)}" if len(candidates) > 1 else ""
    caption = (
        f"{words(task.tested).capitalize()}{' in percentage points' * task.high}, each setting minus the baseline"
        f" ({baseline}{why}), paired by seed: mean and Student's 95 % interval, not corrected for the number of"
        " settings. Unclear does not mean equal."
    )
    title = f"{task.name}: difference from {baseline}"
    best = task.ranked.index[task.ranked.index.isin(table["group"])][: paired.ROWS]
    heading = title + (f"; the {len(best)} best of {len(table)} settings" if len(best) < len(table) else "")
    draw = partial(paired.difference_figure, table[table["group"].isin(best)], heading, study.width)
    yield Section(title, caption, draw if len(best) else None, table, paired.shown(table))


def _effects(study: Study, task: Task) -> Iterator[Section]:
    found, title = study.searches[task.name], f"{task.name}: which key matters"
    count, many = len(found.scores), [name for name in found.settings if continuous(found.settings[name].tolist())]
    table = found.effects
    expected = len(many) > 1 or "effects" in study.options.figure  # two drawn numbers: a random search
    if not expected and not (table["verdict"] == "matters").any():
        return
    if table["share"].isna().all():
        yield Section(title, f"{count} settings are too few, or too alike, to tell. It takes {_ENOUGH}.")
        return
    basis = f"{count} settings, ranked by {words(found.measure)}" + (f" at epoch {found.epoch}" if found.epoch else "")
    caption = (
        f"{basis}. A key's share is the part of the variance of the ranks that it explains by itself, within the range"
        " that was searched. The rest is due to keys that act together, and to chance. Runs that failed to learn count."
        " Shares are estimates without an interval; with a few dozen settings they can be off by 20 points or more."
    )
    percent = (100 * table["share"]).map("{:.0f}".format).where(table["share"].notna(), formats.MISSING)
    shown = table[["key"]].assign(explained=percent, verdict=table["verdict"])
    yield Section(title, caption, partial(effect_figure, found, f"{title}; {basis}", study.width), table, shown)


def _front(study: Study, task: Task, cost: str, what: str, axis: str, note: str = "") -> Iterator[Section]:
    table = front_table(task, cost)
    if table[cost].nunique() < 2:
        return
    title = f"{task.name}: {'accuracy' if task.high else 'loss'} against {what}"
    caption = (
        f"The table has the Pareto front of {len(table)} settings: no other is as cheap and has a better"
        f" {words(task.chosen_by)}; {formats.spread(table['seeds'])}.{note}"
    )
    shown = table[table["front"]].drop(columns="front").sort_values(cost, kind="stable")
    draw = partial(front_figure, task, cost, _colouring(study, task), title, axis, study.width)
    yield Section(title, caption, draw, table, shown)


def _times(study: Study, task: Task, cost: str) -> Iterator[Section]:
    """Yield a front for each device and batch size."""
    runs = task.runs[groups.finished(task.runs)]
    timed = runs[runs[cost].notna()]
    batches = timed["inference_batch"] if cost == "inference_batch_ms" else timed[cost] * 0 + 1
    for (device, batch), own in timed.groupby(["inference_device", batches]):
        if own["parameters"].nunique() < 2 and not any(
            key.startswith("config.model.") for key in groups.differing(own)
        ):
            continue  # one network, whose times differ by chance
        samples = "one sample" if batch == 1 else f"{batch:.0f} samples"
        absent = f" {len(runs) - len(own)} of {len(runs)} finished runs have no such time." * (len(own) < len(runs))
        what, axis = f"time for {samples} on {device}", f"inference time for {samples} (ms)"
        yield from _front(study, Task(task.name, own), cost, what, axis, absent)


def _curves(study: Study, task: Task) -> Iterator[Section]:
    epochs = _own(study.records.epochs, task)
    panels = [name for name in study.options.panel or measured(epochs) if name in measured(epochs)]
    if not panels:
        return
    title, ranked = f"{task.name}: learning curves", list(task.ranked.index)
    names = _colouring(study, task)
    draw = partial(
        learning_curves,
        epochs,
        task.runs,
        names=names,
        panels=panels,
        ranked=ranked,
        title=title,
        width=study.width,
    )
    yield Section(title, curves_caption(task.runs), draw)


def _colouring(study: Study, task: Task) -> Names:
    """Return the labels with their keys in order of priority for coloring: methods first, then by importance."""
    names, shares = study.names, study.searches[task.name].effects.set_index("key")["share"].dropna()
    if set(study.options.order) - {"best"}:
        return names
    keys = sorted(names.keys, key=lambda key: (not key.endswith(".name"), -shares.get(names.key(key), 0)))
    return replace(names, keys=keys)


def curves_caption(runs: pd.DataFrame) -> str:
    """Return the caption for the learning curves of these runs."""
    text = "Values after each epoch."
    frame = groups.grouped(runs)
    if frame.loc[groups.finished(frame), "group"].duplicated().any():
        text += " Finished runs that differ in the seed only are averaged; other runs are thin lines of their own."
    if groups.paused(runs).any():
        text += " A ring marks a run that halving has paused."
    if groups.broken(runs).any():
        text += " A cross marks the end of a run that failed, diverged or stayed at chance."
    return text


def _widths(study: Study, task: Task) -> Iterator[Section]:
    structure = _own(study.records.structure, task)
    cut = structure.loc[structure.groupby(["run", "layer"])["width"].diff().abs() > 0, "run"]
    changing = set(task.runs.loc[task.runs["run"].isin(cut), "group"])
    if not changing:
        return
    best = [group for group in dict.fromkeys([*task.ranked.index, *task.settings.index]) if group in changing]
    best = best[: PANELS if study.width > 5 else PANELS // 2]
    title = f"{task.name}: units of each layer"
    heading = title + (f"; the {len(best)} best of {len(changing)} settings" if len(best) < len(changing) else "")
    caption = (
        "Settings whose widths change: the mean over the finished runs, or one run where fewer than two have finished."
        " Layers that are cut together are one line, with the name of the first."
    )
    runs = task.runs[task.runs["group"].isin(best)]
    yield Section(title, caption, partial(layer_widths, structure, runs, title=heading, width=study.width))


def _sparsity(study: Study, task: Task) -> Iterator[Section]:
    if not task.runs.loc[task.runs["state"] == "done", "run"].isin(study.records.sparsity["run"]).any():
        return
    tested = task.tested.replace("task_", "")  # each line shows the loss of its own runs
    table = level_table(study.records, task.runs, study.names, tested)
    title, lines = (
        f"{task.name}: {'accuracy' if task.high else 'loss'} against the weights kept",
        table["line"].nunique(),
    )
    caption = (
        f"{words(tested).capitalize()} at the epoch of the lowest validation loss, in each level of a sparse run;"
        f" the mean over {formats.seeds(table['seeds'])}. Runs that failed to learn count."
        " Shares are estimates without an interval; with a few dozen settings they can be off by 20 points or more."
    )
    heading = title + (f"; the first {LINES} of {lines} settings" if lines > LINES else "")
    draw = (
        partial(level_figure, table, tested, heading, study.width)
        if table["kept"].min() < table["kept"].max()
        else None
    )
    yield Section(title, caption, draw, table, table[["line", "kept", "seeds", "parameters", tested, "step"]])


def _smoothness(study: Study, task: Task) -> Iterator[Section]:
    if len(rows := task.runs[["run", "group"]].merge(_own(study.records.smoothness, task))):
        title, count = f"{task.name}: smoothness along the gradient", rows["group"].nunique()
        caption = (
            "The loss of a step's batch, and the distance of its gradient from the step's own, after a step along that"
            " gradient; the median over the seeds. Narrow bands and a low third panel mean a smooth loss."
        )
        heading = title + (f"; the first {BANDS} of {count} settings" if count > BANDS else "")
        yield Section(title, caption, partial(smoothness_figure, rows, heading, study.width))


def _noise(study: Study, task: Task) -> Iterator[Section]:
    if len(table := noise.noise_table(study.records.noise, task.runs[~groups.broken(task.runs)])):
        caption = (
            "The noise scale of the gradient over the whole training, with a nominal 95 % interval."
            " Below it, twice the ranks"
            " nearly halve the steps, if the learning rate follows the batch; at it, they save a quarter in theory."
            " Ranks that pay: the noise scale over the batch of one rank. It is a cautious estimate: with momentum,"
            " several times as many may pay."
        )
        yield Section(f"{task.name}: how many ranks pay", caption, None, table, noise.shown(table))


def _profile(study: Study, task: Task) -> Iterator[Section]:
    if len(profile := _own(study.records.profile, task)):
        caption = "Time in each phase on rank 0, over all epochs."
        if folds(task.runs[task.runs["run"].isin(profile["run"])]):
            caption += " Each bar is the mean over the finished runs of a setting."
        title = f"{task.name}: where the time went"
        yield Section(title, caption, partial(time_profile, profile, task.runs, title=title, width=study.width))


def _own(frame: pd.DataFrame, task: Task) -> pd.DataFrame:
    return frame[frame["run"].isin(task.runs["run"])]


_ENOUGH: Final = f"at least {SPARE + 1} settings with different scores, and about two more for each key that varies"
_TIMED: Final = "finished runs of two different networks, timed on one device by structlearn evaluate"
_KINDS: Final[dict[str, tuple[Callable[[Study, Task], Iterator[Section]], str]]] = {
    "rungs": (_rungs, "paused runs"),
    "differences": (_differences, "two settings that have finished with the same two seeds, or --baseline"),
    "effects": (_effects, _ENOUGH),
    "pareto_size": (
        partial(_front, cost="parameters", what="size", axis="parameters"),
        "finished settings of different size",
    ),
    "pareto_time": (partial(_times, cost="inference_ms"), _TIMED),
    "pareto_batch": (partial(_times, cost="inference_batch_ms"), _TIMED),
    "sparsity": (_sparsity, "sparse runs that are done, with different numbers of weights"),
    "learning_curves": (_curves, "a finished epoch"),
    "layer_widths": (_widths, "a run whose widths change from one epoch to another"),
    "smoothness": (_smoothness, "a run with record.smoothness_every"),
    "time_profile": (_profile, "a finished epoch"),
    "noise": (_noise, "a run with exchange.name: sync"),
}
"""The builder of each kind of section, and a description of the data that it needs."""
