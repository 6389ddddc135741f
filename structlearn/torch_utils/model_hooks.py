"""Hooks that a training keeps on a user's model. They can be taken off for a while, and do nothing in a copy."""

from abc import ABC, abstractmethod
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from itertools import chain
from typing import Any, Protocol

import torch
from torch import nn

from structlearn.arguments.signatures import read_signature


class Handle(Protocol):
    """Undoes the registration of a hook."""

    def remove(self) -> None:
        """Remove the hook."""


class ModelHooks(ABC):
    """Hooks on the modules of a model. They are on it from :meth:`attach` to :meth:`remove`.

    Args:
        model: The model.
    """

    def __init__(self, model: nn.Module) -> None:
        self._model = model
        self._handles: list[Handle] = []
        self._is_attached = False
        self._suspensions = 0

    def __getstate__(self) -> dict[str, Any]:
        """Leave out the overrides of methods, which a copy of the model does not have."""
        handles = [handle for handle in self._handles if not isinstance(handle, MethodOverride)]
        return {**vars(self), "_handles": handles}

    @property
    def is_active(self) -> bool:
        """Whether the hooks act. Each hook asks this first."""
        return self._is_attached and not self._suspensions

    @abstractmethod
    def _register(self) -> list[Handle]:
        """Register the hooks on the model's present modules."""

    def attach(self) -> None:
        """Put the hooks on the model, in place of any earlier ones."""
        self._is_attached = True
        self._unregister()
        if not self._suspensions:
            self._handles = self._register()

    def remove(self) -> None:
        """Remove the hooks from the model."""
        self._is_attached = False
        self._unregister()

    def _unregister(self) -> None:
        while self._handles:
            self._handles.pop().remove()

    @contextmanager
    def muted(self) -> Iterator[None]:
        """Let the hooks do nothing within the block. They stay, because new ones make torch.compile compile again."""
        self._suspensions += 1
        try:
            yield
        finally:
            self._suspensions -= 1
            if self.is_active and not self._handles:
                self._handles = self._register()

    @contextmanager
    def detached(self) -> Iterator[None]:
        """Remove the hooks within the block, in which the model may be copied or get other modules."""
        with self.muted():
            self._unregister()
            yield


class EagerHook:
    """A module hook that calls a function outside torch.compile, if a condition holds. A copy or pickle never does.

    Leaving a compiled graph breaks it. So there `traced` is called instead, if it is given.
    """

    def __init__(
        self,
        call: Callable[..., Any] | None = None,
        condition: Callable[[], bool] = lambda: True,
        traced: Callable[..., Any] | None = None,
    ) -> None:
        self._traced = traced
        self._call, self._condition = None if call is None else torch.compiler.disable(call), condition

    def __reduce__(self) -> tuple[Any, ...]:
        # None.__init__ takes any arguments and does nothing, so the pickle loads without structlearn.
        return getattr, (None, "__init__")

    def __call__(self, *arguments: Any) -> Any:
        """Call the function with the hook's arguments, of which the module is the first."""
        if self._call is not None and self._condition():
            if self._traced is not None and torch.compiler.is_compiling():
                return self._traced(*arguments)
            return self._call(*arguments)
        return None


def hookable_modules(model: nn.Module) -> list[nn.Module]:
    """Return the modules that have parameters or buffers, in themselves or below."""
    return [module for module in model.modules() if any(True for _ in chain(module.parameters(), module.buffers()))]


class MethodOverride:
    """Stands in for a method of one module, for which torch has no hook. A copy or pickle does not get it.

    Attributes:
        replaced: What the module itself had under that name, if anything.
    """

    def __init__(self, module: nn.Module, name: str) -> None:
        self._module, self._name = module, name
        self.replaced: Any = vars(module).get(name)
        vars(module)[name] = self

    def __reduce__(self) -> tuple[Any, ...]:
        if self.replaced is None:
            return partial, (getattr(type(self._module), self._name), self._module)
        return partial, (self.replaced,)

    def original(self, *args: Any, **kwargs: Any) -> Any:
        """Call the method that this one stands in for."""
        if self.replaced is None:
            return getattr(type(self._module), self._name)(self._module, *args, **kwargs)
        return self.replaced(*args, **kwargs)

    def remove(self) -> None:
        """Give the module its own method back, unless the user has replaced it again."""
        attributes = vars(self._module)
        outer = attributes.get(self._name)
        if outer is self and self.replaced is None:
            del attributes[self._name]
        elif outer is self:
            attributes[self._name] = self.replaced
        while isinstance(outer, MethodOverride):  # those of other trainings
            if outer.replaced is self:
                outer.replaced = self.replaced
            outer = outer.replaced


class TrainOverride(MethodOverride):
    """Stands in for a module's `train`.

    Args:
        module: The module.
        switch: Called with the module, the new mode, and a function that sets that mode.
    """

    def __init__(self, module: nn.Module, switch: Callable[[nn.Module, bool, Callable[[], Any]], Any]) -> None:
        super().__init__(module, "train")
        self._switch = switch

    def __call__(self, *args: Any, **kwargs: Any) -> Any:
        """Call the module's `train`. Some classes give it more arguments, or use the name for their training loop."""
        if torch.compiler.is_compiling():
            return self.original(*args, **kwargs)
        mode = args[0] if args else self._mode_among(kwargs)
        if not isinstance(mode, bool):
            return self.original(*args, **kwargs)
        return self._switch(self._module, mode, partial(self.original, *args, **kwargs))

    def _mode_among(self, kwargs: dict[str, Any]) -> Any:
        """Return the value of the first argument after `self`; None if there is none."""
        parameters = list(read_signature(type(self._module).train).parameters.values())
        if any(parameter.kind is parameter.VAR_POSITIONAL for parameter in parameters[:2]):
            return kwargs.get("mode", True)
        return kwargs.get(parameters[1].name, parameters[1].default) if len(parameters) > 1 else None
