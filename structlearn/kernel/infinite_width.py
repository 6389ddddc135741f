"""Perceptrons in the NTK parametrisation, and the kernel of infinitely wide ones (Jacot 2018)."""

from __future__ import annotations

import copy
from collections.abc import Sequence
from math import sqrt
from typing import TYPE_CHECKING, Final, NamedTuple

import numpy as np
import torch
from torch import Tensor, nn

from structlearn.arguments.checks import check_choice, check_count, check_positive
from structlearn.initialisation.meanfield import MeanField, values_and_slopes
from structlearn.kernel.dual_activation import DualActivation
from structlearn.kernel.input_checks import Values, check_size
from structlearn.kernel.per_sample_function import check_sample_sets
from structlearn.models.activations import activation_layer

if TYPE_CHECKING:
    from structlearn.initialisation.meanfield import Activation

PARAMETRISATIONS: Final = ("ntk", "standard")
Deviations = float | Sequence[float]
"""One deviation for all layers, or one for each, the output layer included."""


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
