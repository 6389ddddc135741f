"""Apply a cut in place.

It changes a model's parameters, gradients and buffers, the optimizer state, and the model's copies: running averages,
teachers, target networks.
"""

from collections.abc import Mapping
from copy import deepcopy
from typing import Any

import torch
from torch import Tensor, nn
from torch.optim import Optimizer

from structlearn.structure.cut import Cut
from structlearn.structure.layer_sizes import update_layer_sizes
from structlearn.structure.uncut_sizes import record_uncut_sizes
from structlearn.torch_utils.combined_optimizer import optimizer_parts
from structlearn.torch_utils.lazy_weights import dominant_weights
from structlearn.torch_utils.model_copy import DetachedCopies, copied_option_dicts
from structlearn.torch_utils.optimizer_traits import optimizer_traits
from structlearn.torch_utils.shards import is_sharded, memo_without_shards

OptimizerStates = dict[str, dict[str, Any]]
"""The optimizer's state of each parameter, by the parameter's name."""


class _SomeState(dict[str, Any]):
    """Some keys of a parameter's state. Setting one sets it in that state."""

    def __init__(self, state: dict[str, Any], keys: list[str]) -> None:
        super().__init__({key: state[key] for key in keys})
        self._state = state

    def __setitem__(self, key: str, value: Any) -> None:
        super().__setitem__(key, value)
        self._state[key] = value


def collect_optimizer_state(optimizer: Optimizer | None, parameters: Mapping[str, nn.Parameter]) -> OptimizerStates:
    """Return the optimizer state to prune with the parameters. Raise ValueError if nothing would prune some of it."""
    found: OptimizerStates = {}
    if optimizer is None:
        return found
    for part in optimizer_parts(optimizer):
        if optimizer_traits(optimizer).manages_state_of(part):
            continue
        states = {name: part.state[parameter] for name, parameter in parameters.items() if parameter in part.state}
        own_keys = _unlike_keys(part, states, parameters)
        for name, state in states.items():
            keys = [key for key in state if (key, parameters[name].dim()) not in own_keys]
            found[name] = state if len(keys) == len(state) else _SomeState(state, keys)
    return found


def _unlike_keys(
    optimizer: Optimizer, states: Mapping[str, dict[str, Any]], parameters: Mapping[str, nn.Parameter]
) -> set[tuple[str, int]]:
    """Return the keys of the state that is left to `restructure`, each with its parameter's number of dimensions.

    They count for all parameters, since the factor of a square matrix has that matrix's shape only by chance.
    """
    found = set()
    for name, state in states.items():
        parameter = parameters[name]
        for key, value in state.items():
            if not isinstance(value, Tensor) or value.numel() <= 1 or like_shape(value, parameter.shape) is not None:
                continue
            if not hasattr(optimizer, "restructure"):
                raise ValueError(
                    f"{type(optimizer).__name__} keeps {key!r} of shape {tuple(value.shape)} for {name} of shape "
                    f"{tuple(parameter.shape)}, which cannot be cut with it; use an optimizer whose state has the "
                    f"shape of its parameters or broadcasts to it, or prune it in a method restructure(cut)"
                )
            found.add((key, parameter.dim()))
    return found


def like_shape(value: Tensor, shape: torch.Size) -> Tensor | None:
    """Return optimizer state with the axes of a parameter of this shape; None if it has others.

    It may have the parameter's shape, broadcast to it as Adafactor's factors do, or be flattened as Prodigy's is.
    """
    if value.dim() == len(shape):
        return value if all(own in {1, size} for own, size in zip(value.shape, shape, strict=True)) else None
    return value.reshape(shape) if value.shape == (shape.numel(),) and len(value) > 1 else None


def cut_state(value: Tensor, cut: Cut, name: str, shape: torch.Size) -> Tensor:
    """Return optimizer state pruned like the parameter `name`, which had this shape; unchanged if it has other axes."""
    shaped = like_shape(value, shape)
    if shaped is None:
        return value
    selected = cut.select(name, shaped)
    return selected if shaped is value else selected.flatten()


@torch.no_grad()
def cut_tensors(model: nn.Module, cut: Cut, state: OptimizerStates) -> None:
    """Cut parameters, gradients, buffers and an optimizer's state in place; parameters stay the same objects."""
    parameters = dict(model.named_parameters())
    buffers, owners = dict(model.named_buffers()), _buffer_owners(model)
    dominant = dominant_weights(model)
    for name in cut.names:
        if (parameter := parameters.get(name)) is not None:
            gradient, parameter.grad = parameter.grad, None
            for key, value in state.get(name, {}).items():
                if isinstance(value, Tensor):
                    state[name][key] = cut_state(value, cut, name, parameter.shape)
            if parameter in dominant:
                _cut_on_host(parameter, name, cut)
            else:
                replace_data(parameter, cut.select(name, parameter.data))
            if gradient is not None:
                parameter.grad = cut.select(name, gradient)
        else:
            smaller = cut.select(name, buffers[name])
            for module, key in owners[id(buffers[name])]:
                setattr(module, key, smaller)


def _cut_on_host(parameter: nn.Parameter, name: str, cut: Cut) -> None:
    """Cut a parameter so that its device frees the old values before it gets the new ones."""
    smaller = cut.select(name, parameter.data.cpu())
    parameter.data = parameter.new_empty(0)
    replace_data(parameter, smaller.to(parameter.device))


def _buffer_owners(model: nn.Module) -> dict[int, list[tuple[nn.Module, str]]]:
    """Return, for each buffer's id, the modules that hold the buffer and its name in each."""
    found: dict[int, list[tuple[nn.Module, str]]] = {}
    for module in model.modules():
        for key, buffer in module._buffers.items():  # noqa: SLF001  named_buffers(recurse=False) is slow
            found.setdefault(id(buffer), []).append((module, key))
    return found


def replace_data(parameter: nn.Parameter, value: Tensor) -> None:
    """Replace a parameter's data by a tensor of another shape.

    Autograd caches the expected gradient shape while any graph is alive, such as that of the last loss. Changing the
    dtype in between clears that cache.
    """
    if is_sharded(parameter):  # assigning to `data` would keep the old shard
        torch.utils.swap_tensors(parameter, nn.Parameter(value, parameter.requires_grad))
        return
    parameter.data = value.new_empty(0, dtype=torch.float16 if value.dtype != torch.float16 else torch.float32)
    parameter.data = value


def deep_copy[T](holder: T, model: nn.Module, memo: dict[int, Any] | None = None) -> T:
    """Return a deep copy of a model, or of an object that holds it. Non-leaf tensors are detached.

    The copy of a sharded model has only its shapes. `memo` has copies that exist already, as for `deepcopy`.
    """
    with DetachedCopies():
        return deepcopy(holder, copied_option_dicts(model) | memo_without_shards(model) | (memo or {}))


@torch.no_grad()
def cut_copy(copy: nn.Module, cut: Cut, shifts: Mapping[str, Tensor] | None = None) -> None:
    """Prune a copy of a model in place, as the model was pruned. The remaining units keep the copy's values.

    Call it once after each cut::

        cut_copy(averaged, structure.apply(plan, optimizer))

    Args:
        copy: The copy, or a module that holds it, such as torch's AveragedModel; on any device.
        cut: The result of `Structure.apply` or `Pruner.cut`.
        shifts: Values that were added to the model's biases before the cut, by bias name.

    Raises:
        ValueError: `copy` does not match the model as it was before the cut. Nothing is changed.
    """
    inner = find_model_copy(copy, {name: parameter for parameter, name in cut.name_of.items()})
    tensors = _named_tensors(inner)
    for (name, axis), length in cut.lengths.items():
        shape = tuple(tensors[name].shape) if name in tensors else ()
        if shape[axis : axis + 1] != (length,):
            raise ValueError(
                f"the copy's {name} {f'has the shape {shape}' if shape else 'is missing'}, but the network's had "
                f"{length} entries on axis {axis} before this cut; give a copy every cut once, in their order"
            )
    for name, shift in (shifts or {}).items():
        tensors[name].add_(shift.to(tensors[name]))
    record_uncut_sizes(inner, (each.place for each in cut.attributes))
    cut_tensors(inner, cut, {})
    tensors = _named_tensors(inner)
    for name, factor in cut.factors.items():
        tensors[name].mul_(factor.to(tensors[name]))
    update_layer_sizes(inner, cut)


def find_model_copy(holder: nn.Module, parameters: Mapping[str, nn.Parameter]) -> nn.Module:
    """Return the module in `holder` that is a copy of the model with these parameters. Raises ValueError."""
    for module in holder.modules():
        candidate = dict(module.named_parameters())
        if candidate.keys() == parameters.keys() and not any(
            candidate[name] is each for name, each in parameters.items()
        ):
            return module
    raise ValueError(
        f"this {type(holder).__name__} holds no copy of the network, with parameters of its own by the same names "
        f"({', '.join(list(parameters)[:2])}, ...); make one by AveragedModel or copy.deepcopy of the network that is "
        f"cut, which after prepare is run.model"
    )


def _named_tensors(model: nn.Module) -> dict[str, Tensor]:
    return {**dict(model.named_parameters()), **dict(model.named_buffers())}
