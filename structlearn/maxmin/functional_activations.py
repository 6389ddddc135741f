"""Detect activations that a forward pass calls as functions, since only modules can be replaced."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Final

import torch
from torch import Tensor, nn
from torch.overrides import TorchFunctionMode

from structlearn.maxmin.module_stack import display_name, track_module_stack
from structlearn.torch_utils.example_inputs import call_with_arguments

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping, Sequence

FUNCTIONAL_NAMES: Final[Mapping[type[nn.Module], str]] = {
    nn.ReLU: "relu",
    nn.ReLU6: "relu6",
    nn.LeakyReLU: "leaky_relu",
    nn.ELU: "elu",
    nn.SELU: "selu",
    nn.CELU: "celu",
    nn.SiLU: "silu",
    nn.GELU: "gelu",
    nn.Softplus: "softplus",
    nn.Tanh: "tanh",
    nn.Sigmoid: "sigmoid",
}
"""The names of the functions that torch has for its activations."""


class _CallbackMode(TorchFunctionMode):
    """Passes each torch function that is called to a callback."""

    def __init__(self, callback: Callable[[Any], None]) -> None:
        super().__init__()
        self.callback = callback

    def __torch_function__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        self.callback(func)
        return func(*args, **(kwargs or {}))


def forward_rejecting_functionals(
    model: nn.Module, arguments: tuple[Any, ...], kinds: tuple[type[nn.Module], ...], left: Sequence[str]
) -> Any:
    """Return a model's output for an example, checking that it calls none of these activations as a function.

    Args:
        model: The model, in evaluation mode.
        arguments: The arguments to call the model with.
        kinds: Activation classes.
        left: Names of modules that are allowed to call such functions.

    Raises:
        ValueError: the model calls such a function, or cannot be run.
    """
    wanted = {
        function: name
        for kind, name in FUNCTIONAL_NAMES.items()
        if issubclass(kind, kinds)
        for space in (torch, nn.functional, Tensor)
        for function in (getattr(space, name, None), getattr(space, f"{name}_", None))
        if function is not None
    }
    modules, found = dict(model.named_modules()), dict[str, str]()
    with track_module_stack(model) as module_stack:

        def record_call(function: Any) -> None:
            name = wanted.get(function) if callable(function) and getattr(function, "__hash__", None) else None
            if (
                name is not None
                and type(modules[module_stack.name]).__module__ not in _ACTIVATION_MODULES
                and module_stack.name not in left
            ):
                found.setdefault(module_stack.name, name)

        try:
            with torch.no_grad(), _CallbackMode(record_call):
                output = call_with_arguments(model, arguments)
        except Exception as error:
            raise ValueError(
                f"the network cannot be run with the example: {error}; give a batch as it takes it"
            ) from error
    for name, function in found.items():
        raise ValueError(
            f"{display_name(name)} ({type(modules[name]).__name__}) calls {function} as a function, which cannot be "
            f"replaced from outside; give it a module for that (self.act = nn.ReLU(), say), or leave it as it is: "
            f"skip=({name!r},)"
        )
    return output


_ACTIVATION_MODULES: Final = ("torch.nn.modules.activation", "structlearn.models.activations")
"""The Python modules that define activation classes, which may call their own functional forms."""
