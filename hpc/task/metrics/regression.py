"""RMSE and R², which every regression records. They come from sums, because importing torchmetrics takes seconds."""

import math

import torch
from torch import Tensor

from structlearn.hpc.task.metrics.predictions import Predictions
from structlearn.hpc.task.supervised import SupervisedTask


def regression_sums(batch: Predictions) -> Tensor:
    """Return [4, D]: for each target, the sums of its squared errors, its values and their squares, and its count."""
    outputs, targets = batch.numbers
    return torch.stack([(outputs - targets).square(), targets, targets.square(), torch.ones_like(targets)]).sum(1)


def sums_if_predicted(task: SupervisedTask, batch: Predictions) -> Tensor:
    """Return :func:`regression_sums`; nan unless the outputs predict one row of targets for each sample."""
    if task.predicts_targets and batch.kind == "regression" and batch.outputs.shape[1:] == (task.outputs,):
        return regression_sums(batch)
    return torch.full((4, task.outputs), math.nan, dtype=torch.float64, device=task.device)


def mean_rmse(sums: Tensor) -> Tensor:
    """Return the mean over the targets of their root mean squared errors."""
    residual, _, _, count = sums
    return torch.sqrt(residual / count).mean()


def mean_r2(sums: Tensor) -> Tensor:
    """Return the mean R² of the targets; 0 or 1 for a constant one. torchmetrics returns 1 for any small errors."""
    residual, total, squares, count = sums
    spread = squares - total.square() / count
    return torch.where(spread <= 1e-14 * squares, (residual == 0).double(), 1 - residual / spread).mean()
