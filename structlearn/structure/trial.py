"""A copy of a network for trials, so that the network itself never changes."""

from __future__ import annotations

import copy
from collections import OrderedDict
from typing import Any

import torch
from torch import Tensor, nn


def copied(model: nn.Module, device: str | None = None) -> nn.Module:
    """Return a copy of a network, in evaluation mode; on the meta device, the values are never copied.

    Hooks that are methods of an object with a false attribute `structural` are left out: they act in training, and do
    not matter for the structure.

    Raises:
        ValueError: the network cannot be copied.
    """
    memo: dict[int, Any] = {}
    for module in model.modules():
        for value in vars(module).values():
            if isinstance(value, Tensor) and not value.is_leaf:
                memo[id(value)] = value.detach().clone()  # computed by a hook, such as a masked weight
            elif type(value) in (dict, OrderedDict) and not value:
                memo[id(value)] = type(value)()  # a module has a dozen: copying them would take half of the time
    if device is not None:
        for parameter in model.parameters():
            empty = torch.empty_like(parameter, device=device)
            memo[id(parameter)] = nn.Parameter(empty, requires_grad=False)
        for buffer in model.buffers():
            memo[id(buffer)] = torch.empty_like(buffer, device=device)
    try:
        other = copy.deepcopy(model, memo).eval()
    except Exception as error:
        raise ValueError(
            f"the network cannot be copied, and only a copy of it is tried out: {error}; make what has no copy (a "
            f"lock, an open file, a generator) in the forward pass, or keep it outside of the network"
        ) from error
    for module in other.modules():
        _without_training(module._forward_pre_hooks)  # noqa: SLF001  torch has no other list of them
        _without_training(module._forward_hooks)  # noqa: SLF001
    return other


def _without_training(hooks: dict[int, Any]) -> None:
    for number, hook in list(hooks.items()):
        if not getattr(getattr(hook, "__self__", None), "structural", True):
            del hooks[number]
