"""Small convolutional networks without BatchNorm: convolutions and poolings, then linear layers."""

from collections.abc import Sequence

from torch import nn

from structlearn.arguments.checks import check_count
from structlearn.models.activations import channel_growth
from structlearn.models.base import Net, half_pool, plain_convnet, scale_width
from structlearn.models.input_shapes import check_image


def cnn(
    input_shape: tuple[int, ...],
    outputs: int,
    *,
    width: float = 1.0,
    activation: str = "relu",
    dropout: float = 0.0,
    channels: Sequence[int] = (32, 32, 64),
    hidden: Sequence[int] = (64,),
    kernels: Sequence[int] | None = None,
    pool: int = 3,
    response_norm: bool = False,
) -> Net:
    """The small CNN of Blot 2018: 5 x 5 convolutions, each with a 3 x 3 max pooling at stride 2, then linear layers.

    (batch, C, H, W) to (batch, outputs). The default is the network of section 3.4.2 (MatConvNet's CIFAR-10 example
    with max pooling), 145,578 parameters on CIFAR-10. Section 2.5 describes the same shape without sizes, citing Wan
    and others 2013, and says "200K": `hidden=[128]` gives 211,818. The network for MNIST (section 3.4.1) is
    `channels=[64, 64, 64], hidden=[], response_norm=True`, with 216,842 parameters. That for MNIST-M (section 4.4.3.1)
    is `channels=[64, 64, 64], hidden=[], kernels=[5, 3, 3], pool=2`, with 88,970. Blot counts neither.

    Args:
        input_shape: (channels, height, width); any size.
        outputs: Number of classes.
        width: Factor on `channels` and `hidden`.
        activation: Name of the activation.
        dropout: Rate of the dropout before each linear layer but the first hidden one.
        channels: Filters of each convolution.
        hidden: Units of each hidden linear layer.
        kernels: Side of each convolution's filters, odd; None: 5 for all.
        pool: Side of the pooling windows, 2 or 3. Both halve the maps, rounding up.
        response_norm: Follow each pooling with the local response normalization of Krizhevsky and others 2012, which
            Blot calls local contrast normalization.
    """
    shape = check_image("cnn", input_shape)
    if not channels:
        raise ValueError("cnn got no channels; give the filters of at least one convolution, such as [32, 32, 64]")
    sides = default_kernels(channels) if kernels is None else list(kernels)
    if len(sides) != len(channels) or any(check_count("cnn: a kernel", side) % 2 == 0 for side in sides):
        raise ValueError(f"cnn got the kernels {sides}; give one odd number for each of the {len(channels)} channels")
    if pool not in {2, 3}:
        raise ValueError(f"cnn: pool must be 2 or 3, got {pool!r}")
    blocks, before = [], shape[0]
    for filters, side in zip(channels, sides, strict=True):
        pooling: nn.Module = half_pool() if pool == 3 else nn.MaxPool2d(2, ceil_mode=True)
        if response_norm:  # torch divides alpha by the size, so this is Krizhevsky's 1e-4
            pooling = nn.Sequential(pooling, nn.LocalResponseNorm(5, alpha=5e-4, beta=0.75, k=2.0))
        blocks.append((nn.Conv2d(before, scale_width(filters, width), side, padding=side // 2), pooling))
        before = scale_width(filters, width) * channel_growth(activation)
    units = [scale_width(size, width) for size in hidden]
    return plain_convnet("cnn", shape, outputs, blocks=blocks, hidden=units, activation=activation, dropout=dropout)


def default_kernels(channels: Sequence[int]) -> list[int]:
    """Return the sides of the filters of a `cnn` without `kernels`."""
    return [5] * len(channels)


def cvnn(
    input_shape: tuple[int, ...],
    outputs: int,
    *,
    width: float = 1.0,
    activation: str = "relu",
    dropout: float = 0.0,
) -> Net:
    """The CVNN of Wolinski 2020, section 4.6: two convolutions with max pooling, then two hidden linear layers.

    (batch, C, H, W) to (batch, outputs). The convolutions have 100 and 200 filters of 5 x 5, each with 2 x 2 max
    pooling; the linear layers have 1000 and 200 units. Wolinski gives no padding: none is used (torch's default). The
    two linear layers are taken as hidden ones, since CIFAR-10 has 10 classes: 5,711,010 parameters.

    Args:
        input_shape: (channels, height, width), at least 16 x 16 pixels.
        outputs: Number of classes.
        width: Factor on filters and hidden units.
        activation: Name of the activation.
        dropout: Rate of the dropout before each linear layer but the first.
    """
    shape = check_image("cvnn", input_shape)
    first, second = scale_width(100, width), scale_width(200, width)
    blocks = [
        (nn.Conv2d(shape[0], first, 5), nn.MaxPool2d(2)),
        (nn.Conv2d(first * channel_growth(activation), second, 5), nn.MaxPool2d(2)),
    ]
    units = [scale_width(size, width) for size in (1000, 200)]
    return plain_convnet("cvnn", shape, outputs, blocks=blocks, hidden=units, activation=activation, dropout=dropout)


def lenet(
    input_shape: tuple[int, ...],
    outputs: int,
    *,
    width: float = 1.0,
    activation: str = "relu",
    dropout: float = 0.0,
) -> Net:
    """LeNet-5 (LeCun and others 1998) in its modern form: 6 and 16 filters of 5 x 5, then 120 and 84 units.

    (batch, C, H, W) to (batch, outputs). It has max pooling, and full connections between the maps; `activation="tanh"`
    gives the original's activation. As in the original, small images get a frame of two pixels (MNIST's 28 become 32):
    61,706 parameters on MNIST.

    Args:
        input_shape: (channels, height, width), at least 12 x 12 pixels.
        outputs: Number of classes.
        width: Factor on filters and hidden units.
        activation: Name of the activation.
        dropout: Rate of the dropout before each linear layer but the first.
    """
    shape = check_image("lenet", input_shape)
    first, second = scale_width(6, width), scale_width(16, width)
    frame = 2 if min(shape[1:]) < 32 else 0
    blocks = [
        (nn.Conv2d(shape[0], first, 5, padding=frame), nn.MaxPool2d(2)),
        (nn.Conv2d(first * channel_growth(activation), second, 5), nn.MaxPool2d(2)),
    ]
    units = [scale_width(size, width) for size in (120, 84)]
    return plain_convnet("lenet", shape, outputs, blocks=blocks, hidden=units, activation=activation, dropout=dropout)
