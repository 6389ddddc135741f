"""The activations that a model's `activation` option can name.

To add one for all models, add a line to `ACTIVATIONS`. It may return more channels than it receives (MaxMin, CReLU):
models size the next layer by `channel_growth`, and `activation_gain` computes its gain for the initialization.
"""

from collections.abc import Callable, Mapping
from typing import Final, NamedTuple

import torch
from torch import Tensor, nn

from structlearn.arguments.checks import check_choice


class Activation(NamedTuple):
    """A factory for an activation layer, and its number of output channels per input channel."""

    make: Callable[[], nn.Module]
    growth: int = 1


class MaxMin(nn.Module):
    """Both signs of each channel: `concat(relu(x), relu(-x))` (Blot 2018, chapter 3), twice the channels.

    CReLU (Shang and others 2016) is the same function.

    Args:
        dim: The axis of the channels.
    """

    def __init__(self, dim: int = 1) -> None:
        super().__init__()
        self.dim = dim

    def forward(self, x: Tensor) -> Tensor:
        """Map (batch, C, ...) to (batch, 2 C, ...): channel c becomes c and, for its negative part, c + C."""
        return torch.cat([x.relu(), (-x).relu()], dim=self.dim)

    def extra_repr(self) -> str:
        """Return the axis, for the printed network."""
        return f"dim={self.dim}"


# None works in place: regularizers and pruning criteria read the input after the layer has run.
ACTIVATIONS: Final[Mapping[str, Activation]] = {
    "relu": Activation(nn.ReLU),
    "relu6": Activation(nn.ReLU6),
    "leaky_relu": Activation(nn.LeakyReLU),
    "elu": Activation(nn.ELU),
    "selu": Activation(nn.SELU),
    "silu": Activation(nn.SiLU),
    "swish": Activation(nn.SiLU),  # another name of silu
    "gelu": Activation(nn.GELU),
    "tanh": Activation(nn.Tanh),
    "sigmoid": Activation(nn.Sigmoid),
    "identity": Activation(nn.Identity),
    "maxmin": Activation(MaxMin, growth=2),
}


def activation_layer(name: str) -> nn.Module:
    """Return a new layer of the activation called `name`; never shared, so that each can have its own hooks."""
    return _lookup_activation(name).make()


def channel_growth(name: str) -> int:
    """Return the activation's number of output channels per input channel: 1, or 2 for MaxMin."""
    return _lookup_activation(name).growth


def activation_gain(name: str) -> float:
    """Return the factor on the weights' standard deviation that preserves the second moment from layer to layer.

    It is `gain_of` the activation called `name`. For ReLU its square is 2.
    """
    return gain_of(activation_layer(name))


def gain_of(activation: Callable[[Tensor], Tensor]) -> float:
    """Return the gain of any activation that maps (values, 1) to (values, growth), each row by itself.

    This is He's argument (Wolinski 2020, example 1.2.2) for any activation phi: with weights of variance g^2 / fan_in,
    the pre-activations keep variance 1 if g^2 E[phi(Z)^2] = 1 for standard normal Z.
    """
    # The device is named because models are also built on the meta device, where no number can be read.
    z = torch.linspace(-8.0, 8.0, 4001, dtype=torch.float64, device="cpu").unsqueeze(1)
    weight = torch.softmax(-z.square() / 2, dim=0)
    with torch.no_grad():
        values = activation(z)
        second_moment = (weight * values.square()).sum() / values.shape[1]
    return float(second_moment.rsqrt())


def _lookup_activation(name: str) -> Activation:
    check_choice("activation", name, ACTIVATIONS)
    return ACTIVATIONS[name]
