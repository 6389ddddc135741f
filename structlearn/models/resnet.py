"""Residual networks (He and others 2015); the wide ones are in `wideresnet`."""

from torch import nn

from structlearn.models.activations import activation_layer, channel_growth
from structlearn.models.base import Net, Residual, conv, conv_norm_act, imagenet_stem, pooled_net, scale_width
from structlearn.models.input_shapes import Stem, check_image, small_images
from structlearn.models.pooling import Pooling


def resnet18(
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
    """ResNet of 8 blocks of two 3 x 3 convolutions: (batch, C, H, W) to (batch, outputs).

    11,173,962 parameters on CIFAR-10, 11,689,512 on ImageNet. Options as for `resnet50`.
    """
    return _build_resnet(
        "resnet18",
        (2, 2, 2, 2),
        input_shape,
        outputs,
        expansion=1,
        width=width,
        activation=activation,
        dropout=dropout,
        stem=stem,
        pooling=pooling,
        regions=regions,
    )


def resnet50(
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
    """ResNet of 16 blocks that narrow, convolve and widen: (batch, C, H, W) to (batch, outputs).

    25,557,032 parameters on ImageNet (Wolinski 2020, table 2.1), 23,520,842 on CIFAR-10. As in torchvision, a block's
    stride is at its 3 x 3 convolution.

    Args:
        input_shape: (channels, height, width); any size.
        outputs: Number of classes.
        width: Factor on all filters.
        activation: Name of the activation.
        dropout: Rate of the dropout before the output layer.
        stem: The published form; "auto" takes the one for ImageNet if the shorter side has at least 96 pixels. For
            small images the stem is one 3 x 3 convolution without pooling.
        pooling: "mean" over positions, then a linear layer; or "weldon": a 1 x 1 convolution, then, for each class, the
            mean of its largest scores at all positions plus that of its smallest ones (:class:`Weldon`; Blot 2018,
            section 5.4.3).
        regions: The number of largest scores, and also of smallest scores, for "weldon".
    """
    return _build_resnet(
        "resnet50",
        (3, 4, 6, 3),
        input_shape,
        outputs,
        expansion=4,
        width=width,
        activation=activation,
        dropout=dropout,
        stem=stem,
        pooling=pooling,
        regions=regions,
    )


def resnet101(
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
    """ResNet of 33 blocks that narrow, convolve and widen: (batch, C, H, W) to (batch, outputs).

    44,549,160 parameters on ImageNet, as in torchvision. With `pooling="weldon"` it has the same ones, and is the
    WELDON of Blot 2018, sections 4.4.2 and 5.4.3. Options as for `resnet50`.
    """
    return _build_resnet(
        "resnet101",
        (3, 4, 23, 3),
        input_shape,
        outputs,
        expansion=4,
        width=width,
        activation=activation,
        dropout=dropout,
        stem=stem,
        pooling=pooling,
        regions=regions,
    )


def _build_resnet(
    name: str,
    depths: tuple[int, ...],
    input_shape: tuple[int, ...],
    outputs: int,
    *,
    expansion: int,
    width: float,
    activation: str,
    dropout: float,
    stem: Stem,
    pooling: Pooling,
    regions: int,
) -> Net:
    """A residual network; blocks have two convolutions if `expansion` is 1, three otherwise."""
    shape = check_image(name, input_shape)
    filters = scale_width(64, width)
    if small_images(stem, shape):
        layers: list[nn.Module] = [conv_norm_act(shape[0], filters, 3, activation=activation)]
    else:
        layers = imagenet_stem(shape[0], filters, activation)
    channels = filters * channel_growth(activation)
    for stage, depth in enumerate(depths):
        filters = scale_width(64 * 2**stage, width)
        for number in range(depth):
            stride = 2 if stage and not number else 1
            layers.append(_residual_block(channels, filters, expansion, stride, activation))
            channels = filters * expansion * channel_growth(activation)
    return pooled_net(
        layers, channels, outputs, shape=shape, activation=activation, dropout=dropout, pooling=pooling, regions=regions
    )


def _residual_block(inputs: int, filters: int, expansion: int, stride: int, activation: str) -> Residual:
    """One residual block; the shortcut is a projection where size or channels change."""
    outputs, between = filters * expansion, filters * channel_growth(activation)
    if expansion == 1:
        branch = nn.Sequential(conv_norm_act(inputs, filters, 3, stride=stride, activation=activation))
        last = 3
    else:
        branch = nn.Sequential(
            conv_norm_act(inputs, filters, 1, activation=activation),
            conv_norm_act(between, filters, 3, stride=stride, activation=activation),
        )
        last = 1
    branch.extend([conv(between, outputs, last), nn.BatchNorm2d(outputs)])
    shortcut: nn.Module = nn.Identity()
    if stride > 1 or inputs != outputs:
        shortcut = nn.Sequential(conv(inputs, outputs, 1, stride=stride), nn.BatchNorm2d(outputs))
    return Residual(branch, shortcut, activation_layer(activation))
