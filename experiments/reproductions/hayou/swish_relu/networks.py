"""The MLPs of both sweep files."""

from typing import Any

from torch import nn

from structlearn import models
from structlearn.initialisation import NoEdgeError, edge_of_chaos


def mlp(
    input_shape: tuple[int, ...], outputs: int, layers: int, activation: str, unstable_bias: float | None = None
) -> nn.Module:
    """Return the built-in MLP with `layers` hidden layers of 60 units."""
    network = models.build("mlp", input_shape, outputs, widths=[60] * layers, activation=activation)
    if unstable_bias is not None:
        _init_on_unstable_edge(network, unstable_bias)
    return network


def _init_on_unstable_edge(network: Any, bias: float) -> None:
    """Initialize as `edge` does for inputs of variance 1, at a point of Swish's edge that it refuses as unstable."""
    try:
        edge = edge_of_chaos(nn.SiLU(), bias)
    except NoEdgeError as error:
        if error.unstable is None:
            raise
        edge = error.unstable
    for index, layer in enumerate(each for each in network.features if isinstance(each, nn.Linear)):
        variance = edge.weight**2 if index else edge.q - bias**2
        nn.init.normal_(layer.weight, std=(variance / layer.in_features) ** 0.5)
        nn.init.normal_(layer.bias, std=bias)
