"""Mean-field theory: how an infinitely wide layer changes the variance of activations and the norm of gradients."""

import copy
from collections.abc import Callable
from math import pi, sqrt
from typing import Final

import numpy as np
import torch
from torch import Tensor, nn

Activation = Callable[[Tensor], Tensor]
"""A function that maps (values, 1) to (values, channels), row by row."""

VARIANCE_RANGE: Final = (1e-4, 1e3)
"""Range of variances q for which the integrals are accurate."""
_NODES_PER_PANEL: Final = 8
"""Gauss-Legendre nodes in each panel."""
_TOLERANCE: Final = 1e-6
"""Error in the integral of the slope over one panel, above which the panel is halved."""
_MAX_BISECTIONS: Final = 30
_MAX_PANELS: Final = 2**16


class MeanField:
    """Gaussian expectations of an activation f, for weights N(0, weight^2 / fan_in) and biases N(0, bias^2).

    The activation is evaluated once, on a fine grid that is split at its kinks. Gauss-Hermite quadrature is not used:
    at a large variance its nodes miss the curvature near 0, and it finds spurious edges for GELU and Swish.

    Args:
        activation: Any function of tensors; autograd gives its derivative.

    Raises:
        ValueError: the activation is discontinuous, not finite, or constant.
    """

    def __init__(self, activation: Activation) -> None:
        self.activation = _as_float64(activation)
        self._x, self._widths = gauss_legendre(_smooth_panels(self.activation), _NODES_PER_PANEL)
        values, slopes = values_and_slopes(self.activation, self._x)
        if not slopes.any():
            raise ValueError("the activation is constant, so no gradient passes it; take another one")
        self._squares, self._slopes = values.square().mean(1), slopes.square().mean(1)
        self._rises = self._x * (values * slopes).mean(1)

    def mean(self, values: Tensor, q: float) -> float:
        """Return the mean over N(0, q) of a function, given by its values at :attr:`grid`."""
        return float(self._unnormalized_weights(q) @ values) / sqrt(2 * pi * q)

    def weights(self, q: Tensor) -> Tensor:
        """Return the quadrature weights of :attr:`grid` under N(0, q), one row for each variance in the column q."""
        return self._unnormalized_weights(q) / (2 * pi * q).sqrt()

    def _unnormalized_weights(self, q: float | Tensor) -> Tensor:
        exponents = self._x.square() / (-2 * q)
        density = exponents.clamp(min=-200).exp_() * (exponents > -200)  # smaller numbers are slow, and add nothing
        return self._widths * density

    @property
    def grid(self) -> Tensor:
        """Points at which the activation was evaluated."""
        return self._x

    def variance(self, q: float, weight: float, bias: float) -> float:
        """Return V(q) = bias^2 + weight^2 E f^2: the variance in the next layer, before its activation."""
        return bias**2 + weight**2 * self.mean(self._squares, q)

    def chi(self, q: float, weight: float) -> float:
        """Return weight^2 E f'^2: the factor on the squared gradient from one layer to the layer before it."""
        return weight**2 * self.mean(self._slopes, q)

    def slope(self, q: float, weight: float) -> float:
        """Return V'(q) = weight^2 E[f'^2 + f f''], as weight^2 E[x f f'] / q, which holds with kinks, too."""
        return weight**2 * self.mean(self._rises, q) / q


def gauss_legendre(ends: Tensor, nodes: int) -> tuple[Tensor, Tensor]:
    """Return the Gauss-Legendre nodes and weights of all panels between the increasing ``ends``."""
    points, weights = map(torch.from_numpy, np.polynomial.legendre.leggauss(nodes))
    half = ends.diff().unsqueeze(1) / 2
    return (ends[:-1].unsqueeze(1) + half * (1 + points)).flatten(), (half * weights).flatten()


def values_and_slopes(activation: Activation, x: Tensor) -> tuple[Tensor, Tensor]:
    """Return an activation's values and derivatives at the points x, each (points, channels)."""
    with torch.inference_mode(False), torch.enable_grad():
        points = x.clone().requires_grad_()
        try:
            values = activation(points.unsqueeze(1).clone())  # it may work in place
        except RuntimeError as error:
            raise ValueError(
                f"the activation fails on a column of numbers ({error}); give one that acts on each value by itself, "
                f"with torch's functions"
            ) from error
        if not isinstance(values, Tensor) or values.dim() != 2 or len(values) != len(x) or not values.requires_grad:
            raise ValueError(
                "the activation must return a tensor with a value for each one that it gets, which autograd can "
                "differentiate; write it with torch's functions"
            )
        slopes = torch.stack([torch.autograd.grad(each.sum(), points, retain_graph=True)[0] for each in values.T], 1)
    if not (finite := (values.isfinite() & slopes.isfinite()).all(1)).all():
        bad = x[~finite]
        raise ValueError(
            f"the activation or its slope is not finite at {float(bad[bad.abs().argmin()]):.3g}; give one that is "
            f"defined for all numbers"
        )
    return values.detach().double(), slopes


def _as_float64(activation: Activation) -> Activation:
    """Return an activation that takes float64 on the CPU; a module is copied for that."""
    if isinstance(activation, type) or not callable(activation):
        raise ValueError(  # noqa: TRY004 - as all other refusals
            f"the activation must be a function or a module, got {activation!r}; give torch.tanh or nn.Tanh(), say"
        )
    if isinstance(activation, nn.Module):
        other = copy.deepcopy(activation).to("cpu", torch.float64).requires_grad_(False)
        other.eval()
        return other
    return activation


def _smooth_panels(activation: Activation) -> Tensor:
    """Return the ends of panels within which an activation is smooth.

    Panels grow geometrically from 0 in both directions, so that they suit every variance. A panel contains a kink if
    the quadrature of the derivative differs from the difference of the values at its ends.
    """
    side = torch.logspace(-12, 8, 161, base=2, dtype=torch.float64, device="cpu")
    ends = torch.cat([-side.flip(0), side.new_zeros(1), side])
    for _ in range(_MAX_BISECTIONS):
        x, widths = gauss_legendre(ends, _NODES_PER_PANEL)
        values, slopes = values_and_slopes(activation, ends)[0], values_and_slopes(activation, x)[1]
        rises = (widths.unsqueeze(1) * slopes).unflatten(0, (-1, _NODES_PER_PANEL)).sum(1)
        rough = ((rises - values.diff(dim=0)).abs() > _TOLERANCE * (1 + values[1:].abs())).any(1)
        if not rough.any():
            return ends
        middles = ((ends[1:] + ends[:-1]) / 2)[rough]
        if len(ends) > _MAX_PANELS:
            break
        ends = torch.cat([ends, middles]).sort().values
    raise ValueError(
        f"the activation jumps near {round(float(middles[middles.abs().argmin()]), 3) + 0.0:g}, or its slope is not "
        f"that of its values; give a continuous function of single values"
    )
