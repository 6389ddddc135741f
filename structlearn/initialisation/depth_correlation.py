"""How the correlation of two inputs grows with depth, in an infinitely wide network on the edge of chaos."""

from math import asin, pi, sqrt

import torch

from structlearn.initialisation.edge_of_chaos_solver import Edge
from structlearn.initialisation.meanfield import Activation, MeanField, gauss_legendre, values_and_slopes


@torch.no_grad()
def correlation_gaps(activation: Activation, edge: Edge, layers: int) -> list[float]:
    """Return 1 - c after each layer, where c is the correlation of two initially uncorrelated inputs.

    1 - c is computed as weight^2 E (f(u) - f(v))^2 / 2q, which stays accurate for c close to 1. The expectation is
    taken in polar coordinates, split where u or v is 0, which is exact for a kink at 0.
    """
    function = MeanField(activation).activation
    radii, along = gauss_legendre(torch.tensor([0.0, 0.25, 1.0, 3.0, 8.0], dtype=torch.float64, device="cpu"), 12)
    along = along * radii * (-radii.square() / 2).exp() / (2 * pi)
    nodes, weights = gauss_legendre(torch.linspace(0, 1, 4, dtype=torch.float64, device="cpu"), 8)
    found = [1.0]
    for _ in range(layers):
        angle = 2 * asin(sqrt(found[-1] / 2))
        half = torch.cat([angle * nodes, angle + (pi - angle) * nodes])
        angles, around = torch.cat([half, half + pi]), torch.cat([angle * weights, (pi - angle) * weights]).repeat(2)
        u, v = (function(sqrt(edge.q) * radii.outer(each.sin()).view(-1, 1)) for each in (angles, angles - angle))
        distance = along @ (u - v).square().mean(1).view(len(radii), -1) @ around
        found.append(edge.weight**2 * float(distance) / (2 * edge.q))
    return found[1:]


def gap_constant(activation: Activation, edge: Edge) -> float:
    """Return b = 2 E f'^2 / (q E f''^2) of a smooth activation: 1 - c tends to b / layers."""
    field, step = MeanField(activation), 1e-5
    after, before = (values_and_slopes(field.activation, field.grid + each)[1] for each in (step, -step))
    bends = ((after - before) / (2 * step)).square().mean(1)
    return 2 * field.chi(edge.q, 1.0) / (edge.q * field.mean(bends, edge.q))
