"""The metrics of a regression that come from float64 sums, so that they have no limit of size and hold in any unit.

A missing target (nan) is in no sum. Rejected: those of torchmetrics. Their import takes seconds, they know no missing
targets, and their percentage error divides by at least 1.17e-6.
"""

import math
from collections.abc import Callable

import torch
from torch import Tensor

from structlearn.hpc.task.metrics.predictions import Predictions
from structlearn.hpc.task.relative_l2 import as_fields, relative_l2_sums
from structlearn.hpc.task.supervised import SupervisedTask


def absolute_error_sums(batch: Predictions) -> Tensor:
    """Return [the sum of the absolute errors, their number]."""
    outputs, targets = batch.numbers
    return _sum_and_count((outputs - targets).abs(), ~targets.isnan())


def squared_error_sums(batch: Predictions) -> Tensor:
    """Return [the sum of the squared errors, their number]."""
    outputs, targets = batch.numbers
    return _sum_and_count((outputs - targets).square(), ~targets.isnan())


def relative_error_sums(batch: Predictions) -> Tensor:
    """Return [the sum of |error / target|, their number], without the targets that are 0."""
    outputs, targets = batch.numbers
    return _sum_and_count(((outputs - targets) / targets).abs(), targets.abs() > 0)


def relative_norm_sums(batch: Predictions) -> Tensor:
    """Return [the sum of the relative L2 errors, their number]."""
    outputs, targets = (each.reshape(batch.targets.shape) for each in batch.numbers)
    return relative_l2_sums(outputs, targets, batch.field_axis)


def field_error_sums(batch: Predictions) -> Tensor:
    """Return [2, D]: the sum of the squared errors and their number, for each field, or each column of a row."""
    outputs, targets = batch.numbers
    if batch.targets.dim() > 2 or batch.field_axis == "none":
        outputs, targets = (as_fields(each.reshape(batch.targets.shape), batch.field_axis) for each in batch.numbers)
    others = (0, 2) if targets.dim() == 3 else (0,)
    return _sum_and_count((outputs - targets).square(), ~targets.isnan(), others)


def _sum_and_count(terms: Tensor, counted: Tensor, dims: tuple[int, ...] | None = None) -> Tensor:
    return torch.stack([terms.where(counted, 0.0).sum(dims), counted.sum(dims, dtype=terms.dtype)])


def mean_rmse(sums: Tensor) -> Tensor:
    """Return the mean of the root mean squared errors of :func:`field_error_sums`."""
    residual, count = sums
    return torch.sqrt(residual / count)[count > 0].mean()


def moments(batch: Predictions) -> Tensor:
    """Return [7, D] for each value of a sample.

    The rows are its count, the means of outputs and of targets, their two sums of squares and the sum of their products
    around these means, and the sum of the squared errors. Sums around 0 would lose the variance beside a large mean.
    """
    known = ~batch.numbers[1].isnan()
    count, pair = known.sum(0, dtype=torch.float64), torch.stack(batch.numbers).where(known, 0.0)
    means = pair.sum(1) / count.clamp(min=1)
    outputs, targets = (pair - means[:, None]).where(known, 0.0)
    terms = (outputs.square(), targets.square(), outputs * targets, (pair[0] - pair[1]).square())
    return torch.stack([count, *means, *(each.sum(0) for each in terms)])


def join_moments(first: Tensor, second: Tensor) -> Tensor:
    """Return the :func:`moments` of two batches together."""
    count, shifts = first[0] + second[0], second[1:3] - first[1:3]
    share = second[0] / count.clamp(min=1)
    between = torch.stack([*shifts.square(), shifts.prod(0), torch.zeros_like(count)]) * first[0] * share
    return torch.cat([count[None], first[1:3] + shifts * share, first[3:] + second[3:] + between])


def mean_r2(found: Tensor) -> Tensor:
    """Return the mean R² of :func:`moments`; 0 or 1 for a constant target."""
    count, _, mean, _, spread, _, residual = found
    is_constant = spread <= 1e-28 * count * mean.square()  # but for the rounding of its mean
    return torch.where(is_constant, (residual == 0).double(), 1 - residual / spread)[count > 0].mean()


def mean_pearson(found: Tensor) -> Tensor:
    """Return the mean correlation coefficient of :func:`moments`."""
    count, _, _, output_spread, target_spread, product, _ = found
    return torch.div(product, output_spread.sqrt() * target_spread.sqrt())[count > 0].mean()


def sums_if_predicted(task: SupervisedTask, sums: Callable[[Predictions], Tensor], batch: Predictions) -> Tensor:
    """Return a batch's sums; nan unless the outputs predict one row of targets for each sample."""
    are_rows = batch.kind == "regression" and batch.outputs.dim() == 2 and batch.outputs.shape == batch.targets.shape
    if task.predicts_targets and are_rows:
        return sums(batch)
    one = torch.zeros(1, 1, device=task.device)
    return sums(Predictions(one, one, "regression", None)) * math.nan


def join_if_alike(join: Callable[[Tensor, Tensor], Tensor], first: Tensor, second: Tensor) -> Tensor:
    """Return the sums of two batches together; nan if their rows differ in length."""
    return join(first, second) if first.shape == second.shape else first * math.nan
