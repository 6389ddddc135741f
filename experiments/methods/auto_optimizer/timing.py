"""Which steps of each task are timed, and how their times are applied to a stored curve."""

import json
from typing import Final, NamedTuple

import numpy as np
import pandas as pd
from curves import CURVE_FILE, RecordCurve
from numpy.typing import NDArray
from tasks import SEEDS, TASKS

from structlearn.hpc.callbacks.callback import CallbackContext
from structlearn.hpc.runtime.stop_signals import StopRequest

COLUMNS: Final = ("side", "seed", "step", "train_seconds", "score")
POINTS: Final = 8
"""The clock is noted so often in a stretch."""


class Plan(NamedTuple):
    """So many first steps are timed, with so many seeds."""

    steps: int
    seeds: int = len(SEEDS)


PLANS: Final = {name: Plan(task.steps) for name, task in TASKS.items()} | {
    "gaussian": Plan(2048),
    "etth1": Plan(512),
    "california": Plan(512),
    "cnn": Plan(512),
    "sine": Plan(256),
    "vae": Plan(256),
    "lstm": Plan(256),
    "adult": Plan(256, seeds=1),
    "gpt": Plan(256, seeds=1),
    "trec": Plan(256, seeds=1),
    "minilm": Plan(24, seeds=1),
    "resnet18": Plan(24, seeds=1),
    "imagenette": Plan(16, seeds=1),
}
"""From step 128 on, `auto` renews its bases every 64 steps. The second half of a stretch has whole such periods."""


class TimeStretch(RecordCurve):
    """A callback that times the first steps of a run. It then stops the run as a signal does, without an evaluation."""

    stop = StopRequest()
    """The request that the run must watch."""

    def __init__(self, steps: int) -> None:
        super().__init__()
        self._steps = steps
        self._times: list[float] = []

    def on_step_end(self, context: CallbackContext) -> None:
        """Note the time so far."""
        super().on_step_end(context)
        self._times.append(self._seconds)
        self.stop.requested = len(self._times) >= self._steps

    def on_train_end(self, context: CallbackContext) -> None:
        """Write the row."""
        interval = max(1, self._steps // POINTS)
        steps = range(interval, self._steps + 1, interval)
        seconds = [f"{self._times[step - 1]:.5g}" for step in steps]
        row = {"step": " ".join(map(str, steps)), "train_seconds": " ".join(seconds)}
        (context.run_dir / CURVE_FILE).write_text(json.dumps(row))


def seconds_after(steps: NDArray[np.float64], runs: pd.DataFrame) -> NDArray[np.float64]:
    """Return (runs, steps) times. A step beyond a stretch takes the mean time of those in its second half."""
    found = []
    for run in runs.to_dict("records"):
        timed, seconds = ([0.0, *map(float, run[column].split())] for column in ("step", "train_seconds"))
        half = timed[-1] / 2
        of_late_step = (seconds[-1] - np.interp(half, timed, seconds)) / half
        found.append(np.interp(steps, timed, seconds) + of_late_step * np.maximum(steps - timed[-1], 0))
    return np.stack(found)
