"""Building blocks that all models share: the class `Net`, the width multiplier, common layers and initialization.

To add a model:

1. Add a module here with a builder ``(input_shape, outputs, *, width, activation, dropout, ...)`` that returns a `Net`.
   Use only torch's layers, each as a module, so that `torch.fx` can trace it.
2. List it in `MODELS` in ``structlearn/models/__init__.py``, and among the independent models in ``.importlinter``.
3. In ``hpc/config/sections/model.py``, add its name to the family with the same keys, or give it a section. Add it to
   `MODEL_SUMMARIES`, and the smallest image that it takes to `MIN_IMAGE_SIDES`.
4. Add an input to `SMALL` (and `TWO_FORMS`) in ``tests/unit/structlearn/models/test_all_models.py``, and its published
   size to `COUNTS` in ``tests/unit/structlearn/models/test_parameter_counts.py``. All common tests then cover it.
"""

from collections.abc import Iterable, Sequence
from math import isfinite

import torch
from torch import Tensor, nn

from structlearn.arguments.checks import check_count
from structlearn.models.activations import activation_gain, activation_layer, channel_growth
from structlearn.models.input_shapes import map_size
from structlearn.models.pooling import Pooling, Weldon, check_pooling


class Net(nn.Module):
    """A feature extractor, one linear output layer, and a pooling of its scores.

    All methods rely on this structure: Alrao copies `head`, REVE reads its input, and pruning never removes its
    outputs.

    Args:
        features: All layers before the output layer. Their output has `inputs` entries on the last axis or, with a
            pooling, on axis 1.
        inputs: Number of features that reach the output layer.
        outputs: Number of classes, symbols or regression targets.
        dropout: Rate of the dropout before the output layer; 0 adds no layer.
        pool: A module that turns the scores at all positions into one score per class. The output layer is then a 1 x 1
            convolution.
    """

    def __init__(
        self, features: nn.Sequential, inputs: int, outputs: int, *, dropout: float = 0.0, pool: nn.Module | None = None
    ) -> None:
        super().__init__()
        self.features = features
        if dropout:
            features.append(nn.Dropout(dropout))
        check_count("outputs", outputs)
        self.head = nn.Linear(inputs, outputs) if pool is None else nn.Conv2d(inputs, outputs, 1)
        self.pool = nn.Identity() if pool is None else pool

    def forward(self, x: Tensor) -> Tensor:
        """Return class scores (logits), without softmax."""
        scores: Tensor = self.pool(self.head(self.features(x)))
        return scores


class Block(nn.Module):
    """A residual block: it adds a branch, times a constant, to a shortcut."""

    branch: nn.Module
    factor: float = 1.0
    """Set by :func:`structlearn.initialisation.scale_residuals`. It is a float and not a buffer, because buffers are
    saved with the weights and averaged between ranks, which would round it.
    """

    def branched(self, x: Tensor) -> Tensor:
        """Return the output of the branch, times `factor`."""
        y: Tensor = self.branch(x)
        return y if self.factor == 1 else y * self.factor


class Residual(Block):
    """`activation(branch(x) + shortcut(x))` (He and others 2015)."""

    def __init__(self, branch: nn.Module, shortcut: nn.Module, activation: nn.Module) -> None:
        super().__init__()
        self.branch = branch
        self.shortcut = shortcut
        self.activation = activation

    def forward(self, x: Tensor) -> Tensor:
        """Return the sum of branch and shortcut, activated."""
        y: Tensor = self.activation(self.branched(x) + self.shortcut(x))
        return y


def scale_width(units: int, width: float) -> int:
    """Return `units` times the width multiplier, rounded half up, and at least 1."""
    if not (width > 0 and isfinite(width)):
        raise ValueError(f"width must be a factor above 0 on the published sizes, got {width!r}; use 1 for those")
    return max(1, int(check_count("a layer's width", units) * width + 0.5))


def conv(inputs: int, outputs: int, kernel: int, *, stride: int = 1, groups: int = 1) -> nn.Conv2d:
    """Return a convolution with same padding (for odd kernels) and no bias, for use next to a BatchNorm."""
    return nn.Conv2d(inputs, outputs, kernel, stride, padding=kernel // 2, groups=groups, bias=False)


def conv_norm_act(
    inputs: int,
    outputs: int,
    kernel: int,
    *,
    activation: str,
    stride: int = 1,
    groups: int = 1,
    bias: bool = False,
) -> nn.Sequential:
    """Convolution (same padding), BatchNorm, activation; gives `outputs * growth(activation)` channels.

    A bias before a BatchNorm has no effect; it is there where the published network has it.
    """
    layer = nn.Conv2d(inputs, outputs, kernel, stride, padding=kernel // 2, groups=groups, bias=bias)
    return nn.Sequential(layer, nn.BatchNorm2d(outputs), activation_layer(activation))


def imagenet_stem(inputs: int, outputs: int, activation: str) -> list[nn.Module]:
    """Return the stem of ResNet, DenseNet and GoogLeNet: 7 x 7 at stride 2 and a pooling, downsampling by 4."""
    return [conv_norm_act(inputs, outputs, 7, stride=2, activation=activation), half_pool()]


def half_pool() -> nn.MaxPool2d:
    """Return an overlapping 3 x 3 max pooling. It halves each side, rounding up, so no image is too small."""
    return nn.MaxPool2d(3, stride=2, padding=1)


def global_pool() -> list[nn.Module]:
    """Return the layers of global average pooling, which give one vector per image."""
    return [nn.AdaptiveAvgPool2d(1), nn.Flatten()]


def pooled_net(
    layers: Iterable[nn.Module],
    channels: int,
    outputs: int,
    *,
    shape: tuple[int, int, int],
    activation: str,
    pooling: Pooling,
    regions: int,
    dropout: float = 0.0,
) -> Net:
    """Return a network of `layers`, whose feature maps have `channels` channels, and a pooling over all positions.

    Raises:
        ValueError: for images of `shape`, the feature maps have fewer positions than `regions`.
    """
    check_pooling(pooling, regions)
    if pooling == "mean":
        return Net(init_sequential([*layers, *global_pool()], activation), channels, outputs, dropout=dropout)
    features, pool = init_sequential(layers, activation).eval(), Weldon(regions)
    if regions > 1:
        with torch.no_grad():
            pool(features(torch.zeros(1, *shape)))
    return Net(features.train(), channels, outputs, dropout=dropout, pool=pool)


def hidden_linear(
    inputs: int,
    widths: Sequence[int],
    *,
    activation: str,
    dropout: float = 0.0,
    batch_norm: bool = False,
) -> tuple[list[nn.Module], int]:
    """Return hidden linear layers with activations, and dropout between them; also the number of their features."""
    layers: list[nn.Module] = []
    for units in widths:
        if layers and dropout:
            layers.append(nn.Dropout(dropout))
        layers.append(nn.Linear(inputs, units))
        if batch_norm:
            layers.append(nn.BatchNorm1d(units))
        layers.append(activation_layer(activation))
        inputs = units * channel_growth(activation)
    return layers, inputs


def init_sequential(layers: Iterable[nn.Module], activation: str) -> nn.Sequential:
    """Return `layers` as a `Sequential`, with Kaiming (He) initialization for the activation.

    Weights of convolutions and linear layers are normal with standard deviation gain / sqrt(fan_in), drawn from torch's
    global generator. Biases are zero. BatchNorm keeps torch's default (scale 1, shift 0). The output layer is not among
    `layers`: it keeps torch's uniform +-1/sqrt(fan_in), so that the first predictions are nearly uniform.
    """
    chain = nn.Sequential(*layers)
    factor = activation_gain(activation)
    for layer in chain.modules():
        # Meta tensors have no values, and filling them goes through torch's slow Python reference code.
        if isinstance(layer, nn.Conv2d | nn.Linear) and not layer.weight.is_meta:
            fan_in = layer.weight[0].numel()
            nn.init.normal_(layer.weight, std=factor / fan_in**0.5)
            if layer.bias is not None:
                nn.init.zeros_(layer.bias)
    return chain


def plain_convnet(
    name: str,
    input_shape: tuple[int, int, int],
    outputs: int,
    *,
    blocks: Sequence[tuple[nn.Conv2d, nn.Module]],
    hidden: Sequence[int],
    activation: str,
    dropout: float,
) -> Net:
    """Return a network: blocks of convolution, activation and pooling, then hidden linear layers."""
    trunk = nn.Sequential()
    for convolution, pool in blocks:
        trunk.extend([convolution, activation_layer(activation), pool])
    height, wide = map_size(name, trunk, input_shape)
    maps = blocks[-1][0].out_channels * channel_growth(activation)
    layers, features = hidden_linear(maps * height * wide, hidden, activation=activation, dropout=dropout)
    return Net(init_sequential([*trunk, nn.Flatten(), *layers], activation), features, outputs, dropout=dropout)
