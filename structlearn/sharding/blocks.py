"""Choose the modules whose parameters FSDP2 gathers together, from one traced forward pass."""

import re
from collections import Counter
from collections.abc import Iterator
from contextlib import ExitStack
from typing import Any, Final

import torch
from torch import Tensor, nn
from torch.overrides import TorchFunctionMode

from structlearn.torch_utils.example_inputs import argument_tensors, call_with_arguments
from structlearn.torch_utils.restore_state import trial_pass

MAX_SHARE: Final = 0.25
"""A module with more of the parameters is divided further."""
MIN_SHARE: Final = 0.001
"""A module with fewer is not worth an all-gather of its own."""


class CannotShardError(ValueError):
    """FSDP2 cannot shard a model. The message says why."""


class _ParameterUses(TorchFunctionMode):
    """Finds, for each parameter, the modules that were running whenever its values were used."""

    def __init__(self) -> None:
        self.running: list[nn.Module] = []
        self.around: dict[Tensor, set[nn.Module]] = {}
        self.written: set[int] = set()
        """The addresses of the tensors that were changed in place, also through `data`."""

    def __torch_function__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        result = func(*args, **(kwargs or {}))
        if re.fullmatch(r".*[^_]_|__set__|__setitem__", getattr(func, "__name__", "")):
            self.written.update(tensor.data_ptr() for tensor in argument_tensors(args[:1]) if not tensor.is_sparse)
        if argument_tensors((result,)):  # a shard has the right shape, dtype and device
            for tensor in argument_tensors((args, kwargs)):
                if isinstance(tensor, nn.Parameter):
                    self.around.setdefault(tensor, set(self.running)).intersection_update(self.running)
        return result

    def enter(self, module: nn.Module, *_: Any) -> None:
        self.running.append(module)

    def leave(self, *_: Any) -> None:
        self.running.pop()

    def is_self_contained(self, module: nn.Module) -> bool:
        """Return whether a module's parameters were used, and only during its own calls."""
        used = [self.around[parameter] for parameter in module.parameters() if parameter in self.around]
        return bool(used) and all(module in modules for modules in used)


def choose_sharded_blocks(model: nn.Module, arguments: tuple[Any, ...], *, has_task: bool = False) -> list[nn.Module]:
    """Return submodules that are gathered one after the other. Tied weights and all others stay with the model.

    A task may use weights outside the forward pass, so with one, only the entries of lists of layers are taken.
    """
    uses = _ParameterUses()
    with ExitStack() as stack, trial_pass(model), torch.no_grad():
        for module in model.modules():
            stack.enter_context(module.register_forward_pre_hook(uses.enter, prepend=True))
            stack.enter_context(module.register_forward_hook(uses.leave))
        try:
            with uses:
                call_with_arguments(model, arguments)
        except Exception:  # noqa: BLE001  only a custom task can call it, or only on a GPU
            uses.around = _guess_uses(model)
        if has_task:
            listed = _guess_uses(model)
            uses.around = {
                parameter: around & listed.get(parameter, set()) for parameter, around in uses.around.items()
            }
        for name, parameter in model.named_parameters():  # before the trial's changes are undone
            if parameter.numel() and parameter.data_ptr() in uses.written:
                raise CannotShardError(f"its forward pass changes {name}, which would be lost with the gathered copy")
    return list(dict.fromkeys(_blocks_in(model, uses, _size(model))))


def _guess_uses(model: nn.Module) -> dict[Tensor, set[nn.Module]]:
    """Take the entries of lists of layers to be self-contained, unless they have tied weights."""
    lists = [module for module in model.modules() if isinstance(module, nn.ModuleList | nn.Sequential)]
    layers = {layer for entries in lists for layer in entries.children() if type(layer).forward != nn.Module.forward}
    counts = Counter(parameter for _, parameter in model.named_parameters(remove_duplicate=False))
    return {parameter: layers if count == 1 else set() for parameter, count in counts.items()}


def _blocks_in(parent: nn.Module, uses: _ParameterUses, total: int) -> Iterator[nn.Module]:
    for module in parent.children():
        share = _size(module) / total
        if share < MIN_SHARE:
            continue
        inner = list(_blocks_in(module, uses, total))
        if uses.is_self_contained(module) and (share <= MAX_SHARE or not inner):
            yield module
        else:
            yield from inner


def _size(module: nn.Module) -> int:
    return sum(map(torch.numel, module.parameters()))
