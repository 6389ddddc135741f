"""Discovery of a model's rectifiers (ReLU and its relatives, as modules or functions), and of their inputs."""

import contextlib
import weakref
from collections.abc import Callable
from dataclasses import dataclass, field
from functools import partial
from typing import Any, Final

import torch
from torch import Tensor, nn
from torch.overrides import TorchFunctionMode

from structlearn.models.activations import MaxMin
from structlearn.shrinknets.switch_layer import Switch
from structlearn.torch_utils.custom_activations import custom_rectifier
from structlearn.torch_utils.example_inputs import Example, call_with_arguments, example_arguments, place_arguments
from structlearn.torch_utils.model_copy import copy_model
from structlearn.torch_utils.restore_state import preserve_rng_state
from structlearn.torch_utils.transposed_linear import TransposedLinear, output_axis

RECTIFIERS: Final = (
    nn.ReLU, nn.ReLU6, nn.LeakyReLU, nn.RReLU, nn.PReLU, nn.ELU, nn.CELU, nn.SELU, nn.SiLU, nn.GELU, nn.Mish,
    nn.Softplus, MaxMin,
)  # fmt: skip
"""Activations whose input shows by its sign whether a unit has found its pattern."""

RECTIFIER_FUNCTIONS: Final = frozenset(
    {
        torch.relu, torch.relu_, Tensor.relu, Tensor.relu_, nn.functional.relu, nn.functional.relu_,
        nn.functional.relu6, nn.functional.leaky_relu, nn.functional.leaky_relu_, nn.functional.prelu, torch.prelu,
        nn.functional.rrelu, nn.functional.rrelu_, torch.rrelu, torch.rrelu_, nn.functional.elu, nn.functional.elu_,
        nn.functional.celu, nn.functional.celu_, torch.celu, torch.celu_, nn.functional.selu, nn.functional.selu_,
        torch.selu, torch.selu_, nn.functional.silu, nn.functional.gelu, nn.functional.mish, nn.functional.softplus,
    }
)  # fmt: skip
"""The same activations as functions. Clamps and thresholds are left out, since they have other uses, too."""

_CHANNELS_LAST_LAYERS: Final = (
    nn.Linear,
    nn.Bilinear,
    nn.LayerNorm,
    nn.RNNBase,
    nn.Embedding,
    nn.MultiheadAttention,
    TransposedLinear,
)
"""Layers that have their units on the last axis."""

_WEIGHT_LAYERS: Final = (
    nn.Linear, nn.Bilinear, TransposedLinear, nn.Conv1d, nn.Conv2d, nn.Conv3d, nn.ConvTranspose1d, nn.ConvTranspose2d,
    nn.ConvTranspose3d, nn.RNNBase, nn.RNNCellBase, nn.Embedding, nn.MultiheadAttention,
)  # fmt: skip
"""Layers after which the units before a rectifier are named."""


@dataclass
class RectifierCalls:
    """Calls of rectifiers in one forward pass of an example.

    Attributes:
        modules: For each rectifying module, by name, the (units, axis) of its calls, in their order.
        functions: The (units, axis) of calls of functions outside these modules.
        layers: For each rectifying module ("" for the functions), the name of the layer that each call belongs to: the
            one that returned the rectifier's input, or else the last one that ran before it; None if none did.
        fan_ins: The number of inputs of a unit, for each linear or convolutional layer that ran.
    """

    modules: dict[str, list[tuple[int, int]]] = field(default_factory=dict)
    functions: list[tuple[int, int]] = field(default_factory=list)
    layers: dict[str, list[str | None]] = field(default_factory=dict)
    fan_ins: dict[str, int] = field(default_factory=dict)


def find_rectifier_calls(model: nn.Module, example: Example) -> RectifierCalls:
    """Run an example through a copy of the model, on the meta device if possible, and return calls of rectifiers.

    In a model that calls none of torch's, custom modules that compute a rectifier count, such as GPT-2's GELU.

    Raises:
        ValueError: the model cannot be copied, or cannot be run with the example.
    """
    arguments = example_arguments(model, example)
    found = _find_calls(
        model, arguments, {name for name, each in model.named_modules() if isinstance(each, RECTIFIERS)}
    )
    if found.modules or found.functions:
        return found
    return _find_calls(
        model, arguments, {name for name, each in model.named_modules() if name and custom_rectifier(each)}
    )


def _find_calls(model: nn.Module, arguments: tuple[Any, ...], rectifiers: set[str]) -> RectifierCalls:
    where = next((each.device for each in [*model.parameters(), *model.buffers()]), torch.device("cpu"))

    def trace_copy(device: str | None, *, training: bool) -> RectifierCalls:
        with preserve_rng_state(where):  # training draws random numbers
            trial = copy_model(model, device, training=training)
            return _observe_forward(trial, place_arguments(model, arguments, device or where), rectifiers)

    for device in ("meta", None):  # training may call more, and may want larger batches
        with contextlib.suppress(Exception):  # the last attempt, below, reports the error
            return trace_copy(device, training=True)
    try:
        return trace_copy(None, training=False)
    except AmbiguousError:
        raise
    except Exception as error:
        problem = f"the model cannot be run with the example: {error}; give a batch as it takes it"
        raise ValueError(problem) from error


class AmbiguousError(ValueError):
    """The units could be on either of two axes."""


def _observe_forward(model: nn.Module, arguments: tuple[Any, ...], rectifiers: set[str]) -> RectifierCalls:
    observer = _Observer()
    for name, module in model.named_modules():
        if name in rectifiers:
            module.register_forward_pre_hook(partial(observer.enter, name))
            module.register_forward_hook(observer.leave)
        elif next(module.children(), None) is None and next(module.parameters(), None) is not None:
            module.register_forward_hook(observer.on_layer_output)
        if isinstance(module, _WEIGHT_LAYERS):
            module.register_forward_hook(partial(observer.on_weight_layer, name))
    with torch.no_grad(), RectifierFunctionMode(observer.on_function_call):
        call_with_arguments(model, arguments)
    return observer.found


class _Observer:
    """Records the inputs of rectifiers, and the axis of their units.

    This is the axis of the layer that returned the last tensor of the same shape.
    """

    def __init__(self) -> None:
        self.found = RectifierCalls()
        self._axes: dict[tuple[int, ...], int] = {}
        self._kinds: dict[tuple[int, ...], set[int]] = {}
        self._inside = 0
        self._outputs: list[tuple[weakref.ref[Tensor], str]] = []
        self._last_layer: str | None = None

    def enter(self, name: str, _: nn.Module, inputs: tuple[Any, ...]) -> None:
        """Record a call of a rectifying module."""
        self.found.modules.setdefault(name, []).append(self._units_and_axis(inputs[0]))
        self._record_layer(name, inputs[0])
        self._inside += 1

    def leave(self, *_: Any) -> None:
        """Note that a rectifying module has returned."""
        self._inside -= 1

    def on_function_call(self, y: Tensor, _: bool) -> Tensor:
        """Record a call of a rectifying function, and return its input."""
        if not self._inside:
            self.found.functions.append(self._units_and_axis(y))
            self._record_layer("", y)
        return y

    def on_layer_output(self, layer: nn.Module, _: Any, output: Any) -> None:
        """Record the axis of the units in a layer's output."""
        first = output[0] if isinstance(output, tuple) else output
        if isinstance(first, Tensor):
            axis = -1 if isinstance(layer, _CHANNELS_LAST_LAYERS) else 1
            if isinstance(layer, Switch):
                axis = layer.axis
            self._axes[tuple(first.shape)] = axis
            self._kinds.setdefault(tuple(first.shape), set()).add(axis)

    def on_weight_layer(self, name: str, layer: nn.Module, _inputs: Any, output: Any) -> None:
        """Record which layer has returned a tensor, and its fan-in."""
        if isinstance(layer, nn.Linear | TransposedLinear | nn.Conv1d | nn.Conv2d | nn.Conv3d):
            self.found.fan_ins[name] = layer.weight.numel() // max(1, layer.weight.shape[output_axis(layer)])
        self._last_layer = name
        if isinstance(output, Tensor):
            self._outputs.append((weakref.ref(output), name))

    def _record_layer(self, rectifier: str, y: Tensor) -> None:
        layer = next((name for output, name in reversed(self._outputs) if output() is y), self._last_layer)
        self.found.layers.setdefault(rectifier, []).append(layer)

    def _units_and_axis(self, y: Tensor) -> tuple[int, int]:
        if len(self._kinds.get(tuple(y.shape), ())) > 1 and y.dim() > 2 and y.shape[1] == y.shape[-1]:
            raise AmbiguousError(
                f"of a value of shape {tuple(y.shape)} before a rectifier it cannot be seen which axis has the units, "
                f"for layers of both kinds make such; give an example whose length differs from its channels"
            )
        axis = self._axes.get(tuple(y.shape), 1) if y.dim() > 2 else 1
        return y.shape[axis], axis


class RectifierFunctionMode(TorchFunctionMode):
    """Passes the input of each rectifying function to a callback, before the function runs.

    Args:
        see: Called with the function's input, and whether the function overwrites it; returns the input to use.
    """

    def __init__(self, see: Callable[[Tensor, bool], Tensor]) -> None:
        super().__init__()
        self._see = see

    def __torch_function__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        kwargs = dict(kwargs or {})
        if func in RECTIFIER_FUNCTIONS:
            given, *others = args or (kwargs.pop("input"),)
            with torch._C.DisableTorchFunction():  # noqa: SLF001  its public name is for subclasses of Tensor
                args = self._see(given, _is_inplace(func, others, kwargs)), *others
        return func(*args, **kwargs)


def _is_inplace(func: Any, others: list[Any], options: dict[str, Any]) -> bool:
    """Return whether a function overwrites its input, by its name or by an option, which may be a positional argument.

    RReLU's `training` is mistaken for this option, which does no harm.
    """
    return func.__name__.endswith("_") or options.get("inplace", False) or any(each is True for each in others)
