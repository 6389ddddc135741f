"""Training of a linearised network under squared loss: single runs, and the moments of all runs of SGD.

The residuals are r = outputs - targets. The loss is half the squared residual, summed over the outputs and averaged
over the samples. A step on a batch B of b samples is r <- r - rate K[:, B] r[B] / b. Momentum is torch's.
"""

from collections.abc import Sequence
from typing import NamedTuple

import torch
from torch import Tensor

from structlearn.arguments.checks import check_count, check_positive, check_share
from structlearn.kernel.eigenmodes import MAX_ROWS, Eigenmodes, as_kernel_matrix, noise_factor
from structlearn.kernel.input_checks import Values, as_finite_tensor, check_size


class Moments(NamedTuple):
    """Moments over all sequences of batches. The first axis is the number of steps made, from 0 on."""

    mean: Tensor
    """Mean of each residual."""
    variance: Tensor
    """Variance of each residual."""
    loss: Tensor
    """Expected loss on all samples."""


def sgd_moments(
    kernel: Values, residuals: Values, *, rate: float, steps: int, batch_size: int | None = None, momentum: float = 0.0
) -> Moments:
    """Return the exact mean and variance of SGD's trajectory. Each step draws a fresh batch, without replacement.

    Without momentum, for n samples and the learning rate e, the mean follows r <- (I - e K / n) r, and the second
    moment C <- C - (e / n) (K C + C K) + e^2 K M K. M is C / (b n) within a sample, and C (b - 1) / (b n (n - 1))
    between two. This is computed in K's eigenbasis, and for the covariance rather than C, which keeps small variances
    accurate.

    Args:
        kernel: A full kernel, or a traced one, under which the outputs evolve independently.
        residuals: Initial outputs minus targets, (samples, ...).
        rate: The learning rate.
        steps: Number of steps.
        batch_size: Samples in a batch; by default all, which is gradient descent.
        momentum: As in ``torch.optim.SGD``.
    """
    modes = Eigenmodes(kernel)
    start, shape = _residual_columns(residuals, modes.samples, len(modes.vectors))
    _check_arguments(rate, momentum, check_count("steps", steps), start)
    factor = noise_factor(batch_size, modes.samples)
    pull = rate * modes.curvatures
    keep = 1 + momentum - pull  # in each mode, r(t + 1) = keep r(t) - momentum r(t - 1) + noise
    mean = start.new_empty(steps + 1, *start.T.shape)
    mean[0] = start.T @ modes.vectors
    for step in range(steps):
        mean[step + 1] = keep * mean[step] - momentum * mean[max(step - 1, 0)]
    variance = torch.zeros_like(mean)
    if factor:
        check_size("the covariances", start.numel() * len(start), "take fewer samples or outputs", 2 * MAX_ROWS**2)
        # Covariances of r(t) with itself, of r(t) with r(t - 1), and of r(t - 1) with itself.
        now = across = before = start.new_zeros(*start.T.shape, len(start))
        own = modes.own(now)
        for step in range(steps):
            center = (mean[step] @ modes.vectors.T).unflatten(1, (modes.samples, -1))
            noise = modes.noise(now + _outer_square(mean[step]), own + _outer_square(center)).mul_(
                factor * _outer_square(pull)
            )
            following = keep.unsqueeze(1) * now - momentum * across.mT
            with_before = keep.unsqueeze(1) * across - momentum * before
            now, across, before = following * keep - momentum * with_before + noise, following, now
            now = (now + now.mT) / 2  # with momentum, the asymmetry of rounding would grow exponentially
            own = modes.own(now)
            variance[step + 1] = own.diagonal(dim1=-2, dim2=-1).flatten(1).clamp(min=0)
    mean = mean @ modes.vectors.T
    loss = (mean.square() + variance).sum((1, 2)) / (2 * modes.samples)
    loss[loss.isnan()] = torch.inf  # far above the ceiling
    return Moments(mean.mT.reshape(-1, *shape), variance.mT.reshape(-1, *shape), loss)


def linearised_run(
    kernel: Values, residuals: Values, batches: Values | Sequence[Values], *, rate: float, momentum: float = 0.0
) -> Tensor:
    """Return the residuals of one run, initially and after each step, (steps + 1, samples, ...).

    Args:
        kernel: A full kernel, or a traced one, under which the outputs evolve independently.
        residuals: Initial outputs minus targets, (samples, ...).
        batches: The sample indices of each step, for example those of a real run.
        rate: The learning rate.
        momentum: As in ``torch.optim.SGD``.
    """
    matrix, samples = as_kernel_matrix(kernel)
    start, shape = _residual_columns(residuals, samples, len(matrix))
    _check_arguments(rate, momentum, len(batches), start)
    columns = matrix.T.contiguous().view(samples, -1, len(matrix))
    path, velocity = start.new_empty(len(batches) + 1, *start.shape), torch.zeros_like(start)
    path[0] = start
    for step, given in enumerate(batches):
        batch = as_finite_tensor("a batch", given).cpu()
        if (
            batch.dim() != 1
            or batch.dtype not in {torch.int32, torch.int64}
            or batch.min() < 0
            or batch.max() >= samples
        ):
            raise ValueError(f"a batch must be a row of indices from 0 to {samples - 1}, got {batch}")
        chosen = path[step].unflatten(0, (samples, -1))[batch].flatten(0, 1)
        velocity = momentum * velocity + columns[batch].flatten(0, 1).T @ chosen / len(batch)
        path[step + 1] = path[step] - rate * velocity
    return path.view(-1, *shape)


def _residual_columns(residuals: Values, samples: int, rows: int) -> tuple[Tensor, torch.Size]:
    """Return residuals as the columns that a kernel's matrix acts on, and the shape in which they were given."""
    given = as_finite_tensor("residuals", residuals)
    if len(given) != samples or rows not in {samples, given.numel()}:
        outputs = "" if rows == samples else f" with {rows // samples} outputs"
        raise ValueError(
            f"residuals must be those of the kernel's {samples} samples{outputs}, got {tuple(given.shape)}"
        )
    return given.to("cpu", torch.float64).reshape(rows, -1), given.shape


def _check_arguments(rate: float, momentum: float, steps: int, start: Tensor) -> None:
    check_positive("rate", rate)
    check_share("momentum", momentum, zero=True)
    check_size("the path", (steps + 1) * start.numel(), "take fewer steps", 2**26)


def _outer_square(vectors: Tensor) -> Tensor:
    return vectors.unsqueeze(-1) * vectors.unsqueeze(-2)
