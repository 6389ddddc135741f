"""VGG (Simonyan and Zisserman 2014) with BatchNorm."""

from collections.abc import Sequence

from torch import nn

from structlearn.models.activations import channel_growth
from structlearn.models.base import Net, conv_norm_act, global_pool, hidden_linear, init_sequential, scale_width
from structlearn.models.input_shapes import Stem, check_image, map_size, small_images

CHANNELS = (64, 128, 256, 512, 512)
"""Filters in each of the five stages; a 2 x 2 pooling ends each."""


def vgg11(
    input_shape: tuple[int, ...],
    outputs: int,
    *,
    width: float = 1.0,
    activation: str = "relu",
    dropout: float = 0.0,
    stem: Stem = "auto",
    hidden: Sequence[int] | None = None,
) -> Net:
    """VGG with 8 convolutions; options as for `vgg19`."""
    return _build_vgg(
        "vgg11",
        (1, 1, 2, 2, 2),
        input_shape,
        outputs,
        width=width,
        activation=activation,
        dropout=dropout,
        stem=stem,
        hidden=hidden,
    )


def vgg16(
    input_shape: tuple[int, ...],
    outputs: int,
    *,
    width: float = 1.0,
    activation: str = "relu",
    dropout: float = 0.0,
    stem: Stem = "auto",
    hidden: Sequence[int] | None = None,
) -> Net:
    """VGG with 13 convolutions; options as for `vgg19`.

    The ShrinkNets draft, section 4.1.1, starts CIFAR-10 from twice these widths and 5000 units. That is `width=2,
    hidden=[2500]`, or two such layers (the draft draws sizes for two linear layers, but describes one between
    convolutions and output).
    """
    return _build_vgg(
        "vgg16",
        (2, 2, 3, 3, 3),
        input_shape,
        outputs,
        width=width,
        activation=activation,
        dropout=dropout,
        stem=stem,
        hidden=hidden,
    )


def vgg19(
    input_shape: tuple[int, ...],
    outputs: int,
    *,
    width: float = 1.0,
    activation: str = "relu",
    dropout: float = 0.0,
    stem: Stem = "auto",
    hidden: Sequence[int] | None = None,
) -> Net:
    """VGG with 16 convolutions: (batch, C, H, W) to (batch, outputs).

    For small images the mean over positions goes straight to the one linear layer: 20,040,522 parameters on CIFAR-10,
    the network of Wolinski 2020, tables 2.1, 2.2 and 3.1. For ImageNet a grid of 7 x 7 positions goes through two
    hidden layers, as published (with BatchNorm: 143,678,248 parameters). The convolutions are the same.

    Args:
        input_shape: (channels, height, width), at least 32 x 32 pixels.
        outputs: Number of classes.
        width: Factor on filters and hidden units.
        activation: Name of the activation.
        dropout: Rate of the dropout before the output layer and between hidden ones; published for
            ImageNet with 0.5.
        stem: The published form; "auto" takes the one for ImageNet if the shorter side has at least 96 pixels.
        hidden: Units of each hidden linear layer; None: none, or (4096, 4096) for ImageNet.
    """
    return _build_vgg(
        "vgg19",
        (2, 2, 4, 4, 4),
        input_shape,
        outputs,
        width=width,
        activation=activation,
        dropout=dropout,
        stem=stem,
        hidden=hidden,
    )


def vgg_hidden(*, small: bool) -> tuple[int, ...]:
    """Return the published widths of the hidden linear layers, in the form for small images or for ImageNet."""
    return () if small else (4096, 4096)


def _build_vgg(
    name: str,
    depths: tuple[int, ...],
    input_shape: tuple[int, ...],
    outputs: int,
    *,
    width: float,
    activation: str,
    dropout: float,
    stem: Stem,
    hidden: Sequence[int] | None,
) -> Net:
    shape = check_image(name, input_shape)
    small = small_images(stem, shape)
    trunk, channels = nn.Sequential(), shape[0]
    for depth, filters in zip(depths, CHANNELS, strict=True):
        units = scale_width(filters, width)
        for _ in range(depth):
            trunk.append(conv_norm_act(channels, units, 3, activation=activation, bias=True))
            channels = units * channel_growth(activation)
        trunk.append(nn.MaxPool2d(2))
    map_size(name, trunk, shape)
    if hidden is None:
        hidden = vgg_hidden(small=small)
    layers, features = hidden_linear(
        channels if small else channels * 49,
        [scale_width(size, width) for size in hidden],
        activation=activation,
        dropout=dropout,
    )
    pool = global_pool() if small else [nn.AdaptiveAvgPool2d(7), nn.Flatten()]
    return Net(init_sequential([*trunk, *pool, *layers], activation), features, outputs, dropout=dropout)
