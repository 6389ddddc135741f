"""The variance that a layer's pre-activations should have, given the activation that follows."""

import copy
from collections.abc import Callable, Iterable, Mapping
from functools import partial
from typing import Any, Final

from torch import Tensor, fx, nn
from torch.nn.functional import leaky_relu

from structlearn.models.activations import gain_of

ELEMENTWISE_ACTIVATIONS: Final = (
    nn.ReLU, nn.RReLU, nn.Hardtanh, nn.ReLU6, nn.Sigmoid, nn.Hardsigmoid, nn.Tanh, nn.SiLU, nn.Mish, nn.Hardswish,
    nn.ELU, nn.CELU, nn.SELU, nn.GELU, nn.LeakyReLU, nn.LogSigmoid, nn.Softplus, nn.PReLU, nn.Softsign,
)  # fmt: skip
"""Activations that act on each value alone. Their functions and methods have the same names (`relu`, `relu_`)."""

ACTIVATION_NAMES: Final = {kind.__name__.lower() for kind in ELEMENTWISE_ACTIVATIONS} - {
    "prelu"
}  # whose slopes are no numbers in the graph


def target_variance(nodes: Iterable[fx.Node], modules: Mapping[str, nn.Module]) -> float | None:
    """Return s^2 of a layer, 1 / E[phi(Z)^2] for the first activation phi after it; None if there is none.

    Args:
        nodes: The nodes after the layer, the nearest first.
        modules: The model's modules by name.
    """
    activation = next((found for node in nodes if (found := _activation_function(node, modules)) is not None), None)
    return None if activation is None else gain_of(activation) ** 2


def module_activation(module: nn.Module) -> Callable[[Tensor], Tensor] | None:
    """Return the function that a module applies to each value, if it is one of torch's activations."""
    if not isinstance(module, ELEMENTWISE_ACTIVATIONS):
        return None
    if isinstance(module, nn.PReLU):  # its slopes are parameters, one for each channel
        return partial(leaky_relu, negative_slope=float(module.weight.detach().mean()))
    other = copy.deepcopy(module)
    other.eval()  # an RReLU in training draws
    return other


def _activation_function(node: fx.Node, modules: Mapping[str, nn.Module]) -> Callable[[Tensor], Tensor] | None:
    """Return the function that a node applies to each value, if it is an activation."""
    if node.op == "call_module":
        return module_activation(modules[str(node.target)])
    if node.op not in {"call_function", "call_method"}:
        return None
    target: Any = node.target
    name = getattr(target, "__name__", target)
    if name.replace("_", "") not in ACTIVATION_NAMES:
        return None
    # Its other arguments (a slope, say) are numbers.
    rest = [argument for argument in node.args[1:] if not isinstance(argument, fx.Node)]
    options = {key: value for key, value in node.kwargs.items() if key not in {"inplace", "input", "training"}}
    return lambda z: getattr(z, name)(*rest) if node.op == "call_method" else target(z, *rest, **options)
