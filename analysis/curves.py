"""Learning curves: the runs that are averaged, and the look of each line."""

from __future__ import annotations

import math
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

import numpy as np
from matplotlib import colormaps
from matplotlib.colors import LogNorm, Normalize, to_hex

from structlearn.analysis.groups import broken, finished, keys, ordered, positions, title, value_text
from structlearn.analysis.style import GREY, Look, look

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence

    import pandas as pd

FEW = 8
"""Maximum number of settings whose lines each have a look of their own; the lines of more are coloured by one key."""


@dataclass(frozen=True)
class Curve:
    """One line: a run, or the mean of several, with the lowest and highest of them at each epoch."""

    epoch: np.ndarray
    middle: np.ndarray
    low: np.ndarray
    high: np.ndarray
    runs: int
    failed: bool


@dataclass(frozen=True)
class Looks:
    """The look of each setting, and what the legend says about it.

    Attributes:
        of: Look by group.
        legend: Label and look of each entry.
        heading: Name of the setting whose values the entries are; empty if they say so themselves.
        scale: Lowest and highest value, if colours stand for a number.
        log: Whether that scale is logarithmic.
    """

    of: dict[str, Look]
    legend: list[tuple[str, Look]]
    heading: str = ""
    scale: tuple[float, float] | None = None
    log: bool = False

    @property
    def norm(self) -> Normalize:
        """The scale from numbers to colours."""
        low, high = self.scale or (0.0, 1.0)
        return LogNorm(low, high) if self.log else Normalize(low, high)


def averaged(members: pd.DataFrame) -> list[str]:
    """Return the runs of a setting that are averaged: the finished ones, if there are two or more."""
    whole = members.loc[finished(members), "run"].tolist()
    return whole if len(whole) > 1 else []


def curves(epochs: pd.DataFrame, members: pd.DataFrame, metric: str) -> list[Curve]:
    """Return the lines of one setting: the mean of its finished runs first, then each other run alone.

    A mean goes as far as all of its runs go; otherwise it would jump where one ends.
    """
    return [line for _, _, lines in by_setting(epochs, members.assign(group=""), metric) for line in lines]


def by_setting(epochs: pd.DataFrame, runs: pd.DataFrame, metric: str) -> Iterator[tuple[str, int, list[Curve]]]:
    """Yield the name of each setting, the number of its runs, and its `curves`. The runs come from `grouped`."""
    epoch, values = epochs["epoch"].to_numpy(), epochs[metric].to_numpy(dtype="float64")
    real = {run: rows[np.isfinite(values[rows])] for run, rows in positions(epochs["run"]).items()}
    rows = [real.get(run, np.zeros(0, dtype="int64")) for run in runs["run"].tolist()]
    whole, failed = finished(runs).to_numpy(), broken(runs).to_numpy()
    for group, members in positions(runs["group"]).items():
        together = whole[members] & (whole[members].sum() > 1)
        lines = [_mean(epoch, values, [rows[run] for run in members[together]])] if together.any() else []
        for run in members[~together]:
            own = values[rows[run]]
            lines.append(Curve(epoch[rows[run]], own, own, own, 1, failed=bool(failed[run])))
        yield group, len(members), [line for line in lines if len(line.epoch)]


def _mean(epoch: np.ndarray, values: np.ndarray, runs: Sequence[np.ndarray]) -> Curve:
    """Return the mean of runs, each given by its rows, at the epochs that all of them have."""
    rows = np.concatenate(runs)
    rows = rows[np.argsort(epoch[rows], kind="stable")]
    epochs, counts = np.unique(epoch[rows], return_counts=True)
    common = counts == len(runs)
    table = values[rows[np.repeat(common, counts)]].reshape(-1, len(runs))
    return Curve(epochs[common], table.mean(axis=1), table.min(axis=1), table.max(axis=1), len(runs), failed=False)


def looks(runs: pd.DataFrame) -> Looks:
    """Return the looks that tell the settings of these runs apart. The runs come from `grouped`."""
    groups = list(dict.fromkeys(runs["group"]))
    if len(groups) <= FEW:
        own = {group: look(place) for place, group in enumerate(groups)}
        return Looks(own, [(_counted(runs, group), own[group]) for group in groups])
    first = runs.drop_duplicates("group")
    candidates = {name: ordered(first[name]) for name in keys(runs)}
    for name, values in candidates.items():
        if len(values) <= FEW:
            return _by_name(first, name, values)
    for name, values in candidates.items():
        if all(_number(value) for value in values):
            return _by_number(first, name, values)
    return _by_name(first, next(iter(candidates)), next(iter(candidates.values()))[: FEW - 1])


def _counted(runs: pd.DataFrame, group: str) -> str:
    """Return the label of a setting, with the number of its runs if the line is a mean."""
    together = averaged(runs[runs["group"] == group])
    return f"{group} (n = {len(together)})" if together else group


def _by_name(first: pd.DataFrame, name: str, values: list[Any]) -> Looks:
    """Return a colour for each value of one key; grey for other values."""
    entries = [(value_text(value), look(place)) for place, value in enumerate(values)]
    by_text = {text: Look(own.colour, own.dash) for text, own in entries}
    other = Look(GREY, "-")
    own = {
        group: by_text.get(value_text(value), other) for group, value in zip(first["group"], first[name], strict=True)
    }
    legend = [(text, by_text[text]) for text, _ in entries]
    if other in own.values():
        legend.append(("other", other))
    return Looks(own, legend, heading=title(name))


def _by_number(first: pd.DataFrame, name: str, values: list[float]) -> Looks:
    """Return a colour on a scale for each value of one number."""
    log = values[0] > 0 and values[-1] / values[0] > 50
    scale = Looks({}, [], title(name), (float(values[0]), float(values[-1])), log)
    # The last tenth of the map is a yellow that is lost on white.
    own = {
        group: Look(to_hex(colormaps["viridis"](0.9 * float(scale.norm(value)))))
        for group, value in zip(first["group"], first[name], strict=True)
    }
    return Looks(own, [], scale.heading, scale.scale, log)


def _number(value: Any) -> bool:
    return isinstance(value, int | float) and not isinstance(value, bool) and math.isfinite(value)
