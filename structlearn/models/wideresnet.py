"""Wide residual networks (Zagoruyko and Komodakis 2016)."""

from torch import Tensor, nn

from structlearn.models.activations import activation_layer, channel_growth
from structlearn.models.base import Block, Net, conv, pooled_net, scale_width
from structlearn.models.input_shapes import check_image
from structlearn.models.pooling import Pooling

_BLOCKS_PER_GROUP = 4


class PreActivated(Block):
    """A block that normalises and activates first: `branch(y) + shortcut`, with `y = before(x)`.

    The shortcut is `x` itself, or a projection of `y` where size or channels change.
    """

    def __init__(self, inputs: int, outputs: int, stride: int, *, activation: str, dropout: float) -> None:
        super().__init__()
        g = channel_growth(activation)
        self.before = nn.Sequential(nn.BatchNorm2d(inputs), activation_layer(activation))
        self.branch = nn.Sequential(
            conv(inputs * g, outputs, 3, stride=stride),
            nn.BatchNorm2d(outputs),
            activation_layer(activation),
        )
        if dropout:
            self.branch.append(nn.Dropout(dropout))
        self.branch.append(conv(outputs * g, outputs, 3))
        same = stride == 1 and inputs == outputs
        self.projection = None if same else conv(inputs * g, outputs, 1, stride=stride)

    def forward(self, x: Tensor) -> Tensor:
        """Return the sum of branch and shortcut."""
        y = self.before(x)
        shortcut: Tensor = x if self.projection is None else self.projection(y)
        both: Tensor = shortcut + self.branched(y)
        return both


def wideresnet28_10(
    input_shape: tuple[int, ...],
    outputs: int,
    *,
    width: float = 1.0,
    activation: str = "relu",
    dropout: float = 0.0,
    pooling: Pooling = "mean",
    regions: int = 1,
) -> Net:
    """WRN-28-10, three groups of four blocks with 160, 320 and 640 filters.

    (batch, C, H, W) to (batch, outputs). 36,479,194 parameters on CIFAR-10. It is the ResNet of Blot 2018, sections
    4.4.1 (k=10, N=4) and 5.4 (depth 28, k=10), which describe the same network. Yet Blot says that they differ, and his
    table 4.2 has a layer 56; he gives no counts. It is made for small images, and has no ImageNet form.

    Args:
        input_shape: (channels, height, width); any size.
        outputs: Number of classes.
        width: Factor on all filters, on top of the published 10.
        activation: Name of the activation.
        dropout: Rate of the dropout between a block's two convolutions (the paper's place; it uses 0.3).
        pooling: "mean" over positions, then a linear layer; or "weldon": a 1 x 1 convolution, then, for each class, the
            mean of its largest scores at all positions plus that of its smallest ones (:class:`Weldon`; Blot 2018,
            section 5.4.3).
        regions: The number of largest scores, and also of smallest scores, for "weldon".
    """
    shape = check_image("wideresnet28_10", input_shape)
    layers: list[nn.Module] = [conv(shape[0], scale_width(16, width), 3)]
    channels = scale_width(16, width)
    for group, published in enumerate((160, 320, 640)):
        filters = scale_width(published, width)
        for number in range(_BLOCKS_PER_GROUP):
            stride = 2 if group and not number else 1
            layers.append(PreActivated(channels, filters, stride, activation=activation, dropout=dropout))
            channels = filters
    layers += [nn.BatchNorm2d(channels), activation_layer(activation)]
    channels *= channel_growth(activation)
    return pooled_net(layers, channels, outputs, shape=shape, activation=activation, pooling=pooling, regions=regions)
