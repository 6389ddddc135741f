"""The priors of :mod:`structlearn.priors` for variational inference, normalized and scaled to the variance 1."""

from __future__ import annotations

import math
from typing import TYPE_CHECKING, Any, Final

import numpy as np
import torch
from numpy.polynomial.polynomial import polyval
from torch import Tensor

from structlearn.arguments.prior_data import prior_data
from structlearn.priors import Prior
from structlearn.priors.quadrature import panel_nodes

if TYPE_CHECKING:
    from collections.abc import Sequence

_TAIL_DEPTH: Final = 50.0
"""A table's tails are integrated until the log density has fallen by this."""


class PolynomialPrior:
    """The density exp(-polynomial), whose cross-entropy with a Gaussian has a closed form."""

    def __init__(self, coefficients: Sequence[float]) -> None:
        powers = np.array([0.0, *coefficients[1:]])
        prior = Prior(lambda theta: -polyval(theta, powers))
        deviation = math.sqrt(prior.variance)
        powers = powers * deviation ** np.arange(len(powers))
        powers[0] = prior.log_kappa - math.log(deviation)
        self._coefficients: list[float] = powers.tolist()

    def cross_entropy(self, mu: Tensor, log_sigma: Tensor) -> Tensor:
        """Return -E ln prior(w) for w ~ N(mu, sigma^2), summed.

        The moments follow from m_k = mu m_(k-1) + (k - 1) sigma^2 m_(k-2).
        """
        variance = (2 * log_sigma).exp()
        before, moment = torch.ones_like(mu), mu
        total = self._coefficients[0] + self._coefficients[1] * mu
        for order, coefficient in enumerate(self._coefficients[2:], start=2):
            before, moment = moment, mu * moment + (order - 1) * variance * before
            total = total + coefficient * moment
        return total.sum()


class TabulatedPrior:
    """A density whose logarithm is linear between given points, and beyond them."""

    def __init__(self, points: Sequence[float], log_density: Sequence[float]) -> None:
        x, y = np.array(points), np.array(log_density) - max(log_density)
        slopes = np.diff(y) / np.diff(x)
        ends = np.concatenate([[x[0] - _TAIL_DEPTH / slopes[0]], x, [x[-1] - _TAIL_DEPTH / slopes[-1]]])
        heights = np.concatenate([[y[0] - _TAIL_DEPTH], y, [y[-1] - _TAIL_DEPTH]])
        # Panels also end at distances from the points that halve, for a density that falls steeply between two.
        shares = 2.0 ** -np.arange(1, 12)[:, None] * np.diff(ends)
        nodes, weights = panel_nodes(np.unique([*ends, *(ends[:-1] + shares).flat, *(ends[1:] - shares).flat]))
        mass = weights * np.exp(np.interp(nodes, ends, heights))
        mean = np.average(nodes, weights=mass)
        deviation = math.sqrt(np.average((nodes - mean) ** 2, weights=mass))
        y = y - math.log(mass.sum() / deviation)
        self._table = torch.from_numpy(np.stack([x[:-1] / deviation, y[:-1], slopes * deviation]))
        self._copies: dict[tuple[torch.device, torch.dtype], Tensor] = {}

    def __call__(self, weights: Tensor) -> Tensor:
        """Return ln prior of each weight."""
        key = weights.device, weights.dtype
        if key not in self._copies:
            self._copies[key] = self._table.to(*key)
        starts, heights, slopes = self._copies[key]
        piece = torch.bucketize(weights.detach().contiguous(), starts[1:])
        return torch.addcmul(heights[piece], slopes[piece], weights - starts[piece])


def standardize_prior(prior: Any) -> PolynomialPrior | TabulatedPrior:
    """Return a found prior, or its plain data, as the density of w / (its standard deviation)."""
    data = prior_data(prior)
    if "polynomial" in data:
        return PolynomialPrior(data["polynomial"])
    return TabulatedPrior(data["points"], data["log_density"])
