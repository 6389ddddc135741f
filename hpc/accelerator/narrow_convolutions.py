"""A guard against a crash of torch's CPU kernels (see :mod:`structlearn.torch_utils.narrow_convolutions`).

Narrow layers alone compute in the default memory format. A model with such a layer must not be compiled.
"""

from typing import Any

import torch
from torch import nn

from structlearn.torch_utils.narrow_convolutions import is_narrow_convolution
from structlearn.torch_utils.shards import is_sharded


class NarrowConvolutionGuard:
    """Keeps a model's narrow convolutions out of the channels-last format. Other layers get no hook."""

    def __init__(self, model: nn.Module) -> None:
        self._model, self._hooked = model, set[nn.Module]()
        self.is_needed = False
        """Whether the last :meth:`update` has found a narrow layer."""

    def update(self) -> None:
        """Guard the layers that are narrow now. Call it before training continues."""
        layers = list(filter(is_narrow_convolution, self._model.modules()))
        self.is_needed = bool(layers)
        for layer in layers:
            for weight in (each for each in layer.parameters() if each.shape[2:] == (1, 1) and not is_sharded(each)):
                weight.data = weight.data.flatten().view(weight.shape)  # the same memory, with the default strides
            if layer not in self._hooked:
                layer.register_forward_pre_hook(_contiguous_input)
                self._hooked.add(layer)


def _contiguous_input(layer: nn.Module, arguments: tuple[Any, ...]) -> tuple[Any, ...] | None:
    if arguments and torch.is_grad_enabled() and is_narrow_convolution(layer):
        return arguments[0].contiguous(), *arguments[1:]
    return None
