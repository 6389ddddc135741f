"""A run's curve of evaluations: how it is recorded, stored in one row, and turned into scores."""

import json
import math
import time
from collections.abc import Mapping
from typing import Any, Final

import numpy as np
import pandas as pd
import torch
from tasks import Task, Workload

from structlearn.hpc.callbacks.callback import CallbackContext

SCORES: Final = ("train_loss", "valid_loss", "valid_accuracy", "test_loss", "test_accuracy")
COLUMNS: Final = ("step", "train_seconds", "gflops", *SCORES)
CURVE_FILE: Final = "curve.json"


def measure_gflops() -> float:
    """Return the core's present speed at matrix products. Even process time depends on what else a machine runs."""
    matrix = torch.ones(256, 256)
    product = matrix @ matrix
    start = time.process_time()
    for _ in range(10):
        torch.mm(matrix, matrix, out=product)
    return 10 * 2 * 256**3 / (time.process_time() - start) / 1e9


class RecordCurve:
    """A callback that notes each evaluation, with the process time of the steps before it."""

    def __init__(self) -> None:
        self._points: list[dict[str, float]] = []
        self._seconds = 0.0
        self._clock = 0.0

    def on_epoch_start(self, _context: CallbackContext) -> None:
        """Skip the time since the last step: the start-up, or an evaluation."""
        self._clock = time.process_time()

    def on_step_end(self, _context: CallbackContext) -> None:
        """Count the time of this step, with that of loading its batch."""
        now = time.process_time()
        self._seconds += now - self._clock
        self._clock = now

    def on_epoch_end(self, context: CallbackContext) -> None:
        """Note an evaluation."""
        position = {"step": context.step, "train_seconds": self._seconds, "gflops": measure_gflops()}
        self._points.append({**position, **context.scores})

    def on_train_end(self, context: CallbackContext) -> None:
        """Write the row, in which each column lists its values."""
        row = {name: " ".join(f"{point[name]:.5g}" for point in self._points) for name in COLUMNS}
        (context.run_dir / CURVE_FILE).write_text(json.dumps(row))


def sign(task: Workload) -> int:
    """Return 1 if a higher score is better, else -1."""
    return 1 if task.metric in ("accuracy", "PSNR") else -1


def _scores(task: Workload, curve: pd.DataFrame, split: str) -> pd.Series[float]:
    losses = curve[f"{split}_loss"]
    if task.metric == "accuracy":
        return 100 * curve[f"{split}_accuracy"]
    if task.metric == "RMSE":
        return losses**0.5
    if task.metric == "PSNR":
        return pd.Series(-10 * np.log10(losses / 4))  # colors span a range of 2
    return losses


def read_curve(task: Workload, row: Mapping[Any, str]) -> pd.DataFrame:
    """Return a row's evaluations, with the `valid` and `test` score of the model that counts at each.

    Without a validation split, both are the test score.
    """
    curve = pd.DataFrame({name: [float(value) for value in row[name].split()] for name in COLUMNS})
    test = _scores(task, curve, "test")
    valid = test if task.data.get("validation") == 0 else _scores(task, curve, "valid")
    if task.stops_early:
        merits = (sign(task) * valid).fillna(-math.inf)
        is_best = merits > merits.cummax().shift(fill_value=-math.inf)
        valid, test = valid.where(is_best).ffill(), test.where(is_best).ffill()
    return curve.assign(valid=valid, test=test)


def merit(task: Task, row: Mapping[Any, str]) -> float:
    """Return what tuning maximizes. The fine-tunings have too few validation samples to go by their accuracy."""
    last = read_curve(task, row).iloc[-1]
    value = float(-last.valid_loss if task.head_factor else sign(task) * last.valid)
    return value if math.isfinite(value) and math.isfinite(last.train_loss) else -math.inf


def final_score(task: Workload, curve: pd.DataFrame) -> float:
    """Return the test score after the last step, or nan if the run has diverged before."""
    return float(curve.test.iloc[-1]) if len(curve) and curve.step.iloc[-1] == task.steps else math.nan


def final_merit(task: Workload, row: Mapping[Any, str]) -> float:
    """Return what tuning maximizes if it goes by the reported score."""
    value = sign(task) * final_score(task, read_curve(task, row))
    return value if math.isfinite(value) else -math.inf
