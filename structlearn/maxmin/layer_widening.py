"""Widen the layers that receive the channels added by MaxMin, by tracing where these go."""

from collections.abc import Sequence
from contextlib import ExitStack
from functools import partial
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn
from torch.nn.modules.batchnorm import _NormBase
from torch.nn.modules.conv import _ConvNd

from structlearn.maxmin.module_stack import ModuleStack, display_name, track_module_stack
from structlearn.models.activations import MaxMin
from structlearn.structure.channel_tracing import LabelingMode
from structlearn.structure.label_tracker import Labels, LabelTracker, LabelUnionFind, TensorAxes, find_tensors
from structlearn.structure.layer_sizes import set_sizes
from structlearn.torch_utils.example_inputs import call_with_arguments

type Mask = np.ndarray[Any, np.dtype[np.bool_]]


def widen_for_maxmin(model: nn.Module, arguments: tuple[Any, ...], activations: Sequence[str]) -> Any:
    """Widen each layer that an example reaches to the channels that it now gets.

    Channels carry labels through torch's operators, by the rules of :mod:`structlearn.structure`. Channels that MaxMin
    adds have labels of their own. So each layer's old weights keep their channels, wherever the new ones are among
    them.

    Each layer is widened when the example reaches it, so one pass is enough. Rejected: to repeat the forward pass until
    nothing fails; to take the second half of a layer's inputs as the new ones. In a concatenation, or after a second
    MaxMin, new channels are among old ones.

    Args:
        model: The model, in evaluation mode, with its activations replaced.
        arguments: The arguments to call the model with.
        activations: The names of the new activations.

    Returns:
        The model's output.

    Raises:
        ValueError: new channels reach something that cannot be widened.
    """
    tracker = LabelTracker(LabelUnionFind())
    for name, tensor in [*model.named_parameters(), *model.named_buffers()]:
        tracker.own(name, tensor)
    for each in find_tensors(*arguments):
        tracker.put(each, TensorAxes([None] * each.dim(), data=True))
    with track_module_stack(model) as module_stack, ExitStack() as stack:
        hooks = _WideningHooks(model, tracker, module_stack)
        for name, module in model.named_modules():
            before: Any = hooks.before_maxmin if name in activations else hooks.before_layer
            stack.callback(module.register_forward_pre_hook(partial(before, name), with_kwargs=True).remove)
            if name in activations:
                stack.callback(module.register_forward_hook(partial(hooks.after_maxmin, name)).remove)
            elif isinstance(module, _ConvNd):
                stack.callback(module.register_forward_hook(hooks.after_convolution).remove)
        try:
            with torch.no_grad(), _FailureRecordingMode(tracker, hooks):
                return call_with_arguments(model, arguments)
        except _RefusedError:
            raise
        except Exception as error:
            raise _RefusedError(hooks.describe_failure(error)) from error


class _RefusedError(ValueError):
    """An error raised by this module for the caller, as opposed to one from the model's forward pass."""


class _FailureRecordingMode(LabelingMode):
    """Records the arguments of an operator that fails."""

    def __init__(self, tracker: LabelTracker, hooks: _WideningHooks) -> None:
        super().__init__(tracker)
        self.following = hooks

    def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        try:
            return super().__torch_dispatch__(func, types, args, kwargs)
        except Exception:
            self.following.failed_with = find_tensors(args, kwargs or {})
            raise


class _WideningHooks:
    """Hooks that run before and after modules are called."""

    def __init__(self, model: nn.Module, tracker: LabelTracker, module_stack: ModuleStack) -> None:
        self.tracker, self.module_stack = tracker, module_stack
        self.failed_with: list[Tensor] = []
        self._modules = dict(model.named_modules())
        self._new: list[tuple[str, Labels]] = []  # activations, and the labels that each has added
        self._seen: dict[str, Mask] = {}  # for each layer, which of its inputs are new
        self._users: dict[int, list[str]] = {}
        for name, module in self._modules.items():
            for parameter in module.parameters(recurse=False):
                self._users.setdefault(id(parameter), []).append(name)

    def before_maxmin(self, name: str, module: MaxMin, inputs: tuple[Any, ...], kwargs: dict[str, Any]) -> None:
        """Find the axis of the channels."""
        given = find_tensors(inputs, kwargs)[0]
        axes = [axis for axis, each in enumerate(self.tracker.get(given).labels) if each is not None]
        axis = axes[0] if len(axes) == 1 else 1
        dim = axis if axis == 1 else axis - given.dim()
        if name in self._seen and module.dim != dim:
            raise _RefusedError(
                f"the activation {name} is called for channels on axis {module.dim} and on axis {dim}; give each its "
                f"own"
            )
        module.dim = dim
        self._seen[name] = np.zeros(0, bool)

    def after_maxmin(self, name: str, module: MaxMin, inputs: tuple[Any, ...], output: Tensor) -> None:
        """Give new labels to the second half of the channels."""
        axes = self.tracker.get(output)
        old = self.tracker.get(inputs[0]).labels[module.dim] if inputs else None
        if old is None:
            old = self.tracker.tied(output.shape[module.dim] // 2, "they are the input's channels")
        new = self.tracker.same.fresh(len(old))
        self._new.append((name, new))
        labels = list(axes.labels)
        labels[module.dim] = np.concatenate([old, new])
        self.tracker.put(output, TensorAxes(labels, axes.data))

    def before_layer(self, name: str, module: nn.Module, inputs: tuple[Any, ...], kwargs: dict[str, Any]) -> None:
        """Widen a layer to the channels of its input."""
        known, found = input_channels(module), find_tensors(inputs, kwargs)
        if known is None or not found:
            return
        channels, axis = known
        given = found[0]
        labels = self.tracker.get(given).labels[axis] if given.dim() >= max(axis + 1, -axis) else None
        new = self._is_new(labels) if labels is not None else np.zeros(channels, bool)
        before = self._seen.setdefault(name, new)
        if before is not new:
            if not np.array_equal(before, new):
                raise _RefusedError(
                    f"the layer {name} is called several times, for inputs that MaxMin widens and for others; give "
                    f"each a layer of its own, or {self._skip_advice(*self._source_activations(given))}"
                )
            return
        if not new.any():
            return
        if (~new).sum() != channels:
            raise _RefusedError(
                self._cannot_widen_message(name, f"it took {channels}, of which {(~new).sum()} come in", given)
            )
        for parameter in module.parameters(recurse=False):
            if len(users := self._users[id(parameter)]) > 1:
                raise _RefusedError(
                    f"the layer {name} shares its weights with {next(each for each in users if each != name)}, but is "
                    f"to be widened alone; give it weights of its own, or "
                    f"{self._skip_advice(*self._source_activations(given))}"
                )
        for key in widen_layer(module, torch.from_numpy(new)):
            self.tracker.own(f"{name}.{key}", getattr(module, key))

    def after_convolution(self, module: _ConvNd, inputs: tuple[Any, ...], output: Tensor) -> None:
        """Label a depthwise convolution's outputs like its inputs, so that the same ones are new."""
        axis = -1 - len(module.kernel_size)
        if module.groups == 1 or not inputs or (labels := self.tracker.get(inputs[0]).labels[axis]) is None:
            return
        axes = self.tracker.get(output)
        found = list(axes.labels)
        found[axis] = np.repeat(labels, output.shape[axis] // len(labels))
        self.tracker.put(output, TensorAxes(found, axes.data))

    def describe_failure(self, error: Exception) -> str:
        """Return a message that says where a forward pass has failed, and what to do."""
        name = self.module_stack.name
        given = self.failed_with or find_tensors(*self.module_stack.inputs[-1:])
        if not self._source_activations(*given):
            given = find_tensors(*self.module_stack.inputs[-1:])
        return self._cannot_widen_message(name, str(error).partition("\n")[0], *given)

    def _cannot_widen_message(self, name: str, why: str, *given: Tensor) -> str:
        kind, advice = type(self._modules[name]).__name__, self._skip_advice(*self._source_activations(*given))
        return (
            f"{display_name(name)} ({kind}) cannot take the channels that MaxMin adds ({why}); give it what "
            f"can be widened (a convolution on the shortcut, say), or {advice}"
        )

    def _skip_advice(self, *names: str) -> str:
        skip = ", ".join(map(repr, names or dict.fromkeys(name for name, _ in self._new)))
        return f"leave activations as they are: skip=({skip},)"

    def _source_activations(self, *given: Tensor) -> list[str]:
        """Return the names of the activations that have added channels to one of these tensors."""
        labels = [each for tensor in given for each in self.tracker.get(tensor).labels if each is not None]
        present = np.concatenate([np.zeros(0, np.int64), *labels])
        return list(dict.fromkeys(name for name, new in self._new if np.isin(new, present).any()))

    def _is_new(self, labels: Labels) -> Mask:
        """Return which of the labels belong to added channels."""
        return np.isin(labels, np.concatenate([np.zeros(0, np.int64), *[new for _, new in self._new]]))


def input_channels(layer: nn.Module) -> tuple[int, int] | None:
    """Return the number of a layer's input channels and their axis, or None for layers that cannot be widened."""
    parameter_names = {key for key, _ in layer.named_parameters(recurse=False)}
    match layer:
        case nn.Linear() if "weight" in parameter_names:
            return layer.in_features, -1
        case _ConvNd() if "weight" in parameter_names and (layer.groups == 1 or _is_depthwise(layer)):
            return layer.in_channels, -1 - len(layer.kernel_size)
        case _NormBase():
            return layer.num_features, 1
        case nn.PReLU() if layer.num_parameters > 1:
            return layer.num_parameters, 1
    return None


@torch.no_grad()
def widen_layer(layer: nn.Module, new: Tensor) -> list[str]:
    """Add input channels to a layer, without a change of its output.

    Weights of new channels are 0. In layers that keep channels apart, new channels get the layer's initial values:
    scale 1 in a BatchNorm, and random filters in a depthwise convolution, whose new outputs also meet weights of 0.

    Args:
        layer: A layer for which `input_channels` does not return None.
        new: [input channels from now on], bool: whether each is new to the layer.

    Returns:
        The names of the parameters and buffers that have grown.
    """
    apart = isinstance(layer, _ConvNd) and layer.groups > 1
    match layer:
        case _ConvNd() if apart:
            multiplier = layer.out_channels // layer.groups
            rows = new if layer.transposed else new.repeat_interleave(multiplier)
            filters = torch.randn_like(_insert_entries(layer.weight, rows, 0, 0.0))
            changes = {"weight": (rows, 0, filters * (2 / layer.weight[0, 0].numel()) ** 0.5)}
            if layer.bias is not None:
                changes["bias"] = (new.repeat_interleave(multiplier), 0, 0.0)
        case _ConvNd():
            changes = {"weight": (new, 0 if layer.transposed else 1, 0.0)}
        case nn.Linear():
            changes = {"weight": (new, 1, 0.0)}
        case nn.PReLU():
            changes = {"weight": (new, 0, layer.init)}
        case _:
            start = {"weight": 1.0, "bias": 0.0, "running_mean": 0.0, "running_var": 1.0}
            changes = {key: (new, 0, value) for key, value in start.items() if getattr(layer, key) is not None}
    for key, (which, axis, value) in changes.items():
        before = getattr(layer, key)
        grown = _insert_entries(before, which, axis, value)
        setattr(layer, key, nn.Parameter(grown, before.requires_grad) if isinstance(before, nn.Parameter) else grown)
    set_sizes(layer, depthwise=apart)
    if isinstance(layer, _NormBase):
        layer.num_features = len(new)  # where it has neither weights nor statistics
    return list(changes)


def _is_depthwise(layer: _ConvNd) -> bool:
    return layer.groups == layer.in_channels


def _insert_entries(before: Tensor, new: Tensor, axis: int, value: float | Tensor) -> Tensor:
    """Return a tensor with new entries of this value along an axis, in the same memory format."""
    shape = list(before.shape)
    shape[axis] = len(new)
    last = {4: torch.channels_last, 5: torch.channels_last_3d}.get(before.dim(), torch.contiguous_format)
    keeps = not before.is_contiguous() and before.is_contiguous(memory_format=last)
    grown = before.new_zeros(shape) + value
    grown.index_copy_(axis, (~new).nonzero().flatten().to(before.device), before.detach())
    return grown.contiguous(memory_format=last if keeps else torch.contiguous_format)
