"""Negative log density of samples under two Gaussians fitted to them, with the gradient in closed form.

See Blot 2018, section 5.3.2.
"""

import math
from collections.abc import Iterator
from typing import Any, Final, NamedTuple

import torch
from torch import Tensor

MIN_VARIANCE: Final = 1e-6
"""Smallest variance of a mode; without it a constant coordinate would have an infinite density."""

CPU_CHUNK_SIZE: Final = 1 << 16
"""Number of values in a chunk on a CPU, so that a dozen passes over a chunk stay in the cache."""

_DEVICE_CHUNK_SIZE: Final = 1 << 24
"""Number of values in a chunk on other devices, where only memory is scarce."""


class Modes(NamedTuple):
    """A mixture for each coordinate, [D] each (Blot 2018, equation 5.11)."""

    share1: Tensor
    """alpha, the share of the mode M = 1."""
    mean1: Tensor
    variance1: Tensor
    share0: Tensor
    """1 - alpha, summed separately: if alpha is nearly 1, a difference would have no correct digits left."""
    mean0: Tensor
    variance0: Tensor


def negative_log_density(
    x: Tensor, noise: Tensor, basis: Tensor | None = None, *, mixture: bool = True
) -> tuple[Tensor, Modes]:
    """Return minus the mean over samples of sum_i log q(z_i), and the parameters of q.

    Samples are z = V (x_n + noise_{s,n}), for all rows n and all draws s. q is fitted to these samples: by the M-step
    with the responsibilities sigmoid(z) of mode 1 (Blot 2018, section 5.3.2), or as one Gaussian with their mean and
    variance. No gradient flows to q's parameters. (Blot does not say; this is a choice, as for SHADE's means: the
    samples' own gradient is what makes them likelier.) Variances are at least :data:`MIN_VARIANCE`.

    Let v be the narrower mode of a coordinate, w the wider, and a_v and a_w their weighted log densities. Then log q =
    a_w + softplus(d), where d = a_v - a_w is a quadratic in z: nothing cancels far from the narrow mode. a_w and its
    gradient need only sums. The rest is computed in chunks that stay in a CPU's cache, so z is never stored as a whole.
    The same pass computes the gradient, summed over draws.

    Args:
        x: [N, r].
        noise: [S, N, r]; constant.
        basis: V, [D, r]; constant. None: the identity.
        mixture: Whether to fit two modes. Otherwise q is one Gaussian: mode 0, while mode 1 has share 0.
    """
    loss, *modes = _Density.apply(x, noise, basis, mixture)
    return loss, Modes(*modes)


class _Density(torch.autograd.Function):
    @staticmethod
    def forward(ctx: Any, x: Tensor, noise: Tensor, basis: Tensor | None, mixture: bool) -> tuple[Tensor, ...]:
        loss, slope, modes = _loss_and_gradient(x, noise, basis, mixture)
        ctx.save_for_backward(slope)
        ctx.mark_non_differentiable(*modes)
        ctx.set_materialize_grads(False)
        return loss, *modes

    @staticmethod
    def backward(ctx: Any, *gradients: Tensor) -> tuple[Tensor | None, ...]:
        if torch.is_grad_enabled():
            raise RuntimeError("this density has first derivatives only; call backward without create_graph")
        (slope,) = ctx.saved_tensors
        return slope * gradients[0], None, None, None


def _loss_and_gradient(x: Tensor, noise: Tensor, basis: Tensor | None, mixture: bool) -> tuple[Tensor, Tensor, Modes]:
    """Return the loss, its gradient with respect to x, and the modes."""
    draws, rows = noise.shape[:2]
    samples = draws * rows
    middle = x.mean(0) + noise.mean((0, 1))
    centred = noise + (x - middle)
    centre = middle if basis is None else basis @ middle
    squares = _sum_of_squares(centred, basis)  # of z - centre, [D]; z - centre adds up to 0
    modes = (
        _fit_mixture(centred, basis, centre, samples) if mixture else _fit_single_gaussian(squares / samples, centre)
    )
    if not mixture:
        wide, narrow = (modes.share0, modes.mean0 - centre, modes.variance0), None
    else:
        first = modes.variance1 > modes.variance0
        ones, zeros = (modes.share1, modes.mean1, modes.variance1), (modes.share0, modes.mean0, modes.variance0)
        pairs = [(torch.where(first, a, b), torch.where(first, b, a)) for a, b in zip(ones, zeros, strict=True)]
        (share_w, share_v), (mean_w, mean_v), (variance_w, variance_v) = pairs
        wide, narrow = (share_w, mean_w - centre, variance_w), (share_v, mean_v - centre, variance_v)
    share, mean, variance = wide
    top = share.log() - 0.5 * (2 * math.pi * variance).log()
    total = (samples * top - 0.5 * (squares + samples * mean.square()) / variance).sum()
    summed = centred.sum(0)
    slope = (draws * mean - (summed if basis is None else summed @ basis.mT)) / variance
    if narrow is not None:
        total = total + _narrow_mode_term(centred, basis, wide, narrow, slope)
    if basis is not None:
        slope = slope @ basis
    return -total / samples, slope.div_(-samples), modes


_Mode = tuple[Tensor, Tensor, Tensor]
"""Share, mean and variance, [D] each."""


def _narrow_mode_term(centred: Tensor, basis: Tensor | None, wide: _Mode, narrow: _Mode, slope: Tensor) -> Tensor:
    """Return the sum of softplus(d), and add its gradient to `slope`, [N, D]."""
    (share_w, mean_w, variance_w), (share_v, mean_v, variance_v) = wide, narrow
    square = 0.5 * (1 / variance_w - 1 / variance_v)
    linear = mean_v / variance_v - mean_w / variance_w
    constant = (share_v / share_w).log() + 0.5 * (variance_w / variance_v).log()
    constant = constant + 0.5 * (mean_w.square() / variance_w - mean_v.square() / variance_v)
    sums = []
    for row_slice, z, part, d in _iter_chunks(centred, basis):
        torch.addcmul(linear, z, square, out=part)
        torch.addcmul(constant, part, z, out=d)
        part.addcmul_(z, square)  # the derivative of d by z
        sums.append(torch.nn.functional.softplus(d).sum())
        weight, rows = d.sigmoid_(), row_slice.stop - row_slice.start
        if len(z) == rows:
            slope[row_slice].addcmul_(weight, part)
        else:
            slope[row_slice].add_(weight.mul_(part).view(-1, rows, len(linear)).sum(0))
    return torch.stack(sums).sum()


def _fit_mixture(centred: Tensor, basis: Tensor | None, centre: Tensor, samples: int) -> Modes:
    """Return the modes of the M-step with responsibilities sigmoid(z)."""
    found = []
    for _, z, share, product in _iter_chunks(centred, basis):
        for sign, start in ((1, centre), (-1, -centre)):  # sigmoid(z), sigmoid(-z)
            torch.add(start, z, alpha=sign, out=share)
            torch.mul(share.sigmoid_(), z, out=product)
            found += [share.sum(0), product.sum(0), product.mul_(z).sum(0)]
    mass1, first1, second1, mass0, first0, second0 = torch.stack(found).view(-1, 6, len(centre)).double().sum(0)
    modes = []
    for mass, first, second in ((mass1, first1, second1), (mass0, first0, second0)):
        least = mass.clamp(min=torch.finfo(centred.dtype).tiny)
        mean = first / least
        variance = (second / least - mean.square()).clamp(min=MIN_VARIANCE)
        modes += [(least / samples).clamp(min=torch.finfo(centred.dtype).tiny), mean + centre, variance]
    return Modes(*(each.to(centred.dtype) for each in modes))


def _fit_single_gaussian(variance: Tensor, centre: Tensor) -> Modes:
    """Return one Gaussian as mode 0."""
    ones = torch.ones_like(centre)
    return Modes(torch.zeros_like(ones), torch.zeros_like(ones), ones, ones, centre, variance.clamp(min=MIN_VARIANCE))


def _sum_of_squares(centred: Tensor, basis: Tensor | None) -> Tensor:
    """Return sums over samples of (z - centre)^2, [D]; with a basis, from the second moments of its coordinates."""
    flat = centred.flatten(0, 1)
    if basis is None:
        return flat.square().sum(0)
    return (basis @ (flat.mT @ flat)).mul_(basis).sum(1).clamp_(min=0.0)


def _iter_chunks(centred: Tensor, basis: Tensor | None) -> Iterator[tuple[slice, Tensor, Tensor, Tensor]]:
    """Yield chunks: the rows, their z - centre [some draws of these rows, D], and two work arrays of the same size.

    All chunks use the same memory: on a CPU, new memory for each one would cost more than the work in it.
    """
    draws, rows, columns = centred.shape
    dimension = columns if basis is None else len(basis)
    chunk_size = CPU_CHUNK_SIZE if centred.device.type == "cpu" else _DEVICE_CHUNK_SIZE
    height = max(1, min(rows, chunk_size // dimension))
    depth = 1 if height < rows else max(1, min(draws, chunk_size // (height * dimension)))
    memory = centred.new_empty(3, height * depth, dimension)
    for start in range(0, rows, height):
        row_slice = slice(start, min(start + height, rows))
        for draw in range(0, draws, depth):
            part = centred[draw : draw + depth, row_slice].flatten(0, 1)
            z, *others = memory[:, : len(part)]
            if basis is None:
                z.copy_(part)
            else:
                torch.mm(part, basis.mT, out=z)
            yield row_slice, z, others[0], others[1]
