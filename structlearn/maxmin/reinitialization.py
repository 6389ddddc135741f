"""Reinitialize a converted model, for training from scratch."""

from __future__ import annotations

from math import prod
from typing import TYPE_CHECKING

import torch
from torch import nn
from torch.nn.modules.conv import _ConvNd

from structlearn.fx_graph import last_layer
from structlearn.models.activations import MaxMin, gain_of
from structlearn.structure.channel_tracing import OUTPUT_REASON

if TYPE_CHECKING:
    from structlearn.structure import Structure


@torch.no_grad()
def reinitialize_weights(model: nn.Module, structure: Structure) -> None:
    """Give all layers new initial weights, as :mod:`structlearn.models` does, from torch's global generator.

    The weights of linear layers and convolutions are normal with deviation gain / sqrt(fan_in), and their biases are
    zero. The gain is that of MaxMin, which equals ReLU's: each of its two parts has half of the second moment, and
    there are twice as many channels. Output layers and all other layers of torch's start as torch initializes them.
    Parameters without a layer stay as they are.
    """
    output_layers = {name for name, why in structure.fixed.items() if why == OUTPUT_REASON}
    output_layers.add(last_layer(model, (nn.Linear, _ConvNd)) or "")
    factor = gain_of(MaxMin())
    for name, module in model.named_modules():
        parameter_names = {key for key, _ in module.named_parameters(recurse=False)}
        if isinstance(module, nn.Linear | _ConvNd) and "weight" in parameter_names and name not in output_layers:
            fan_in = module.weight[0].numel()
            if isinstance(module, _ConvNd) and module.transposed:
                fan_in = module.in_channels // module.groups * prod(module.kernel_size)
            nn.init.normal_(module.weight, std=factor / fan_in**0.5)
            if module.bias is not None:
                nn.init.zeros_(module.bias)
        elif parameter_names and (
            reset := getattr(module, "reset_parameters", getattr(module, "_reset_parameters", None))
        ):
            reset()
