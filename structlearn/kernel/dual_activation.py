"""The dual activation: E f(u) f(v) and E f'(u) f'(v) for correlated Gaussians u and v."""

from __future__ import annotations

from math import pi, sqrt
from typing import Final

import torch
from torch import Tensor, nn

from structlearn.initialisation.meanfield import (
    VARIANCE_RANGE,
    Activation,
    MeanField,
    gauss_legendre,
    values_and_slopes,
)

_NUM_TERMS: Final = 64
"""Terms of Mehler's series."""
_TOLERANCE: Final = 1e-6
"""Relative bound on the remainder of the series, above which a pair is integrated numerically."""
_IDENTICAL_TOL: Final = 1e-12
"""Distance from 1 within which a correlation is that of a sample with itself."""
_SAMPLES_PER_CHUNK: Final = 16
"""Samples whose coefficients are computed together."""
_PAIRS_PER_CHUNK: Final = 64
"""Pairs that are integrated together."""


class DualActivation:
    """Both expectations for one activation: in closed form for (leaky) ReLU, else by Mehler's series or quadrature.

    With f's Hermite coefficients a and b at the two variances, the expectation at the correlation c is the sum of
    a_k b_k c^k. That takes one integral per sample, not per pair. The series converges slowly if f has a kink and c is
    close to 1. Its remainder has a known bound, and such pairs are integrated in two dimensions.
    """

    def __init__(self, activation: Activation) -> None:
        self._relu = type(activation) in {nn.ReLU, nn.LeakyReLU} or activation in {torch.relu, nn.functional.relu}
        self._leak = activation.negative_slope if isinstance(activation, nn.LeakyReLU) else 0.0
        self._field = MeanField(activation)
        self._known = torch.stack(values_and_slopes(self._field.activation, self._field.grid))

    def squares(self, q: Tensor) -> Tensor:
        """Return E f^2 for each variance."""
        if self._relu:
            return q * (1 + self._leak**2) / 2
        squares = self._densities(q) @ self._known[0].square().mean(1)
        if (small := q < VARIANCE_RANGE[0]).any():
            squares[small] = self._integrate_pairs(q[small], q[small], torch.ones_like(q[small]))[0]
        return squares

    def means(self, q: Tensor, other_q: Tensor, covariance: Tensor) -> Tensor:
        """Return both means, (2, n, m), for n and m variances and their covariances (n, m)."""
        scale = q.sqrt().outer(other_q.sqrt())
        c = torch.where(scale > 0, covariance / scale, 0).clamp(-1, 1)
        c[c > 1 - _IDENTICAL_TOL] = 1  # an error in c moves the angle by its root
        if self._relu:
            rest = pi - c.acos()
            relu = torch.stack([scale * ((1 - c.square()).sqrt() + rest * c), rest * (scale > 0)]) / (2 * pi)
            relu *= (1 - self._leak) ** 2  # f(u) = leak u + (1 - leak) relu(u)
            relu[0] += self._leak * covariance
            slope, other_slope = (self._leak + (1 - self._leak) * each.sign() / 2 for each in (q, other_q))  # E f'
            relu[1] += self._leak * (slope.unsqueeze(1) + other_slope - self._leak)
            return relu
        terms, whole = self._hermite_coefficients(q)
        other_terms, other_whole = (terms, whole) if other_q is q else self._hermite_coefficients(other_q)
        means = c.new_zeros(2, *c.shape)
        for term, other_term in zip(terms.flip(0), other_terms.flip(0), strict=True):
            means.mul_(c).baddbmm_(term, other_term.mT)
        left, other_left = (whole - terms.square().sum((0, 3))), (other_whole - other_terms.square().sum((0, 3)))
        rest = _pairwise_geometric_mean(left.abs(), other_left.abs())
        same = (c == 1) & torch.isclose(q.unsqueeze(1), other_q, rtol=1e-9, atol=0)
        means += same * rest
        slow = ~same & (rest * c.abs() ** _NUM_TERMS > _TOLERANCE * _pairwise_geometric_mean(whole, other_whole)).any(0)
        slow |= (q.unsqueeze(1) < VARIANCE_RANGE[0]) | (other_q < VARIANCE_RANGE[0])
        for rows, columns in (each.T for each in slow.nonzero().split(_PAIRS_PER_CHUNK) if len(each)):
            means[:, rows, columns] = self._integrate_pairs(q[rows], other_q[columns], c[rows, columns])
        return means

    def _densities(self, q: Tensor) -> Tensor:
        if q.max() > VARIANCE_RANGE[1]:
            raise ValueError(
                f"the variance in a layer reaches {float(q.max()):.3g}, and only ReLU can be integrated above "
                f"{VARIANCE_RANGE[1]:g}; normalise the inputs, or take smaller weights"
            )
        return self._field.weights(q.clamp(min=VARIANCE_RANGE[0]).unsqueeze(1))

    def _hermite_coefficients(self, q: Tensor) -> tuple[Tensor, Tensor]:
        """Return the coefficients of f and f', (terms, 2, n, channels), and the sums of all their squares, (2, n)."""
        known = self._known / sqrt(self._known.shape[2])
        columns, wholes, parts = known.transpose(0, 1).flatten(1), [], []
        for some in q.split(_SAMPLES_PER_CHUNK):
            now, z = self._densities(some), self._field.grid / some.clamp(min=VARIANCE_RANGE[0]).sqrt().unsqueeze(1)
            wholes.append(known.square().sum(2) @ now.T)
            before, terms = torch.zeros_like(now), []
            for k in range(_NUM_TERMS):
                terms.append(now @ columns)
                now, before = before.mul_(-sqrt(k / (k + 1))).addcmul_(z, now, value=1 / sqrt(k + 1)), now
            parts.append(torch.stack(terms))
        return torch.cat(parts, 1).unflatten(2, (2, -1)).transpose(1, 2), torch.cat(wholes, 1)

    def _integrate_pairs(self, q: Tensor, other_q: Tensor, c: Tensor) -> Tensor:
        """Return both means for single pairs, (2, pairs), in polar coordinates that are split where u or v is 0."""
        radii, along = gauss_legendre(
            torch.tensor([0.0, 0.25, 1.0, 2.0, 3.5, 8.0], dtype=torch.float64, device="cpu"), 8
        )
        along = along * radii * (-radii.square() / 2).exp() / (2 * pi)
        nodes, weights = gauss_legendre(torch.tensor([0.0, 0.1, 0.5, 0.9, 1.0], dtype=torch.float64, device="cpu"), 8)
        apart = c.acos().unsqueeze(1)
        half = torch.cat([apart * nodes, apart + (pi - apart) * nodes], 1)
        angles = torch.cat([half, half + pi], 1)
        around = torch.cat([apart * weights, (pi - apart) * weights], 1).repeat(1, 2)
        u, v = (
            values_and_slopes(
                self._field.activation, (variance.sqrt().unsqueeze(1) * each.sin()).flatten().outer(radii).flatten()
            )
            for variance, each in ((q, angles), (other_q, angles - apart))
        )
        products = torch.stack([(one * other).mean(1) for one, other in zip(u, v, strict=True)])
        return (products.view(2, *angles.shape, -1) @ along * around).sum(2)


def _pairwise_geometric_mean(one: Tensor, other: Tensor) -> Tensor:
    return one.sqrt().unsqueeze(2) * other.sqrt().unsqueeze(1)
