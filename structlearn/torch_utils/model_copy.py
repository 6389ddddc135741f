"""Fast throwaway copies of a model, optionally on the meta device, so that trial passes never change the original."""

import copy
from collections import OrderedDict
from typing import Any, Final

import torch
from torch import Tensor, nn
from torch.overrides import TorchFunctionMode

from structlearn.torch_utils.fsdp_modules import without_fsdp
from structlearn.torch_utils.lazy_weights import memo_with_lazy_weights
from structlearn.torch_utils.shards import full_tensor, memo_without_shards
from structlearn.torch_utils.train_eval_modes import eval_modules, set_train_mode

_IMMUTABLE_TYPES: Final = frozenset({bool, int, float, str, type(None)})


def copy_model(
    model: nn.Module, device: str | None = None, *, training: bool = False, lazy: bool = False, predicts: bool = False
) -> nn.Module:
    """Return a copy of a model, in evaluation mode by default. With `device="meta"` no values are copied.

    With `training`, the copy is in training mode, except for modules that the user has put in `eval()`. With `lazy`,
    large frozen weights take no memory, and passes are slower (:mod:`structlearn.torch_utils.lazy_weights`).

    Hooks that are methods of an object with `structural = False` are dropped: they do not affect the structure. With
    `predicts`, those of an object with `acts_in_evaluation = True` stay. The copy of a sharded model has only its
    shapes.

    Raises:
        ValueError: the model cannot be copied.
    """
    memo = copied_option_dicts(model) | memo_without_shards(model)
    if lazy and device is None:
        memo |= memo_with_lazy_weights(model)
    modules = list(model.modules())
    for module in modules:
        _seed_memo(module, device, memo)
    try:
        for module in reversed(modules):  # layers before their containers
            if (plain := _fast_copy(module, memo)) is not None:
                memo[id(module)] = plain
        with DetachedCopies():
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
        _drop_training_hooks(module._forward_pre_hooks, predicts)  # noqa: SLF001  torch has no other list of them
        _drop_training_hooks(module._forward_hooks, predicts)  # noqa: SLF001
    return other


def gathered_copy(holder: Any, model: nn.Module) -> Any:
    """Return a deep copy of what holds a model under `fully_shard`, with a plain model on the host. Collective."""
    memo = copied_option_dicts(model) | {id(buffer): buffer.to("cpu", copy=True) for buffer in model.buffers()}
    for parameter in model.parameters():
        memo[id(parameter)] = nn.Parameter(full_tensor(parameter).to("cpu", copy=True), parameter.requires_grad)
    with without_fsdp(model), DetachedCopies():
        return copy.deepcopy(holder, memo)


def copied_option_dicts(model: nn.Module) -> dict[int, Any]:
    """Return a memo for `deepcopy` with shallow copies of the dicts whose missing attributes raise a KeyError."""
    memo: dict[int, Any] = {}
    for module in model.modules():
        for value in vars(module).values():
            if not isinstance(value, dict):
                continue
            try:
                hasattr(value, "__deepcopy__")
            except KeyError:
                memo[id(value)] = type(value)(value)
    return memo


class DetachedCopies(TorchFunctionMode):
    """Lets `deepcopy` take the non-leaf tensors that it refuses: a masked weight, or a policy's log-probabilities."""

    def __torch_function__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        if func is Tensor.__deepcopy__ and not args[0].is_leaf:
            return args[0].detach().clone()
        return func(*args, **(kwargs or {}))


def _seed_memo(module: nn.Module, device: str | None, memo: dict[int, Any]) -> None:
    """Put into `memo` the attributes that `deepcopy` would copy slowly, or copy with unwanted values."""
    for value in vars(module).values():
        kind = type(value)
        if (kind is OrderedDict or kind is dict or kind is set) and not value:
            memo[id(value)] = kind()  # a module has a dozen
    if device is not None:
        for parameter in module._parameters.values():  # noqa: SLF001  parameters(recurse=False) is slow
            if parameter is not None:
                like = memo.get(id(parameter), parameter)
                memo[id(parameter)] = nn.Parameter(torch.empty_like(like, device=device), requires_grad=False)
        for buffer in module._buffers.values():  # noqa: SLF001
            if buffer is not None:
                memo[id(buffer)] = torch.empty_like(buffer, device=device)


def _fast_copy(module: nn.Module, memo: dict[int, Any]) -> nn.Module | None:
    """Copy a built-in torch module that holds only constants and objects in `memo`. Return None for other modules.

    The result equals that of `deepcopy`, which would take longer than the traced forward pass.
    """
    kind = type(module)
    if not kind.__module__.startswith("torch.nn.modules."):
        return None
    state = {}
    for key, value in vars(module).items():
        held = type(value)
        if id(value) in memo:
            state[key] = memo[id(value)]
        elif held in _IMMUTABLE_TYPES or (held is tuple and _IMMUTABLE_TYPES.issuperset(map(type, value))):
            state[key] = value
        elif held is dict and all(each is None or id(each) in memo for each in value.values()):
            state[key] = memo[id(value)] = {name: memo.get(id(each)) for name, each in value.items()}
        else:
            return None
    other = kind.__new__(kind)
    other.__setstate__(state)
    return other


def _drop_training_hooks(hooks: dict[int, Any], predicts: bool) -> None:
    for number, hook in list(hooks.items()):
        owner = getattr(hook, "__self__", None)
        is_needed = predicts and getattr(owner, "acts_in_evaluation", False)
        if not getattr(owner, "structural", True) and not is_needed:
            del hooks[number]
