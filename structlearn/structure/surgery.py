"""Apply a cut in place to a model's parameters, gradients and buffers, and to the optimizer state."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

import torch
from torch import Tensor, nn

if TYPE_CHECKING:
    from collections.abc import Mapping

    from torch.optim import Optimizer

    from structlearn.structure.cut import Cut

OptimizerStates = dict[str, dict[str, Any]]
"""The optimizer's state of each parameter, by the parameter's name."""


def collect_optimizer_state(optimizer: Optimizer | None, parameters: Mapping[str, nn.Parameter]) -> OptimizerStates:
    """Return the optimizer state by parameter name. Raise ValueError if part of it cannot be pruned."""
    found: OptimizerStates = {}
    for name, parameter in parameters.items():
        if optimizer is None or (state := optimizer.state.get(parameter)) is None:
            continue
        for key, value in state.items():
            if isinstance(value, Tensor) and value.numel() > 1 and _like_parameter(value, parameter) is None:
                raise ValueError(
                    f"{type(optimizer).__name__} keeps {key!r} of shape {tuple(value.shape)} for {name} of shape "
                    f"{tuple(parameter.shape)}, which cannot be cut with it; use an optimizer whose state has the "
                    f"shape of its parameters, or broadcasts to it"
                )
        found[name] = state
    return found


def _like_parameter(value: Tensor, parameter: Tensor) -> Tensor | None:
    """Return optimizer state with the axes of its parameter; None if it has others.

    It may have the parameter's shape, broadcast to it as Adafactor's factors do, or be flattened as Prodigy's is.
    """
    if value.dim() == parameter.dim():
        return value if all(own in {1, size} for own, size in zip(value.shape, parameter.shape, strict=True)) else None
    return value.reshape(parameter.shape) if value.shape == (parameter.numel(),) and len(value) > 1 else None


@torch.no_grad()
def cut_tensors(model: nn.Module, cut: Cut, state: OptimizerStates) -> None:
    """Cut parameters, gradients, buffers and an optimizer's state in place; parameters stay the same objects."""
    parameters = dict(model.named_parameters())
    buffers, owners = dict(model.named_buffers()), _buffer_owners(model)
    for name in cut.names:
        if (parameter := parameters.get(name)) is not None:
            gradient, parameter.grad = parameter.grad, None
            for key, value in state.get(name, {}).items():
                if isinstance(value, Tensor) and (shaped := _like_parameter(value, parameter)) is not None:
                    selected = cut.select(name, shaped)
                    state[name][key] = selected if shaped is value else selected.flatten()
            _replace_data(parameter, cut.select(name, parameter.data))
            if gradient is not None:
                parameter.grad = cut.select(name, gradient)
        else:
            smaller = cut.select(name, buffers[name])
            for module, key in owners[id(buffers[name])]:
                setattr(module, key, smaller)


def _buffer_owners(model: nn.Module) -> dict[int, list[tuple[nn.Module, str]]]:
    """Return, for each buffer's id, the modules that hold the buffer and its name in each."""
    found: dict[int, list[tuple[nn.Module, str]]] = {}
    for module in model.modules():
        for key, buffer in module._buffers.items():  # noqa: SLF001  named_buffers(recurse=False) is slow
            found.setdefault(id(buffer), []).append((module, key))
    return found


def _replace_data(parameter: nn.Parameter, value: Tensor) -> None:
    """Replace a parameter's data by a tensor of another shape.

    Autograd caches the expected gradient shape while any graph is alive, such as that of the last loss. Changing the
    dtype in between clears that cache.
    """
    parameter.data = value.new_empty(0, dtype=torch.float16 if value.dtype != torch.float16 else torch.float32)
    parameter.data = value
