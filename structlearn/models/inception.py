"""The small Inception network for CIFAR (Zhang and others 2017); the large one is in `googlenet`."""

from typing import Final

import torch
from torch import Tensor, nn

from structlearn.models.activations import channel_growth
from structlearn.models.base import Net, conv_norm_act, half_pool, pooled_net, scale_width
from structlearn.models.input_shapes import check_image
from structlearn.models.pooling import Pooling

_STAGES: Final = (
    (((32, 32), (32, 48)), 80),
    (((112, 48), (96, 64), (80, 80), (48, 96)), 96),
    (((176, 160), (176, 160)), None),
)
"""For each stage, the 1 x 1 and 3 x 3 filters of its modules, and those of the downsampling that follows."""


class TwoBranches(nn.Module):
    """Two modules with the same input, whose channels are concatenated."""

    def __init__(self, first: nn.Module, second: nn.Module) -> None:
        super().__init__()
        self.first = first
        self.second = second

    def forward(self, x: Tensor) -> Tensor:
        """Return the outputs of both branches."""
        return torch.cat([self.first(x), self.second(x)], dim=1)


def small_inception(
    input_shape: tuple[int, ...],
    outputs: int,
    *,
    width: float = 1.0,
    activation: str = "relu",
    dropout: float = 0.0,
    pooling: Pooling = "mean",
    regions: int = 1,
) -> Net:
    """The Inception of Blot 2018, sections 4.4.1 and 5.4, which follows Zhang and others 2017.

    (batch, C, H, W) to (batch, outputs). Each of eight modules has a 1 x 1 beside a 3 x 3 convolution. Two more halve
    the maps, with a strided convolution beside a max pooling. It has 1,651,114 parameters on CIFAR-10. Zhang's count,
    1,649,402, is that without the 1,712 scales of the BatchNorms; Blot gives none. Options as for `googlenet`.
    """
    shape = check_image("small_inception", input_shape)
    growth, filters = channel_growth(activation), scale_width(96, width)
    layers: list[nn.Module] = [conv_norm_act(shape[0], filters, 3, activation=activation)]
    channels = filters * growth
    for modules, downsampling in _STAGES:
        for published in modules:
            ones, threes = (scale_width(size, width) for size in published)
            pointwise = conv_norm_act(channels, ones, 1, activation=activation)
            spatial = conv_norm_act(channels, threes, 3, activation=activation)
            layers.append(TwoBranches(pointwise, spatial))
            channels = (ones + threes) * growth
        if downsampling is not None:
            filters = scale_width(downsampling, width)
            strided = conv_norm_act(channels, filters, 3, stride=2, activation=activation)
            layers.append(TwoBranches(strided, half_pool()))
            channels += filters * growth
    return pooled_net(
        layers, channels, outputs, shape=shape, activation=activation, dropout=dropout, pooling=pooling, regions=regions
    )
