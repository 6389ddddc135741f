"""Helpers for the state of models, optimizers and random generators."""

import zlib
from collections.abc import Callable, Iterable, Mapping
from itertools import filterfalse
from typing import Any, Final

import torch
from torch import nn
from torch.optim import Optimizer

from structlearn.hpc.files.checkpoints.snapshot import view_state
from structlearn.torch_utils.combined_optimizer import optimizer_parts
from structlearn.torch_utils.optimizer_traits import optimizer_traits
from structlearn.torch_utils.shards import full_tensor, is_sharded, local_shard, part_for, shard_like
from structlearn.torch_utils.state_tree import (
    flatten_state,
    materialize,
    unflatten_state,
    view_key,
    without_unstorable_metadata,
)


def split_state_dict(model: nn.Module) -> tuple[dict[str, torch.Tensor], dict[str, torch.Tensor]]:
    """Return a model's state as (parameters, buffers and extra state)."""
    names = {name for name, _ in model.named_parameters(remove_duplicate=False)}
    state = model.state_dict()
    parameters = {name: value for name, value in state.items() if name in names}
    return parameters, {name: value for name, value in state.items() if name not in names}


def is_dense(value: Any) -> bool:
    """Return whether a value of a state dict is an ordinary tensor of real numbers."""
    return type(value) is torch.Tensor and value.layout == torch.strided and value.is_floating_point()


def load_model_state(
    model: nn.Module, saved: Mapping[str, Any], skips: Callable[[str], bool] = lambda _: False
) -> None:
    """Like `load_state_dict`, but hold only one parameter of a lazy state at a time, and leave out what it `skips`."""
    parameters, state = split_state_dict(model)[0], {}
    for name in filterfalse(skips, saved):
        value, own = materialize(saved[name]), parameters.get(name)
        if own is not None and is_sharded(own) and own.shape == value.shape:
            local_shard(own).copy_(part_for(own, value))
            value = own
        elif own is not None and is_dense(own) and is_dense(value) and own.shape == value.shape:
            value = own.copy_(value)
        state[name] = value
    model.load_state_dict(state)  # for all other entries, the hooks and the errors


def host_copy(tensor: torch.Tensor) -> torch.Tensor:
    """Return a copy in host memory."""
    return tensor.to("cpu", copy=True)


def copy_to_host(state: dict[str, Any], copy: Callable[[torch.Tensor], torch.Tensor] = host_copy) -> dict[str, Any]:
    """Copy a state to host memory, with the nested values of `get_extra_state`. Tied weights stay tied."""
    skeleton, tensors = flatten_state(state)
    distinct = {view_key(tensor): tensor for tensor in tensors.values()}
    copies = {key: copy(tensor) for key, tensor in distinct.items()}
    return dict(unflatten_state(skeleton, {name: copies[view_key(tensor)] for name, tensor in tensors.items()}))


def gather_to_host(
    model: nn.Module, copy: Callable[[torch.Tensor], torch.Tensor] = host_copy, *, keeps: bool
) -> dict[str, Any]:
    """Return a sharded model's whole state dict, on the host, to the ranks that keep it. Collective."""
    gathered = {}
    for parameter in model.parameters():
        full = full_tensor(parameter)
        if keeps:
            gathered[id(parameter)] = copy(full)
    state = without_unstorable_metadata(model.state_dict(keep_vars=True)) if keeps else {}
    others = copy_to_host({name: value for name, value in state.items() if id(value) not in gathered})
    return {name: others[name] if name in others else gathered[id(value)] for name, value in state.items()}


def state_checksum(values: Iterable[Any]) -> int:
    """Return a checksum of the tensors among the values of a state, whatever their type and layout."""
    found = 0
    for value in values:
        for _, array in view_state(local_shard(value)).arrays:
            found = zlib.crc32(array.data, found)
    return found


def match_parameter_strides(optimizer: Optimizer) -> None:
    """Give an optimizer's state tensors the strides of their parameters.

    A checkpoint stores values, not strides. torch's fused kernels read a parameter and its state in memory order, so
    with channels last, different strides would pair the wrong elements.
    """
    for parameter, state in getattr(optimizer, "state", {}).items():
        if not isinstance(parameter, torch.Tensor) or not isinstance(state, dict):
            continue
        for name, value in state.items():
            if not isinstance(value, torch.Tensor) or value.shape != parameter.shape:
                continue
            if value.is_sparse or (value.device, value.stride()) != (parameter.device, parameter.stride()):
                state[name] = torch.empty_like(parameter, dtype=value.dtype, requires_grad=False).copy_(value)


DEVICE_OPTIONS: Final = ("fused", "foreach", "capturable")
"""Options of torch's optimizers that select an implementation for the device, and do not change the update rule."""


def load_optimizer_state(optimizer: Optimizer, state: dict[str, Any]) -> None:
    """Load an optimizer's state from a checkpoint, which may have been written on another kind of device.

    The optimizer may keep the state's tensors, without a copy.
    """
    groups = [
        {**group, **{name: current[name] for name in DEVICE_OPTIONS if name in current}}
        for group, current in zip(state["param_groups"], optimizer.param_groups, strict=True)
    ]
    parameters = (parameter for group in optimizer.param_groups for parameter in group["params"])
    for index, parameter in enumerate(parameters):
        if is_sharded(parameter):  # first, since torch would move the state of an unsharded run to the device whole
            saved = state["state"].get(index, {})
            saved.update({key: shard_like(value, parameter) for key, value in saved.items() if key != "step"})
    # torch's own kernels need the state in the parameter's dtype. The parts of a combined optimizer choose otherwise.
    with torch.optim.preserve_state_dtype_on_load(preserve_dtype=False):
        optimizer.load_state_dict({**state, "param_groups": groups})
    for part in optimizer_parts(optimizer):
        if not optimizer_traits(optimizer).manages_state_of(part):
            match_parameter_strides(part)


def get_rng_states(device: torch.device) -> dict[str, torch.Tensor]:
    """Return the states of torch's random generators, on the CPU and on the device."""
    states = {"cpu": torch.get_rng_state()}
    if device.type == "cuda":
        states["cuda"] = torch.cuda.get_rng_state(device)
    return states


def set_rng_states(states: dict[str, torch.Tensor], device: torch.device) -> None:
    """Restore the result of :func:`get_rng_states`. A device that the run has not used before keeps its state."""
    torch.set_rng_state(states["cpu"])
    if device.type == "cuda" and "cuda" in states:
        torch.cuda.set_rng_state(states["cuda"], device)
