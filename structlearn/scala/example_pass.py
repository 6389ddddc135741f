"""What ScaLa must know of a transformer, which has no torch.fx graph, from one forward pass of an example."""

from __future__ import annotations

from dataclasses import dataclass, field
from functools import partial
from typing import TYPE_CHECKING, Any, Final

import torch
from torch import Tensor, nn
from torch.overrides import TorchFunctionMode

from structlearn.models.activations import gain_of
from structlearn.scala.target_variance import ACTIVATION_NAMES, module_activation
from structlearn.torch_utils.attention import use_prunable_attention
from structlearn.torch_utils.custom_activations import custom_rectifier
from structlearn.torch_utils.example_inputs import Example, call_with_arguments, example_arguments, place_arguments
from structlearn.torch_utils.model_copy import copy_model
from structlearn.torch_utils.restore_state import preserve_rng_state

if TYPE_CHECKING:
    from collections.abc import Callable

_PRODUCTS: Final = frozenset({"matmul", "bmm", "einsum"})


@dataclass
class ExamplePass:
    """What a forward pass has shown."""

    has_attention: bool = False
    variances: dict[str, float] = field(default_factory=dict)
    """s^2 of the modules whose output goes straight into an activation, by name."""
    sources: dict[str, list[str]] = field(default_factory=dict)
    """For each call of a module with parameters, the module whose output is its input; "" if there is none."""
    readers: dict[str, set[str]] = field(default_factory=dict)
    """For each module with parameters, the others that get its output."""


def observe_example(model: nn.Module, example: Example) -> ExamplePass:
    """Run a copy of a model in evaluation mode.

    Raises:
        ValueError: the model cannot be copied, or cannot be run with the example.
    """
    trial, observer = copy_model(model), _Observer()
    use_prunable_attention(trial)
    for name, module in trial.named_modules():
        if activation := module_activation(module) or custom_rectifier(module):
            module.register_forward_pre_hook(partial(observer.activation_module, activation))
        elif list(module.parameters(recurse=False)) and not any(module.children()):
            module.register_forward_hook(partial(observer.layer, name))
    device = next((each.device for each in trial.parameters()), torch.device("cpu"))
    arguments = place_arguments(model, example_arguments(model, example), device)
    try:
        with preserve_rng_state(device), torch.no_grad(), observer:
            call_with_arguments(trial, arguments)
    except Exception as error:
        raise ValueError(f"the model cannot be run with the example: {error}; give a batch as it takes it") from error
    observer.found.has_attention |= any(isinstance(each, nn.MultiheadAttention) for each in model.modules())
    return observer.found


class _Observer(TorchFunctionMode):
    def __init__(self) -> None:
        super().__init__()
        self.found = ExamplePass()
        self._makers: dict[Tensor, str] = {}
        self._has_softmax = False

    def layer(self, name: str, _: nn.Module, inputs: tuple[Any, ...], output: Any) -> None:
        source = self._maker(inputs)
        self.found.sources.setdefault(name, []).append(source)
        self.found.readers.setdefault(source, set()).add(name)
        if isinstance(output, Tensor):
            self._makers[_viewed(output)] = name

    def activation_module(self, function: Callable[[Tensor], Tensor], _: nn.Module, inputs: tuple[Any, ...]) -> None:
        self._activation(function, inputs)

    def __torch_function__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        kwargs, name = kwargs or {}, getattr(func, "__name__", "").replace("_", "")
        if name in ACTIVATION_NAMES:
            self._activation(lambda z: func(z.clone(), *args[1:], **kwargs), args)
        self._has_softmax |= name == "softmax"
        self.found.has_attention |= name == "scaleddotproductattention" or (self._has_softmax and name in _PRODUCTS)
        return func(*args, **kwargs)

    def _activation(self, function: Callable[[Tensor], Tensor], inputs: tuple[Any, ...]) -> None:
        if (name := self._maker(inputs)) and name not in self.found.variances:
            self.found.variances[name] = gain_of(function) ** 2

    def _maker(self, inputs: tuple[Any, ...]) -> str:
        return self._makers.get(_viewed(inputs[0]), "") if inputs and isinstance(inputs[0], Tensor) else ""


def _viewed(tensor: Tensor) -> Tensor:
    """Return the tensor that a view is of."""
    base = tensor._base  # noqa: SLF001  the address of the storage would not do on the meta device
    return tensor if base is None else base
