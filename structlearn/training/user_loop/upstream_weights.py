"""Notes which other weights a model's outputs were computed from, in a few of its calls."""

from collections.abc import Iterator
from functools import partial
from typing import Any, Final

import torch
from torch import nn

from structlearn.torch_utils.example_inputs import argument_tensors
from structlearn.torch_utils.model_hooks import EagerHook

MAX_CALLS: Final = 200
"""The hooks come off when a module has been called so often, in case nobody asks for the result."""


def _outer_modules(model: nn.Module) -> Iterator[nn.Module]:
    """Yield the model and its direct parts, which a script may call in its place."""
    yield model
    for child in model.children():
        if isinstance(child, nn.ModuleList | nn.ModuleDict):
            yield from _outer_modules(child)
        else:
            yield child


def _depends_on(output: Any, weights: set[int]) -> bool:
    """Return whether the autograd graph of a module's output reaches a weight with one of these ids."""
    waiting = [tensor.grad_fn for tensor in argument_tensors((output,))]
    seen = set()
    while waiting:
        node = waiting.pop()
        if node is None or node in seen:
            continue
        if id(getattr(node, "variable", None)) in weights:
            return True
        seen.add(node)
        waiting.extend(earlier for earlier, _ in node.next_functions)
    return False


def _builds_graph() -> bool:
    return not torch.compiler.is_compiling() and torch.is_grad_enabled()


class UpstreamWatch:
    """Watches whether a model is given what other weights have computed. It does not keep the model alive.

    Args:
        model: The model.
        weights: The ids of the other weights.
    """

    def __init__(self, model: nn.Module, weights: set[int]) -> None:
        self._weights = weights
        self._calls: list[list[bool]] = []
        """For each module, whether each of its calls depended on the other weights."""
        self._handles = []
        for module in _outer_modules(model):
            self._calls.append([])
            hook = EagerHook(partial(self._after_call, self._calls[-1]), _builds_graph)
            self._handles.append(module.register_forward_hook(hook))

    def _after_call(self, calls: list[bool], _module: nn.Module, _inputs: Any, output: Any) -> None:
        calls.append(_depends_on(output, self._weights))
        if len(calls) == MAX_CALLS:
            self.remove()

    def remove(self) -> None:
        """Stop watching."""
        while self._handles:
            self._handles.pop().remove()

    @property
    def may_be_critic(self) -> bool:
        """Whether a module was called both on the others' results and on data, or no call could be seen."""
        return not any(self._calls) or any(len(set(calls)) == 2 for calls in self._calls)
