"""Convert runs to what experiment trackers expect: config, summary results, and points of curves.

Exports are meant to be shared, so they omit anything that may identify a machine or a user: folders, errors, devices.
"""

import re
from collections.abc import Iterator
from typing import Any, Final, NamedTuple

import numpy as np
import pandas as pd

from structlearn.analysis.grouping import is_missing
from structlearn.analysis.load import Records
from structlearn.analysis.records.record_schema import AXIS, VARIANT

_CURVE_FRAMES: Final = {
    "epoch": {"epochs": "epochs", "profile": "profile", "structure": "width"},
    "step": {"steps": "steps", "consensus": "consensus", "alrao": "posterior", "heads_and_units": "alrao"}
    | {"noise": "noise", "smoothness": "smoothness"},
}
"""Frames that hold curves over each axis, with the section in which their curves are shown."""
_LONG_FORMAT_FRAMES: Final = {"structure": ("layer", "width"), "alrao": ("head", "probability")}
"""Frames in long format, with one row per curve and point: the columns of the curve's name and of its value."""
_FOLDER_PREFIX: Final = re.compile(r'(?:^|(?<="))(?:~\w*|\.\.)?/(?:[^"]*/)?(?=[^/"])')
"""Matches the folders of a path outside the working directory, alone or within a list."""


class HistoryPoint(NamedTuple):
    """The values of all curves at one epoch or step (`axis` says which), after `seconds` of training."""

    seconds: float
    axis: str
    at: int
    values: dict[str, float]


class LengthAxis(NamedTuple):
    """The common axis of all curves of a run whose length is in `tokens` or `steps`."""

    name: str
    positions: dict[str, int]
    """Where each point lies on it, by keys such as "epoch 2", which survive JSON."""

    def position(self, point: HistoryPoint) -> int:
        """Return the tokens or steps up to a point."""
        return self.positions[f"{point.axis} {point.at}"]


class RunHistory(NamedTuple):
    """One run. `results` are the numbers in its row of `Records.runs`; `points` are sorted by time.

    Without `length_axis`, each point is drawn at its own epoch or step.
    """

    name: str
    run_id: str
    state: str
    settings: dict[str, bool | int | float | str | None]
    results: dict[str, float]
    points: list[HistoryPoint]
    variant: str = ""
    length_axis: LengthAxis | None = None

    @property
    def seconds(self) -> float:
        """Training time up to the last point."""
        return self.points[-1].seconds if self.points else 0.0


def iter_histories(records: Records) -> Iterator[RunHistory]:
    """Yield the history of each run."""
    frames = {name: _split_by_run(getattr(records, name)) for names in _CURVE_FRAMES.values() for name in names}
    numbers = records.runs.select_dtypes("number").columns
    keys = [key for key in records.runs.columns if key.startswith("config.") and key != "config.run_dir"]
    seen: dict[str, dict[str, dict[str, int]]] = {key: {} for key in keys}
    axes = dict(zip(records.sources["run"], records.sources.get(AXIS, ()), strict=False))
    for run in records.runs.to_dict("records"):
        settings = {
            key.removeprefix("config."): _anonymize_setting(run[key], seen[key], is_command=key == "config.command")
            for key in keys
            if not is_missing(run[key])
        }
        if run.get(VARIANT):
            settings.setdefault(VARIANT, run[VARIANT])  # a script may have a key of that name
        run_frames = {name: frame[run["run"]] for name, frame in frames.items() if run["run"] in frame}
        points = sorted(_iter_points(run_frames), key=lambda point: point.seconds)
        yield RunHistory(
            name=run["run"].encode(errors="backslashreplace").decode(),
            run_id=run["run_id"],
            state=run["state"],
            settings=settings | {"world_size": run["world_size"]},
            results={f"result/{key}": run[key] for key in numbers if not is_missing(run[key])},
            points=points,
            variant=run.get(VARIANT, ""),
            length_axis=_length_axis(axes.get(run["run"], "epochs"), run_frames, points),
        )


def display_name(run: str, variant: str) -> str:
    """Return what a tracker calls a run."""
    return f"{variant} {run}" if variant else run


def points_until(run: RunHistory, position: dict[str, int]) -> list[HistoryPoint]:
    """Return a run's points up to an `epoch` and a `step`. By default, that step is the last of the epoch."""
    epochs = [values for _, axis, at, values in run.points if axis == "epoch" and at <= position["epoch"]]
    ends = _monotonic_steps(np.array([values.get("epochs/step", 0) for values in epochs]))
    last = {"step": max(ends, default=0)} | position
    return [point for point in run.points if point.at <= last[point.axis]]


def _length_axis(name: str, frames: dict[str, dict[str, np.ndarray]], points: list[HistoryPoint]) -> LengthAxis | None:
    """Return the positions of a run's points on its axis; None if that is `epochs`."""
    if name == "epochs":
        return None
    positions = {}
    if "epochs" in frames:
        ends = _monotonic_steps(frames["epochs"]["tokens" if name == "tokens" else "step"])
        positions = {f"epoch {epoch}": end for epoch, end in zip(frames["epochs"]["epoch"], ends, strict=True)}
    steps = [point.at for point in points if point.axis == "step"]
    spent = _tokens_at(steps, frames) if name == "tokens" else steps
    return LengthAxis(name, positions | {f"step {step}": x for step, x in zip(steps, spent, strict=True)})


def _tokens_at(steps: list[int], frames: dict[str, dict[str, np.ndarray]]) -> list[int]:
    """Return the tokens up to some steps, from /steps or else /epochs. Beyond their rows, the mean pace continues."""
    for name in ("steps", "epochs"):
        tokens = frames.get(name, {}).get("tokens")
        if tokens is not None and np.isfinite(tokens).all():
            known, totals = _monotonic_steps(frames[name]["step"]), _monotonic_steps(tokens)
            beyond = np.maximum(np.array(steps) - known[-1], 0) * (totals[-1] / max(1, known[-1]))
            return [round(x) for x in (np.interp(steps, [0, *known], [0, *totals]) + beyond).tolist()]
    return [0] * len(steps)  # it was stopped before its first row


def _split_by_run(frame: pd.DataFrame) -> dict[Any, dict[str, np.ndarray]]:
    columns = {name: frame[name].to_numpy() for name in frame.columns.drop("run")}
    indices = frame.groupby("run").indices
    return {run: {name: column[rows] for name, column in columns.items()} for run, rows in indices.items()}


def _iter_points(frames: dict[str, dict[str, np.ndarray]]) -> Iterator[HistoryPoint]:
    """Yield the points of a run's curves. The time of a step is interpolated between the ends of epochs."""
    epochs = frames.get("epochs", {})
    for axis, sections in _CURVE_FRAMES.items():
        values: dict[int, dict[str, float]] = {}
        for frame in filter(frames.__contains__, sections):
            for name, positions, curve in _iter_curves(frame, frames[frame], axis):
                for at, value in zip(_monotonic_steps(positions), curve.tolist(), strict=True):
                    if not is_missing(value):
                        values.setdefault(at, {})[f"{sections[frame]}/{name}"] = value
        ends = _monotonic_steps(epochs[axis]) if epochs else []
        times = np.interp(sorted(values), [0, *ends], [0, *epochs.get("seconds", [])])
        times = np.maximum.accumulate(np.nan_to_num(times, posinf=0, neginf=0))
        for at, seconds in zip(sorted(values), times.tolist(), strict=True):
            yield HistoryPoint(seconds, axis, at, values[at])


def _iter_curves(frame: str, columns: dict[str, np.ndarray], axis: str) -> Iterator[tuple[str, np.ndarray, np.ndarray]]:
    """Yield the name, the positions on the axis, and the values of each curve in a frame."""
    if frame in _LONG_FORMAT_FRAMES:
        names, values = (columns[each] for each in _LONG_FORMAT_FRAMES[frame])
        for name in dict.fromkeys(names.tolist()):
            yield str(name), columns[axis][names == name], values[names == name]
    else:
        for name, column in columns.items():
            is_unknown = name in {"step", "parameters"} and not column.any()  # a script has not logged it
            if name != axis and not is_unknown and (frame, name) != ("steps", "seconds"):
                yield name, columns[axis], column


def _monotonic_steps(steps: np.ndarray) -> list[int]:
    """Make steps monotonic where the count fell, as after resuming with more ranks: trackers would drop points."""
    gaps = np.diff(steps, prepend=0)
    return [int(step) for step in np.where(gaps < 0, 1, gaps).cumsum()]


def _anonymize_setting(
    value: object, seen: dict[str, dict[str, int]], *, is_command: bool
) -> bool | int | float | str | None:
    """Strip the folders from a config value. Values of a key that then collide are numbered, using `seen`."""
    if value is None or isinstance(value, int | float):
        return value
    words = re.split(r"([\s=']+)", str(value)) if is_command else [str(value)]
    short = "".join(_FOLDER_PREFIX.sub("", word) for word in words)
    alike = seen.setdefault(short, {})
    number = alike.setdefault(str(value), len(alike) + 1)
    return short if number == 1 else f"{short} ({number})"
