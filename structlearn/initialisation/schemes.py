"""Weight initialization schemes: He (Kaiming), edge of chaos, Glorot (Xavier), orthogonal, normal, LSUV, torch's.

LSUV and the edge of chaos are data-dependent: their weights are scaled by the statistics of a batch.
"""

from collections.abc import Callable, Mapping
from math import isfinite, sqrt
from typing import Any, Final

import torch
from torch import Tensor, nn

from structlearn.arguments.checks import check_choice
from structlearn.arguments.spellings import released_value
from structlearn.initialisation.edge_of_chaos_solver import Edge, edge_of_chaos
from structlearn.initialisation.find_layers import (
    NORM_LAYERS,
    Layer,
    Layers,
    fan_in,
    find_activation,
    find_linear_layers,
)
from structlearn.initialisation.meanfield import Activation, MeanField
from structlearn.torch_utils.example_inputs import Example, call_with_arguments, example_arguments
from structlearn.torch_utils.model_copy import copy_model
from structlearn.torch_utils.restore_state import preserve_rng_state

STARTS: Final[Mapping[str, tuple[str, ...]]] = {
    "he": ("activation",),
    "edge": ("batch", "activation", "bias"),
    "glorot": (),
    "orthogonal": ("activation",),
    "normal": ("std",),
    "lsuv": ("batch",),
    "torch": (),
}
"""The initialization schemes, each with the arguments of :func:`initialise` that it uses."""
NORMAL_STD: Final = 0.01
"""Default standard deviation of the weights in the scheme `normal`."""


def initialise(
    network: nn.Module,
    start: str,
    batch: Example | None = None,
    *,
    activation: Activation | None = None,
    bias: float | None = None,
    std: float | None = None,
    output: bool = False,
) -> nn.Module:
    """Initialize the weights and biases of a model's linear layers and convolutions in place, and return the model.

    Values are drawn from torch's global generator. Other layers are unchanged. Biases are 0, except with `edge` and
    `torch`.

    - `he`: N(0, gain^2 / fan_in), with the gain at which the activation preserves a variance of 1.
    - `edge`: weights and biases from :func:`edge_of_chaos`. The first layer is scaled by the mean square of its
      input, so that the variance starts at its fixed point.
    - `glorot`: uniform, with the variance 2 / (fan_in + fan_out).
    - `orthogonal`: orthogonal rows (or columns, if they are fewer), with the mean square of `he`.
    - `normal`: N(0, std^2).
    - `lsuv`: orthogonal; then each layer is divided by the standard deviation of its outputs on the batch.
    - `torch`: each layer's own `reset_parameters()`; weights and biases are uniform within +-1 / sqrt(fan_in).

    With ReLU, `he` is already on the edge of chaos. Use `edge` for deep networks with tanh, GELU, SiLU or sigmoid and
    no normalization. With up to four layers, sigmoid trains better from `he`. `edge` and `lsuv` scale a layer by its
    first call, so they do not suit a first layer that is called again later. Transposed convolutions keep their
    weights.

    Args:
        network: Any module, on any device.
        start: The scheme, one of `STARTS`; `kaiming` means `he`, and `xavier` means `glorot`.
        batch: Typical inputs, or a tuple or dict of the model's arguments, for `edge` and `lsuv`.
        activation: The function between the layers, for `he`, `edge` and `orthogonal`. By default, the single kind of
            activation module in the model.
        bias: Standard deviation of the biases, for `edge`; see :func:`edge_of_chaos`.
        std: Standard deviation of the weights, for `normal`; 0.01 by default.
        output: Initialize the output layer too. By default it keeps its weights.

    Raises:
        ValueError: an argument is missing or unused by this scheme, or the scheme does not suit the model.
    """
    start = released_value("model.initialisation", start)
    check_choice("start", start, STARTS)
    for name, given in (("batch", batch), ("activation", activation), ("bias", bias), ("std", std)):
        if given is not None and name not in STARTS[start]:
            takers = ", ".join(each for each, needs in STARTS.items() if name in needs)
            raise ValueError(f"the start {start} does not depend on {name}, which is for {takers}; leave it out")
    if batch is None and "batch" in STARTS[start]:
        raise ValueError(f"the start {start} measures the data; give a batch: initialise(network, {start!r}, inputs)")
    if std is not None and not (isfinite(std) and std > 0):
        raise ValueError(f"std must be a finite number above 0, got {std!r}; leave it out for {NORMAL_STD}")
    layers = find_linear_layers(network, output=output)
    if activation is None and "activation" in STARTS[start]:
        activation = find_activation(network)
    if start == "edge":
        assert activation is not None
        assert batch is not None
        _init_on_edge(network, layers, batch, edge_of_chaos(activation, bias))
        return network
    gain = 1.0 if activation is None else MeanField(activation).variance(1.0, 1.0, 0.0) ** -0.5
    for layer in layers.values():
        _init_layer(layer, start, gain, std or NORMAL_STD)
    if batch is not None:
        scale_to_unit_variance(network, layers, batch)
    return network


@torch.no_grad()
def _init_layer(layer: Layer, start: str, gain: float, std: float) -> None:
    weight = layer.weight
    match start:
        case "he":
            weight.normal_(std=gain / sqrt(fan_in(layer)))
        case "glorot":
            fan_out = len(weight) // getattr(layer, "groups", 1) * weight[0, 0].numel()
            bound = sqrt(6 / (fan_in(layer) + fan_out))
            weight.uniform_(-bound, bound)
        case "normal":
            weight.normal_(std=std)
        case "torch":
            layer.reset_parameters()
            return
        case _:  # orthogonal_ needs a contiguous tensor of 32 bits or more
            tall = sqrt(max(1.0, len(weight) / fan_in(layer)))
            weight.copy_(nn.init.orthogonal_(torch.empty(weight.shape, device=weight.device), gain * tall))
    if layer.bias is not None:
        layer.bias.zero_()


@torch.no_grad()
def _init_on_edge(network: nn.Module, layers: Layers, batch: Example, edge: Edge) -> None:
    without = [name for name, layer in layers.items() if layer.bias is None]
    if edge.bias and without and not any(isinstance(each, NORM_LAYERS) for each in network.modules()):
        raise ValueError(
            f"the edge of chaos of this activation needs biases of deviation {edge.bias:g}, and the layer {without[0]} "
            f"has none; give it biases, or take the lsuv initialisation"
        )
    first, square = measure_first_input(network, layers, batch)
    for name, layer in layers.items():
        of_weights = edge.q - (0.0 if layer.bias is None else edge.bias**2)
        variance = of_weights / square if name == first else edge.weight**2
        layer.weight.normal_(std=sqrt(variance / fan_in(layer)))
        if layer.bias is not None:
            layer.bias.normal_(std=edge.bias)


def measure_first_input(network: nn.Module, layers: Layers, batch: Example) -> tuple[str, float]:
    """Return the name of the layer that a batch reaches first, and the mean square of its input."""
    seen: dict[str, float] = {}

    def look(name: str, given: Tensor, _: Tensor) -> None:
        if not seen:
            seen[name] = _check_mean_square(float(given.float().square().mean()), f"the input of the layer {name}")

    _visit_layers(network, layers, batch, look)
    return next(iter(seen.items()))


def scale_to_unit_variance(network: nn.Module, layers: Layers, batch: Example) -> None:
    """Divide each layer's weights by the standard deviation of its outputs on a batch. The biases must be 0.

    One forward pass is enough, because each layer passes on its output as rescaled.
    """
    deviations: dict[str, float] = {}

    def divide(name: str, _: Tensor, output: Tensor) -> Tensor:
        if name not in deviations:
            deviations[name] = sqrt(
                _check_mean_square(float(output.float().var(correction=0)), f"the output of the layer {name}")
            )
        return output / deviations[name]

    _visit_layers(network, layers, batch, divide)
    for weight, deviation in {layers[name].weight: each for name, each in deviations.items()}.items():
        weight.detach().div_(deviation)


def _check_mean_square(square: float, what: str) -> float:
    if not (isfinite(square) and square > 0):
        raise ValueError(
            f"{what} has the mean square {square:g} on this batch, so no weights can be scaled by it; give samples "
            f"that are finite and differ from each other"
        )
    return square


@torch.no_grad()
def _visit_layers(
    network: nn.Module, layers: Layers, batch: Example, visit: Callable[[str, Tensor, Tensor], Tensor | None]
) -> None:
    """Run a batch through a copy of a model, without dropout but with normalization layers in training mode.

    Args:
        network: The model.
        layers: Layers to visit.
        batch: The model's input.
        visit: Called with a layer's name, input and output; it may return a replacement for the output.
    """
    trial, visited = copy_model(network, training=True), set()

    def hook(name: str) -> Callable[..., Tensor | None]:
        def call_visit(_: nn.Module, given: tuple[Any, ...], named: dict[str, Any], output: Tensor) -> Tensor | None:
            visited.add(name)
            return visit(name, given[0] if given else named["input"], output)

        return call_visit

    for name, module in trial.named_modules():
        module.training = module.training and isinstance(module, NORM_LAYERS)
        if name in layers:
            module.register_forward_hook(hook(name), with_kwargs=True)
    with preserve_rng_state(network):
        call_with_arguments(trial, example_arguments(network, batch))
    if not visited:
        raise ValueError(
            "the network calls none of its hidden linear layers and convolutions; take another initialisation"
        )
