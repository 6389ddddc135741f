"""Perceptrons in the NTK parametrisation, and the kernel of infinitely wide ones (Jacot 2018).

It needs the dual activation: E f(u) f(v) and E f'(u) f'(v) for correlated Gaussians u and v.
"""

import copy
from collections.abc import Sequence
from math import pi, sqrt
from typing import Final, NamedTuple

import numpy as np
import torch
from torch import Tensor, nn

from structlearn.arguments.checks import check_choice, check_count, check_positive
from structlearn.initialisation.meanfield import (
    VARIANCE_RANGE,
    Activation,
    MeanField,
    gauss_legendre,
    values_and_slopes,
)
from structlearn.kernel.input_checks import Values, check_size
from structlearn.kernel.per_sample_function import check_sample_sets
from structlearn.models.activations import activation_layer

PARAMETRISATIONS: Final = ("ntk", "standard")
Deviations = float | Sequence[float]
"""One deviation for all layers, or one for each, the output layer included."""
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


class _LayerSpec(NamedTuple):
    fan_in: int
    weight: float
    bias: float


class NtkLinear(nn.Module):
    """A linear layer with parameters N(0, 1), scaled in the forward pass: weight W x / sqrt(inputs) + bias b.

    With a deviation `bias` of 0 it has no biases.
    """

    def __init__(self, inputs: int, outputs: int, weight: float, bias: float) -> None:
        super().__init__()
        self.linear = nn.Linear(inputs, outputs, bias=bias > 0)
        for parameter in self.linear.parameters():
            nn.init.normal_(parameter)
        self.after = bias or 1.0
        self.before = weight / (sqrt(inputs) * self.after)

    def forward(self, x: Tensor) -> Tensor:
        """Map (batch, inputs) to (batch, outputs)."""
        y: Tensor = self.linear(self.before * x)
        return self.after * y


class _FunctionModule(nn.Module):
    def __init__(self, function: Activation) -> None:
        super().__init__()
        self.function = function

    def forward(self, x: Tensor) -> Tensor:
        return self.function(x)


def ntk_perceptron(
    inputs: int,
    outputs: int,
    *,
    widths: Sequence[int],
    activation: str | Activation = "relu",
    weight: Deviations | None = None,
    bias: Deviations = 0.0,
) -> nn.Sequential:
    """Return a perceptron in the NTK parametrisation, drawn from torch's global generator.

    It flattens each sample to `inputs` features. The other arguments are those of :func:`infinite_kernel`. As there,
    parameters of the activation are not trained.
    """
    function = _resolve_activation(activation)
    layers = _layer_specs(check_count("inputs", inputs), widths, function, weight, bias)
    chain: list[nn.Module] = [nn.Flatten()]
    for layer, units in zip(layers, [*widths, check_count("outputs", outputs)], strict=True):
        chain.append(NtkLinear(layer.fan_in, units, layer.weight, layer.bias))
        chain.append(copy.deepcopy(function) if isinstance(function, nn.Module) else _FunctionModule(function))
        chain[-1].requires_grad_(requires_grad=False)
    return nn.Sequential(*chain[:-1])


def infinite_kernel(
    inputs: Values,
    others: Values | None = None,
    *,
    widths: Sequence[int],
    activation: str | Activation = "relu",
    weight: Deviations | None = None,
    bias: Deviations = 0.0,
    parametrisation: str = "ntk",
) -> Tensor:
    """Return the kernel of each output of a wide perceptron at its start, (samples, others), in float64.

    The covariance of a unit's values for two samples is S <- weight^2 E f f + bias^2, from layer to layer. The kernel
    is K <- S + weight^2 E f' f' K. In the standard parametrisation, fan_in E f f + 1 takes the place of S in that sum.

    `weight` and `bias` are one number, or a list with one for each layer. With ``parametrisation="standard"``,
    torch's default ``nn.Linear`` has ``weight=3**-0.5`` and a `bias` of 1 / sqrt(3 fan_in). The built-in ``mlp`` with
    ReLU has ``weight=[2**0.5, ..., 2**0.5, 3**-0.5]``.

    ReLU and ``nn.LeakyReLU`` have a closed form. Other activations are integrated, to about four digits up to a
    variance of 10. With a kink, similar samples are slow: 256 samples in a deep network take minutes. Such pairs have
    two digits if the kink is not at 0, as in ``hardtanh``.

    Args:
        inputs: Samples along the first axis; each is flattened.
        others: The samples of the columns; by default the inputs again.
        widths: Units of each hidden layer. In the NTK parametrisation only their number matters.
        activation: A name of ``structlearn.models``, or any continuous function or module that acts on single values.
        weight: Deviation of the weights times sqrt(fan_in). By default He's, which keeps a variance of 1.
        bias: Deviation of the biases.
        parametrisation: "ntk" as in :func:`ntk_perceptron`, or "standard" as in ``nn.Linear``, where the scaled
            weights are the parameters and every layer has biases. That kernel grows with the widths.
    """
    check_choice("parametrisation", parametrisation, PARAMETRISATIONS)
    sets = [each.to("cpu", torch.float64).reshape(len(each), -1) for each in check_sample_sets(inputs, others)]
    x, other = sets[0], sets[-1]
    if x.shape[1] != other.shape[1]:
        raise ValueError(f"inputs have {x.shape[1]} values a sample, and others {other.shape[1]}; make them equal")
    check_size("the kernel", len(x) * len(other), "take fewer samples", 2**24)  # each takes 140 bytes on the way
    function = _resolve_activation(activation)
    layers, pairs = _layer_specs(x.shape[1], widths, function, weight, bias), DualActivation(function)
    products, squares = x @ other.T / x.shape[1], [each.square().mean(1) for each in sets]
    kernel = slopes = torch.zeros_like(products)
    for index, layer in enumerate(layers):
        covariance = layer.weight**2 * products + layer.bias**2
        own = covariance if parametrisation == "ntk" else layer.fan_in * products + 1
        kernel = own + layer.weight**2 * slopes * kernel
        if index < len(widths):
            q = [layer.weight**2 * each + layer.bias**2 for each in squares]
            (products, slopes), squares = pairs.means(q[0], q[-1], covariance), [pairs.squares(each) for each in q]
    if not kernel.isfinite().all():
        raise ValueError("the kernel is too large for float64; normalise the inputs, or take smaller weights")
    return kernel


def _resolve_activation(given: str | Activation) -> Activation:
    return activation_layer(given) if isinstance(given, str) else given


def _layer_specs(
    inputs: int, widths: Sequence[int], activation: Activation, weight: Deviations | None, bias: Deviations
) -> list[_LayerSpec]:
    if not isinstance(widths, Sequence):
        raise ValueError(f"widths must be a list with the units of each hidden layer, got {widths!r}")  # noqa: TRY004
    field = MeanField(activation)
    channels = values_and_slopes(field.activation, field.grid[:1])[0].shape[1]
    fans = [inputs, *(channels * check_count("each width", each) for each in widths)]
    weights = _per_layer_values(
        "weight", field.variance(1.0, 1.0, 0.0) ** -0.5 if weight is None else weight, len(fans)
    )
    return [_LayerSpec(*each) for each in zip(fans, weights, _per_layer_values("bias", bias, len(fans)), strict=True)]


def _per_layer_values(what: str, given: Deviations, layers: int) -> list[float]:
    values = np.atleast_1d(given).tolist() * (1 if np.ndim(given) else layers)
    if len(values) != layers:
        raise ValueError(
            f"{what} must be one number, or one for each of the {layers} layers, the last included, got {len(values)}"
        )
    return [check_positive(what, each, zero=what == "bias") for each in values]
