"""Finding the layers of a model that are initialized, and the activation function between them."""

from collections.abc import Mapping
from typing import Final

from torch import nn
from torch.nn.modules.batchnorm import _NormBase

from structlearn.inspection.fx_graph import last_layer, trace_graph
from structlearn.models.activations import MaxMin

type Layer = nn.Linear | nn.Conv1d | nn.Conv2d | nn.Conv3d
type Layers = Mapping[str, Layer]
LINEAR_LAYERS: Final = (nn.Linear, nn.Conv1d, nn.Conv2d, nn.Conv3d)
NORM_LAYERS: Final = (_NormBase, nn.GroupNorm, nn.LayerNorm, nn.RMSNorm)
_NOT_ELEMENTWISE: Final = (nn.MultiheadAttention, nn.Softmax, nn.Softmax2d, nn.Softmin, nn.LogSoftmax)
"""Modules that torch lists among its activations, but that are not elementwise."""


def find_linear_layers(network: nn.Module, *, output: bool) -> dict[str, Layer]:
    """Return the linear layers and convolutions of a network by name, with or without its output layer.

    Raises:
        ValueError: there is none, or the weight of one cannot be set.
    """
    found = {name: each for name, each in network.named_modules() if isinstance(each, LINEAR_LAYERS)}
    last = None if output else "" if "" in found else last_layer(network, LINEAR_LAYERS)
    layers = {name: each for name, each in found.items() if name != last}
    if not layers:
        but = " but its output layer, which keeps its weights" if found else ""
        raise ValueError(f"the network has no linear layer or convolution{but}; take a network with hidden ones")
    for name, layer in layers.items():
        if nn.parameter.is_lazy(layer.weight):
            raise ValueError(f"the layer {name} does not know its size yet; call the network once before")
        if not isinstance(layer.weight, nn.Parameter):
            raise ValueError(  # noqa: TRY004 - the network is at fault, not an argument's type
                f"the weight of the layer {name} is computed from other tensors, so it cannot be drawn; initialise the "
                f"network before it is parametrised or masked"
            )
    return layers


def fan_in(layer: Layer) -> int:
    """Return the number of inputs of one unit."""
    return layer.weight[0].numel()


def find_activation(network: nn.Module) -> nn.Module:
    """Return the single kind of activation module that a model uses before its output layer.

    Raises:
        ValueError: there are several kinds, or none.
    """
    graph, last = trace_graph(network), last_layer(network, LINEAR_LAYERS)
    calls = [] if graph is None else [str(node.target) for node in graph.nodes if node.op == "call_module"]
    index = calls.index(last) if last in calls else len(calls)
    behind = set(calls[index:]) - set(calls[:index])
    kinds: dict[str, nn.Module] = {
        repr(each).replace(", inplace=True", "").replace("inplace=True", ""): each
        for name, each in network.named_modules()
        if name not in behind and _is_activation(each)
    }
    if len(kinds) != 1:
        has = f"several: {', '.join(kinds)}" if kinds else "none of torch's as a module"
        raise ValueError(
            f"this initialisation depends on the activation, and the network has {has}; take the lsuv "
            f"initialisation, or name the activation in your code: initialise(network, ..., activation=...)"
        )
    return next(iter(kinds.values()))


def _is_activation(module: nn.Module) -> bool:
    is_builtin = type(module).__module__ == nn.ReLU.__module__ and not isinstance(module, _NOT_ELEMENTWISE)
    return is_builtin or isinstance(module, MaxMin)
