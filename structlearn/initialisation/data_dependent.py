"""Data-dependent initialization: weights that are scaled by the statistics of a batch (LSUV, edge of chaos)."""

from __future__ import annotations

from math import isfinite, sqrt
from typing import TYPE_CHECKING, Any

import torch
from torch import Tensor, nn

from structlearn.initialisation.find_layers import NORM_LAYERS
from structlearn.torch_utils.example_inputs import Example, call_with_arguments, example_arguments
from structlearn.torch_utils.model_copy import copy_model
from structlearn.torch_utils.restore_state import preserve_rng_state

if TYPE_CHECKING:
    from collections.abc import Callable

    from structlearn.initialisation.find_layers import Layers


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
