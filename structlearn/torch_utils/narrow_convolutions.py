"""Convolutions that pruning can produce, and that crash torch's CPU kernels.

In torch 2.16, the backward pass of a strided 1x1 convolution with 2 to 7 input channels writes out of bounds if its
input or its weight is channels-last. torch.compile converts all convolutions on the CPU to that format.
"""

from typing import Final

from torch import nn

UNSAFE_CHANNELS: Final = range(2, 8)


def is_narrow_convolution(module: nn.Module) -> bool:
    """Return whether a module is a convolution on the CPU that is not safe in the channels-last format."""
    if not isinstance(module, nn.Conv2d) or module.kernel_size != (1, 1) or max(module.stride) == 1:
        return False
    return module.in_channels // module.groups in UNSAFE_CHANNELS and all(each.is_cpu for each in module.parameters())
