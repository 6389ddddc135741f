"""Track which module a forward pass is currently in, for error messages."""

from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from functools import partial
from typing import Any

from torch import nn


class ModuleStack:
    """The stack of running modules, outermost first. After an error, it shows where the error was raised."""

    def __init__(self) -> None:
        self.names: list[str] = []
        self.inputs: list[tuple[Any, ...]] = []

    @property
    def name(self) -> str:
        """The name of the innermost module; "" for the model itself."""
        return self.names[-1] if self.names else ""

    def enter(self, name: str, _module: nn.Module, inputs: tuple[Any, ...], named: dict[str, Any]) -> None:
        """Record a module before its call."""
        self.names.append(name)
        self.inputs.append((*inputs, *named.values()))

    def leave(self, _module: nn.Module, _inputs: tuple[Any, ...], _answer: Any) -> None:
        """Remove a module after its call."""
        self.names.pop()
        self.inputs.pop()


@contextmanager
def track_module_stack(model: nn.Module) -> Iterator[ModuleStack]:
    """Track the stack of running modules during forward passes inside the context."""
    module_stack = ModuleStack()
    with ExitStack() as stack:
        for name, module in model.named_modules():
            hook = module.register_forward_pre_hook(partial(module_stack.enter, name), prepend=True, with_kwargs=True)
            stack.callback(hook.remove)
            stack.callback(module.register_forward_hook(module_stack.leave).remove)
        yield module_stack


def display_name(name: str) -> str:
    """Return a module's name for messages."""
    return name or "the network itself"
