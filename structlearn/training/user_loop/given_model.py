"""What a script gives as its model: it may be wrapped, be several modules, or have lazy ones."""

from collections.abc import Callable, Iterable
from typing import Any

import torch
from torch import nn
from torch.nn.parameter import is_lazy
from torch.optim import Optimizer

from structlearn.torch_utils.model_hooks import EagerHook, Handle
from structlearn.training.wrappers import unwrap_model


class ModuleGroup(nn.ModuleList):
    """Modules that share an optimizer. The script does not know this container, so its mode is that of its members."""

    @property
    def training(self) -> bool:
        """Whether any member is in training mode."""
        return any(member.training for member in self if not isinstance(member, nn.ParameterList))

    @training.setter
    def training(self, mode: bool) -> None:
        pass


def as_one_model(given: Any) -> nn.Module:
    """Return a model without its wrappers, or one module that holds a list of them. Raises TypeError."""
    if isinstance(given, nn.Module):
        return unwrap_model(given)
    members = list(given) if isinstance(given, Iterable) and not torch.is_tensor(given) else []
    modules = [unwrap_model(member) for member in members if isinstance(member, nn.Module)]
    parameters = [member for member in members if isinstance(member, nn.Parameter)]
    if not modules or len(modules) + len(parameters) < len(members):
        raise TypeError(
            f"structlearn.optimizer takes a model, or a list of modules, parameters or parameter groups, got a "
            f"{type(given).__name__}; write structlearn.optimizer(model), or put a single tensor in a list"
        )
    if parameters:
        modules.append(nn.ParameterList(parameters))
    return modules[0] if len(modules) == 1 else ModuleGroup(modules)


def call_when_initialized(model: nn.Module, optimizer: Optimizer, begin: Callable[[], None]) -> list[Handle]:
    """Call `begin` now, or once a call or a load has given the last lazy module its shape. Return the hooks."""
    if not _lazy_modules(model):
        begin()
        return []

    @torch.inference_mode(mode=False)
    def begin_if_ready(*_: Any) -> None:
        if handles and not _lazy_modules(model):
            while handles:
                handles.pop().remove()
            begin()

    def refuse(*_: Any) -> None:
        raise RuntimeError(
            f"the lazy module {next(iter(_lazy_modules(model)))!r} has no weights yet; call it once, or load the "
            f"model's state_dict, before the optimizer steps or loads its state"
        )

    def before_load(_optimizer: Optimizer, saved: dict[str, Any]) -> None:
        if saved["state"]:
            refuse()

    handles: list[Handle] = [
        optimizer.register_step_pre_hook(refuse),
        optimizer.register_load_state_dict_pre_hook(before_load),
    ]
    hook = EagerHook(begin_if_ready)
    handles += [module.register_forward_hook(hook) for module in _lazy_modules(model).values()]
    loaded = model if isinstance(model, ModuleGroup) else [model]
    handles += [module.register_load_state_dict_post_hook(hook) for module in loaded]
    return handles


def _lazy_modules(model: nn.Module) -> dict[str, nn.Module]:
    return {
        name: module
        for name, module in model.named_modules()
        if any(map(is_lazy, [*module.parameters(recurse=False), *module.buffers(recurse=False)]))
    }
