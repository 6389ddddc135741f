"""The calls by which a script enters its model in training: of the model itself, or else of its outermost parts."""

import inspect
import threading
from abc import abstractmethod
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from typing import Any, Final

import torch
from torch import nn

from structlearn.torch_utils.model_hooks import EagerHook, Handle, MethodOverride, ModelHooks, hookable_modules
from structlearn.torch_utils.restore_state import override_attribute

_LOCK: Final = threading.Lock()
"""DataParallel calls the hooks from a thread for each device."""


class TrainingCalls(ModelHooks):
    """Hooks on all modules that are not inside one that has been called. So a step runs one for each outermost call.

    Attributes:
        in_evaluation: Whether calls in evaluation mode count, if they have gradients.
        direct: Names of the modules whose `forward` the script calls directly, which bypasses hooks.
    """

    def __init__(self, model: nn.Module) -> None:
        super().__init__(model)
        self.in_evaluation = False
        self.direct: list[str] = []
        self._entries: set[str] = set()
        self._hooks: dict[nn.Module, Handle] = {}
        self._traced: dict[str, _TracedCall] = {}
        self._was_called = self._is_seen = False

    def __getstate__(self) -> dict[str, Any]:
        return {**super().__getstate__(), "_hooks": {}}

    @abstractmethod
    def keep(self, args: tuple[Any, ...], kwargs: dict[str, Any], part: str = "") -> None:
        """Receive a call of the model, or of the part with this name."""

    def _watches(self, module: nn.Module) -> bool:
        return next(module.parameters(), None) is not None

    def _register(self) -> list[Handle]:
        modules = dict(self._model.named_modules())
        entries = [modules[name] for name in self._entries.union(self.direct) if name in modules]
        inner = {module for entry in entries for module in entry.modules() if module is not entry}
        watched = set(filter(self._watches, hookable_modules(self._model))) - inner
        self._hooks = {}
        for name, module in modules.items():
            if module not in watched:
                continue
            if name not in self._traced:
                self._traced[name] = _TracedCall()
            traced, path = self._traced[name], name.split(".") if name else []
            around = (".".join(path[:depth]) for depth in range(len(path)))
            traced.around = [self._traced[outer] for outer in around if outer in self._traced]
            hook = EagerHook(partial(self._before_call, name), partial(self._is_training, module), traced.keep)
            if name in self.direct:
                self._hooks[module] = _WatchedForward(module, hook)
            else:
                self._hooks[module] = module.register_forward_pre_hook(hook, with_kwargs=True, prepend=True)
        return list(self._hooks.values())

    def _is_training(self, module: nn.Module) -> bool:
        return not self._is_seen and torch.is_grad_enabled() and (module.training or self.in_evaluation)

    @contextmanager
    def seen_from_outside(self, part: str, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Iterator[None]:
        """Do now what the hook of a part would do when the block calls it."""
        module = self._model.get_submodule(part)
        if module in self._hooks and self._is_training(module):
            self._before_call(part, module, args, kwargs)
        with override_attribute(self, "_is_seen", value=True):
            yield

    def _before_call(self, name: str, module: nn.Module, args: Any, kwargs: dict[str, Any] | None = None) -> None:
        if kwargs is None or not self.is_active:  # None: an earlier hook of this call has removed this one
            return
        if _is_redirected(module) or self._traced[name].is_nested():
            return
        with _LOCK:
            self._was_called = True
            if name not in self._entries:
                caller = self._direct_caller(module) if name else None
                if caller is not None:  # its arguments may have been overwritten, so this batch is lost
                    self.direct.append(caller)
                    self.attach()
                    return
                self._add_entry(name)
            self.keep(args, kwargs, name)

    def _add_entry(self, name: str) -> None:
        self._entries.add(name)
        entry = self._model.get_submodule(name)
        for inner in entry.modules():
            if inner is not entry and inner in self._hooks:
                self._hooks.pop(inner).remove()

    def collect_traced_calls(self) -> None:
        """Receive the calls that compiled graphs have made. The hooks stay, or torch would compile again."""
        for name, traced in self._traced.items():
            if traced.arguments is not None:
                (args, kwargs), traced.arguments = traced.arguments, None
                self._was_called = True
                self.keep(args, kwargs, name)

    def _direct_caller(self, called: nn.Module) -> str | None:
        """Return the name of the outermost module around `called` whose `forward` is running unseen."""
        names = {
            id(module): name
            for name, module in self._model.named_modules()
            if module in self._hooks and self._is_training(module) and module is not called
        }
        caller, frame = None, inspect.currentframe()
        while frame is not None:
            if frame.f_code.co_name == "forward":
                name = names.get(id(frame.f_locals.get("self")))
                if name is not None and name not in self._entries:
                    caller = name
            frame = frame.f_back
        return caller

    def before_step(self) -> None:
        """Look for the outermost calls again if this step has made none of the known ones."""
        self.collect_traced_calls()
        if self._entries and not self._was_called and self.is_active:
            self._entries.clear()
            self.attach()
        self._was_called = False


class _TracedCall:
    """The last call of a module within a compiled graph. A list of all calls would make torch compile for each length.

    Attributes:
        around: Those of the modules that hold this one.
    """

    def __init__(self) -> None:
        self.arguments: Any = None
        self.around: list[_TracedCall] = []

    def is_nested(self) -> bool:
        return any(outer.arguments is not None for outer in self.around)

    def keep(self, module: nn.Module, args: Any, kwargs: dict[str, Any]) -> None:
        if not self.is_nested() and not _is_redirected(module):
            self.arguments = map_tensors((args, kwargs), lambda tensor: tensor.detach().clone())


def map_tensors(value: Any, function: Callable[[torch.Tensor], torch.Tensor]) -> Any:
    """Return nested lists, tuples and dicts with a function applied to their tensors."""
    if isinstance(value, torch.Tensor):
        return function(value)
    if type(value) in (list, tuple):
        return type(value)([map_tensors(item, function) for item in value])
    if type(value) is dict:
        return {key: map_tensors(item, function) for key, item in value.items()}
    return value


def _is_redirected(module: nn.Module) -> bool:
    """Return whether this call leads to another method, as when Lightning sends `training_step` through DDP."""
    forward = vars(module).get("forward")
    return inspect.isfunction(forward) and forward.__module__.startswith(("lightning", "pytorch_lightning"))


class _WatchedForward(MethodOverride):
    def __init__(self, module: nn.Module, hook: EagerHook) -> None:
        super().__init__(module, "forward")
        self._hook = hook

    def __call__(self, *args: Any, **kwargs: Any) -> Any:
        self._hook(self._module, args, kwargs)
        return self.original(*args, **kwargs)
