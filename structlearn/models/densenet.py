"""DenseNet (Huang and others 2017), variant BC."""

import torch
from torch import Tensor, nn

from structlearn.models.activations import activation_layer, channel_growth
from structlearn.models.base import Net, conv, imagenet_stem, pooled_net, scale_width
from structlearn.models.input_shapes import Stem, check_image, map_size, small_images
from structlearn.models.pooling import Pooling


class Dense(nn.Module):
    """A layer that adds `new` channels to those it gets: 1 x 1 to 4 * new, then 3 x 3."""

    def __init__(self, inputs: int, new: int, activation: str) -> None:
        super().__init__()
        g = channel_growth(activation)
        self.branch = nn.Sequential(
            nn.BatchNorm2d(inputs),
            activation_layer(activation),
            conv(inputs * g, 4 * new, 1),
            nn.BatchNorm2d(4 * new),
            activation_layer(activation),
            conv(4 * new * g, new, 3),
        )

    def forward(self, x: Tensor) -> Tensor:
        """Return the input and the new channels, on the channel axis."""
        return torch.cat([x, self.branch(x)], dim=1)


def _transition_layers(inputs: int, activation: str) -> list[nn.Module]:
    """Layers that halve the number of channels and each side."""
    halve = conv(inputs * channel_growth(activation), inputs // 2, 1)
    return [nn.BatchNorm2d(inputs), activation_layer(activation), halve, nn.AvgPool2d(2)]


def densenet121(
    input_shape: tuple[int, ...],
    outputs: int,
    *,
    width: float = 1.0,
    activation: str = "relu",
    dropout: float = 0.0,
    stem: Stem = "auto",
    pooling: Pooling = "mean",
    regions: int = 1,
) -> Net:
    """DenseNet-121, growth rate 32: (batch, C, H, W) to (batch, outputs).

    7,978,856 parameters on ImageNet (Wolinski 2020, table 2.1), 6,956,298 on CIFAR-10.

    Args:
        input_shape: (channels, height, width), at least 8 x 8 pixels, or 29 x 29 in the ImageNet form.
        outputs: Number of classes.
        width: Factor on the growth rate; all sizes follow from that.
        activation: Name of the activation.
        dropout: Rate of the dropout before the output layer.
        stem: The published form; "auto" takes the one for ImageNet if the shorter side has at least 96 pixels. For
            small images the stem is one 3 x 3 convolution.
        pooling: "mean" over positions, then a linear layer; or "weldon": a 1 x 1 convolution, then, for each class, the
            mean of its largest scores at all positions plus that of its smallest ones (:class:`Weldon`; Blot 2018,
            section 5.4.3).
        regions: The number of largest scores, and also of smallest scores, for "weldon".
    """
    shape = check_image("densenet121", input_shape)
    g, new = channel_growth(activation), scale_width(32, width)
    channels = new * 2
    if small_images(stem, shape):
        layers: list[nn.Module] = [conv(shape[0], channels, 3)]
    else:
        layers = imagenet_stem(shape[0], channels, activation)
        channels *= g
    for stage, depth in enumerate((6, 12, 24, 16)):
        if stage:
            layers += _transition_layers(channels, activation)
            channels //= 2
        for _ in range(depth):
            layers.append(Dense(channels, new, activation))
            channels += new
    # Only the stem and the transitions change the size; the convolutions inside dense layers keep it.
    map_size("densenet121", nn.Sequential(*layers), shape)
    layers += [nn.BatchNorm2d(channels), activation_layer(activation)]
    return pooled_net(
        layers,
        channels * g,
        outputs,
        shape=shape,
        activation=activation,
        dropout=dropout,
        pooling=pooling,
        regions=regions,
    )
