"""A copy of a network for trials, so that the network itself never changes."""

from __future__ import annotations

import copy
from collections import OrderedDict
from typing import Any, Final

import torch
from torch import Tensor, nn

from structlearn.structure.modes import eval_modules, set_train_mode

_CONSTANT: Final = frozenset({bool, int, float, str, type(None)})


def copied(model: nn.Module, device: str | None = None, *, training: bool = False) -> nn.Module:
    """Return a copy of a network, in evaluation mode; on the meta device, the values are never copied.

    With `training` it is in the modes in which the network trains: modules that were put in `eval()` stay there.

    Hooks that are methods of an object with a false attribute `structural` are left out: they act in training, and do
    not matter for the structure.

    Raises:
        ValueError: the network cannot be copied.
    """
    memo: dict[int, Any] = {}
    modules = list(model.modules())
    for module in modules:
        _begin(module, device, memo)
    try:
        for module in reversed(modules):  # layers before their containers
            if (plain := _plain_copy(module, memo)) is not None:
                memo[id(module)] = plain
        other = copy.deepcopy(model, memo)
    except Exception as error:
        raise ValueError(
            f"the network cannot be copied, and only a copy of it is tried out: {error}; make what has no copy (a "
            f"lock, an open file, a generator) in the forward pass, or keep it outside of the network"
        ) from error
    if training:
        set_train_mode(other, eval_modules(model))
    else:
        other.eval()
    for module in other.modules():
        _without_training(module._forward_pre_hooks)  # noqa: SLF001  torch has no other list of them
        _without_training(module._forward_hooks)  # noqa: SLF001
    return other


def _begin(module: nn.Module, device: str | None, memo: dict[int, Any]) -> None:
    """Put those attributes of a module into the memo that `deepcopy` would refuse, or copy slowly or with values."""
    for value in vars(module).values():
        kind = type(value)
        if kind is OrderedDict or kind is dict or kind is set:
            if not value:
                memo[id(value)] = kind()  # a module has a dozen
        elif kind not in _CONSTANT and isinstance(value, Tensor) and not value.is_leaf:
            memo[id(value)] = value.detach().clone()  # computed by a hook, such as a masked weight
    if device is not None:
        for parameter in module._parameters.values():  # noqa: SLF001  parameters(recurse=False) is slow
            if parameter is not None:
                memo[id(parameter)] = nn.Parameter(torch.empty_like(parameter, device=device), requires_grad=False)
        for buffer in module._buffers.values():  # noqa: SLF001
            if buffer is not None:
                memo[id(buffer)] = torch.empty_like(buffer, device=device)


def _plain_copy(module: nn.Module, memo: dict[int, Any]) -> nn.Module | None:
    """Return a copy of one of torch's own modules if it holds only constants and what is in the memo, otherwise None.

    The copy is that of `deepcopy`, which takes longer than the traced forward pass.
    """
    kind = type(module)
    if not kind.__module__.startswith("torch.nn.modules."):
        return None
    state = {}
    for key, value in vars(module).items():
        held = type(value)
        if id(value) in memo:
            state[key] = memo[id(value)]
        elif held in _CONSTANT or (held is tuple and _CONSTANT.issuperset(map(type, value))):
            state[key] = value
        elif held is dict and all(each is None or id(each) in memo for each in value.values()):
            state[key] = memo[id(value)] = {name: memo.get(id(each)) for name, each in value.items()}
        else:
            return None
    other = kind.__new__(kind)
    other.__setstate__(state)
    return other


def _without_training(hooks: dict[int, Any]) -> None:
    for number, hook in list(hooks.items()):
        if not getattr(getattr(hook, "__self__", None), "structural", True):
            del hooks[number]
