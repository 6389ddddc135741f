"""Average learning curves over seeds, and assign a line style to each setting."""

from collections import Counter
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace

import numpy as np
import pandas as pd
from matplotlib import colormaps
from matplotlib.colors import LogNorm, Normalize, to_hex

from structlearn.analysis.grouping import (
    column_title,
    distinguishing_columns,
    has_failed,
    is_averaged,
    is_number,
    is_paused_at_rung,
    positions_by_value,
    sorted_unique,
    summarize_sections,
    value_text,
)
from structlearn.analysis.metric_columns import series_columns
from structlearn.analysis.plots.spikes import MAX_POINTS, peak_column
from structlearn.analysis.records.record_schema import STRENGTH_COLUMNS, VARIANT
from structlearn.analysis.seed_statistics import mean_and_std
from structlearn.analysis.setting_labels import SettingLabels
from structlearn.analysis.style import GREY, LineStyle, line_style, variant_style
from structlearn.analysis.what_ran import list_names

MAX_DISTINCT_STYLES = 8
"""Maximum number of settings that each get their own line style; beyond it, lines are colored by one config key."""


@dataclass(frozen=True)
class Curve:
    """One line: a single run, or the mean of several runs with a band from `low` to `high`."""

    epoch: np.ndarray
    middle: np.ndarray
    low: np.ndarray
    high: np.ndarray
    runs: int
    failed: bool
    paused: bool = False
    interpolated: bool = False
    """Whether a run has no value of its own at some of the points."""
    shortened: bool = False
    """Whether a run has values before or after the points."""
    is_long: bool = False
    """Whether a run has too many points to draw each."""
    extremes: tuple[np.ndarray, np.ndarray] | None = None
    """The lowest and the highest value of any run at each point, if a figure shows them. See ``spikes.py``."""
    overflows: np.ndarray | None = None
    """The positions of a loss or a norm by step that is not finite. A run that diverges at once has only these."""


@dataclass(frozen=True)
class LegendStyles:
    """The line style of each setting, and the legend that explains them.

    Attributes:
        of: Line style by group name.
        legend: Label and line style of each legend entry.
        heading: Name of the config key whose values the entries are; empty if the labels are self-explanatory.
        scale: Lowest and highest value, if colors encode a number.
        log: Whether that scale is logarithmic.
    """

    of: dict[str, LineStyle]
    legend: list[tuple[str, LineStyle]]
    heading: str = ""
    scale: tuple[float, float] | None = None
    log: bool = False

    @property
    def norm(self) -> Normalize:
        """The mapping from numbers to the color scale."""
        low, high = self.scale or (0.0, 1.0)
        return LogNorm(low, high) if self.log else Normalize(low, high)


def averaged_runs(members: pd.DataFrame) -> list[str]:
    """Return the runs of a setting that are averaged: the finished ones, if there are two or more."""
    completed = members.loc[is_averaged(members), "run"].tolist()
    return completed if len(completed) > 1 else []


def setting_curves(epochs: pd.DataFrame, members: pd.DataFrame, metric: str) -> list[Curve]:
    """Return the curves of one setting: first the mean of its finished runs, then each other run on its own.

    The mean covers only the range that all of its runs have; otherwise it would jump where one run ends. Within that
    range it has a point wherever any run has one, and the other runs are interpolated linearly.
    """
    return [line for _, _, lines in curves_by_setting(epochs, members.assign(group=""), metric) for line in lines]


def curves_by_setting(
    epochs: pd.DataFrame, runs: pd.DataFrame, metric: str, *, log: bool = False
) -> Iterator[tuple[str, int, list[Curve]]]:
    """Yield each setting's name, number of runs and `setting_curves`. `runs` comes from `group_runs`.

    A band is the mean ± one standard deviation. For a logarithmic axis (`log`), on which that may reach below zero, it
    spans the runs from the lowest to the highest. Rejected: the geometric mean and deviation, since the line would
    then differ from the tables; and clipping, which would show a limit that no run has.
    """
    epoch, values = epochs["epoch"].to_numpy(), epochs[metric].to_numpy(dtype="float64")
    column = peak_column(epochs, metric)
    peaks = epochs[column].to_numpy(dtype="float64") if column else None
    rows_by_run = positions_by_value(epochs["run"])
    all_rows = [rows_by_run.get(run, np.zeros(0, dtype="int64")) for run in runs["run"].tolist()]
    rows = [own[np.isfinite(values[own])] for own in all_rows]
    completed, failed, is_paused = (which(runs).to_numpy() for which in (is_averaged, has_failed, is_paused_at_rung))
    for group, members in positions_by_value(runs["group"]).items():
        averaged = [run for run in members if completed[run] and len(rows[run])]
        mean = _mean_curve(epoch, values, [rows[run] for run in averaged], log)
        lines = [(mean, averaged)] if mean else []
        for run in members[~completed[members]] if mean else members:
            own = values[rows[run]]
            if len(own) or (peaks is not None and np.isinf(peaks[all_rows[run]]).any()):
                lines.append(
                    (Curve(epoch[rows[run]], own, own, own, 1, bool(failed[run]), bool(is_paused[run])), [run])
                )
        curves = [_add_spikes(line, epoch, values, peaks, [all_rows[run] for run in its]) for line, its in lines]
        yield group, len(members), curves


def list_curve_points(epochs: pd.DataFrame, runs: pd.DataFrame, metric: str, unit: str) -> pd.DataFrame:
    """Return the points of `curves_by_setting`: their `setting`, position in the `unit`, `mean`, `std` and `seeds`."""
    parts = []
    for setting, _, curves in curves_by_setting(epochs, runs, metric):
        for curve in curves:
            spread = curve.high - curve.middle if curve.runs > 1 else float("nan")
            points = {unit: curve.epoch, "mean": curve.middle, "std": spread, "seeds": curve.runs}
            parts.append(pd.DataFrame({"setting": setting, **points}))
    return pd.concat(parts, ignore_index=True) if parts else pd.DataFrame(columns=["setting"])


def _add_spikes(
    curve: Curve, epoch: np.ndarray, values: np.ndarray, peaks: np.ndarray | None, runs: Sequence[np.ndarray]
) -> Curve:
    """Return a curve with the extremes of its runs, given by their row indices, if it is long or has `peaks`."""
    finite_rows = [rows[np.isfinite(values[rows])] for rows in runs]
    is_long = max(map(len, finite_rows)) > MAX_POINTS
    if peaks is None and not is_long:
        return curve
    lowest = highest = curve.middle
    for rows in finite_rows:
        low = high = values[rows]
        if peaks is not None:
            high = np.where(np.isfinite(peaks[rows]), np.maximum(low, peaks[rows]), low)
        if not np.array_equal(epoch[rows], curve.epoch):
            order = np.argsort(epoch[rows], kind="stable")
            low, high = (np.interp(curve.epoch, epoch[rows][order], bound[order]) for bound in (low, high))
        lowest, highest = np.minimum(lowest, low), np.maximum(highest, high)
    overflows = None if peaks is None else np.concatenate([epoch[rows[np.isinf(peaks[rows])]] for rows in runs])
    return replace(curve, is_long=is_long, extremes=(lowest, highest), overflows=overflows)


def curve_notes(epochs: pd.DataFrame, runs: pd.DataFrame, metrics: Sequence[str]) -> list[str]:
    """Return a sentence for each way in which curves are not the plain means of all finished runs."""
    finished = runs[is_averaged(runs)]
    of_methods = {*STRENGTH_COLUMNS, *series_columns(runs)}
    settings: dict[str, list[str]] = {}
    for metric in metrics:
        for group, members, curves in curves_by_setting(epochs, finished, metric):
            if not curves and metric in of_methods:  # the setting has no such method
                continue
            applies = {
                "Seeds that logged at different points are interpolated linearly": any(
                    curve.interpolated for curve in curves
                ),
                "The mean covers only the range that all seeds have": any(curve.shortened for curve in curves),
                "Seeds without a common range are drawn one by one": len(curves) > 1,
                f"Runs without values of {metric} are left out": sum(curve.runs for curve in curves) < members,
            }
            for note in filter(applies.get, applies):
                settings.setdefault(note, []).append(group)
    return [f"{note} ({list_names(groups)})." for note, groups in settings.items()]


def _mean_curve(epoch: np.ndarray, values: np.ndarray, runs: Sequence[np.ndarray], log: bool) -> Curve | None:
    """Average runs, each given by its row indices, over their common range; None without one, or with a single run."""
    if len(runs) < 2:
        return None
    runs = [rows[np.argsort(epoch[rows], kind="stable")] for rows in runs]
    logged, counts = np.unique(epoch[np.concatenate(runs)], return_counts=True)
    inside = (logged >= max(epoch[rows[0]] for rows in runs)) & (logged <= min(epoch[rows[-1]] for rows in runs))
    if not inside.any():
        return None
    table = np.column_stack([np.interp(logged[inside], epoch[rows], values[rows]) for rows in runs])
    mean, deviation = mean_and_std(table)
    low, high = (table.min(axis=1), table.max(axis=1)) if log else (mean - deviation, mean + deviation)
    interpolated = bool((counts[inside] < len(runs)).any())
    return Curve(
        logged[inside], mean, low, high, len(runs), failed=False, interpolated=interpolated, shortened=not inside.all()
    )


def line_styles(rows: pd.DataFrame, column: str = "group") -> dict[str, LineStyle]:
    """Return a style for each value of a column, in the color of its variant, which is the same in all figures.

    Lines get colors of their own if the rows have no variants, if a line mixes them, or if all are of the same one.
    """
    labels = list(rows[column].unique())
    if VARIANT in rows:
        places = rows[VARIANT].astype("category").cat.codes.tolist()
        lines = list(dict.fromkeys(zip(rows[column], places, strict=True)))
        if len(lines) == len(labels) and (len(set(places)) > 1 or len(labels) == 1):
            styles, earlier = {}, Counter[int]()
            for label, place in lines:
                styles[label] = variant_style(place, earlier[place])
                earlier[place] += 1
            return styles
    return {label: variant_style(place) for place, label in enumerate(labels)}


def assign_styles(runs: pd.DataFrame, names: SettingLabels | None = None) -> LegendStyles:
    """Assign line styles that distinguish the settings of `runs`, which comes from `group_runs`.

    With many settings, lines are colored by the first key that is numeric or has few values.
    """
    groups = list(dict.fromkeys(runs["group"]))
    if len(groups) <= MAX_DISTINCT_STYLES:
        styles = line_styles(runs)
        counts = {group: len(averaged_runs(runs[runs["group"] == group])) for group in groups}
        count_in_heading = names is not None and len(set(counts.values())) == 1  # the heading already gives n
        return LegendStyles(
            styles,
            [(f"{each} (n = {n})" if n and not count_in_heading else each, styles[each]) for each, n in counts.items()],
        )
    first = runs.drop_duplicates("group")
    candidates = {name: sorted_unique(first[name]) for name in (names.keys if names else distinguishing_columns(runs))}
    candidates = {name: values for name, values in candidates.items() if len(values) > 1}
    for name, values in candidates.items():
        if len(values) <= MAX_DISTINCT_STYLES or name == VARIANT:
            return _styles_by_category(first, name, names)
        if all(map(is_number, values)):
            return _styles_by_number(first, name, values, names.key(name) if names else column_title(name))
    return _styles_by_category(first, next(iter(candidates)), names)


def _styles_by_category(first: pd.DataFrame, name: str, names: SettingLabels | None) -> LegendStyles:
    """Assign a color to each value of one key. With too many values, the later ones, or all, are gray."""
    values = summarize_sections(first, [name])[name].tolist()
    texts = [names.value(name, value) if names else value_text(value) for value in values]
    distinct = list(dict.fromkeys(texts))
    other = LineStyle(GREY, "-")
    if name == VARIANT:
        named, by_text = distinct, line_styles(first.assign(group=texts))
    elif len(distinct) > 2 * MAX_DISTINCT_STYLES:
        return LegendStyles(dict.fromkeys(first["group"], other), [])
    else:
        named = distinct if len(distinct) <= MAX_DISTINCT_STYLES else distinct[: MAX_DISTINCT_STYLES - 1]
        by_text = {text: line_style(index) for index, text in enumerate(named)}
    styles = {group: by_text.get(text, other) for group, text in zip(first["group"], texts, strict=True)}
    legend = [*by_text.items(), *([("other", other)] if named != distinct else [])]
    return LegendStyles(styles, legend, heading=names.key(name) if names else column_title(name))


def _styles_by_number(first: pd.DataFrame, name: str, values: list[float], heading: str) -> LegendStyles:
    """Assign colors from a continuous scale to the values of one numeric key."""
    log = values[0] > 0 and values[-1] / values[0] > 50
    scale = LegendStyles({}, [], heading, (float(values[0]), float(values[-1])), log)
    # The last tenth of the map is a yellow that is lost on white.
    styles = {
        group: LineStyle(to_hex(colormaps["viridis"](0.9 * float(scale.norm(value)))))
        for group, value in zip(first["group"], first[name], strict=True)
    }
    return LegendStyles(styles, [], scale.heading, scale.scale, log)
