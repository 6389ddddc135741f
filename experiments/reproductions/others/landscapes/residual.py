"""Residual networks for small images as in Li (2018), with or without their shortcuts, as a model of one's own."""

from torch import Tensor, nn
from torch.nn import functional


def _layer(inputs: int, outputs: int, stride: int) -> list[nn.Module]:
    convolution = nn.Conv2d(inputs, outputs, 3, stride, padding=1, bias=False)
    nn.init.kaiming_normal_(convolution.weight, nonlinearity="relu")
    return [convolution, nn.BatchNorm2d(outputs)]


class Block(nn.Module):
    """Two convolutions. The shortcut has no parameters, so that both kinds of network have the same."""

    def __init__(self, inputs: int, outputs: int, stride: int, *, shortcut: bool) -> None:
        super().__init__()
        self.branch = nn.Sequential(*_layer(inputs, outputs, stride), nn.ReLU(), *_layer(outputs, outputs, 1))
        self.shortcut, self.stride, self.more = shortcut, stride, outputs - inputs

    def forward(self, x: Tensor) -> Tensor:
        """Return the block's output."""
        y = self.branch(x)
        if not self.shortcut:
            return y.relu()
        if self.more:
            x = functional.pad(x[:, :, :: self.stride, :: self.stride], (0, 0, 0, 0, 0, self.more))
        return (y + x).relu()


def build(
    input_shape: tuple[int, ...], outputs: int, *, depth: int, shortcuts: bool, channels: int = 16, stride: int = 1
) -> nn.Module:
    """Return a network of `depth` = 6 n + 2 layers; its first has `channels` channels and this `stride`."""
    layers, width = [*_layer(input_shape[0], channels, stride), nn.ReLU()], channels
    for stage in range(3):
        for block in range((depth - 2) // 6):
            layers.append(Block(width, channels << stage, 2 if stage and not block else 1, shortcut=shortcuts))
            width = channels << stage
    return nn.Sequential(*layers, nn.AdaptiveAvgPool2d(1), nn.Flatten(), nn.Linear(width, outputs))
