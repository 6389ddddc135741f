"""A guard against a crash of torch's CPU kernels in layers that pruning can produce.

In torch 2.13, the backward pass of a strided 1x1 convolution with 2 to 7 input channels writes out of bounds if its
input or its weight is channels-last. So these layers alone compute in the default memory format.
torch.compile converts all convolutions on the CPU to channels-last, so a model with such a layer must not be compiled.
"""

from typing import Any, Final

import torch
from torch import nn

UNSAFE_CHANNELS: Final = range(2, 8)


def is_narrow_convolution(module: nn.Module) -> bool:
    """Return whether a module is a convolution on the CPU that is not safe in the channels-last format."""
    if not isinstance(module, nn.Conv2d) or module.kernel_size != (1, 1) or max(module.stride) == 1:
        return False
    return module.in_channels // module.groups in UNSAFE_CHANNELS and all(each.is_cpu for each in module.parameters())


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
            for weight in (each for each in layer.parameters() if each.shape[2:] == (1, 1)):
                weight.data = weight.data.flatten().view(weight.shape)  # the same memory, with the default strides
            if layer not in self._hooked:
                layer.register_forward_pre_hook(_contiguous_input)
                self._hooked.add(layer)


def _contiguous_input(layer: nn.Module, arguments: tuple[Any, ...]) -> tuple[Any, ...] | None:
    if arguments and torch.is_grad_enabled() and is_narrow_convolution(layer):
        return arguments[0].contiguous(), *arguments[1:]
    return None
