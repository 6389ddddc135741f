"""What a traced forward pass shows about each call of a module, and which modules are residual blocks."""

import re
from collections import Counter
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from functools import partial
from typing import Any

from torch import Tensor, nn

from structlearn.structure.label_tracker import Labels

ShapeLabels = list[tuple[int, "Labels | None"]]
"""The length and the labels of each axis of a tensor."""


@dataclass
class ModuleCall:
    """One call of a module.

    Attributes:
        inputs: The labels of its first tensor argument.
        splits: Its own tensors in which an axis of units is split into several, each with its line of code.
        visible: The tensors with units that its code sees: its inputs, its own results, and its children's outputs.
    """

    name: str
    inputs: list[Labels] = field(default_factory=list)
    splits: list[tuple[ShapeLabels, tuple[str, int]]] = field(default_factory=list)
    visible: list[ShapeLabels] = field(default_factory=list)


def watch_modules(model: nn.Module, enter: Callable[..., None], leave: Callable[..., None]) -> list[Any]:
    """Call `enter(name, module, args, kwargs)` and `leave(name, module, args, output)` around all modules' calls.

    Returns:
        The handles of the hooks.
    """
    handles = []
    for name, module in model.named_modules():
        handles.append(module.register_forward_pre_hook(partial(enter, name), prepend=True, with_kwargs=True))
        handles.append(module.register_forward_hook(partial(leave, name)))
    return handles


def first_tensor(args: tuple[Any, ...], kwargs: dict[str, Any]) -> Tensor | None:
    """Return the first argument of a call that is a tensor."""
    return next((each for each in (*args, *kwargs.values()) if isinstance(each, Tensor)), None)


@dataclass
class _Span:
    """A call that may be that of a residual block, with the numbers of its first operator and of the next one."""

    name: str
    given: Tensor | None
    start: int
    end: int = 0
    output: Any = None


class DataFlow:
    """Records where tensors come from and where they are used, to find the modules that can be skipped."""

    def __init__(self) -> None:
        self._clock = 0
        self._made: list[list[int]] = []
        """For each operator, the ids of its new tensors. The tracker keeps all tensors alive."""
        self._is_softmax: list[bool] = []
        self._first_use: dict[int, int] = {}
        self._last_use: dict[int, int] = {}
        self._passed_on: dict[int, list[tuple[int, bool]]] = {}
        """For a tensor, those whose entries it has in the same places, and whether by a sum."""
        self._running: list[_Span] = []
        self._spans: list[_Span] = []

    def operator(self, name: str, given: list[Tensor], results: list[Tensor], *, keeps_places: bool) -> None:
        """Record a call of an operator."""
        self.use(given)
        self._is_softmax.append("softmax" in name)
        self._made.append([id(each) for each in results if not any(each is other for other in given)])
        if keeps_places:
            is_sum = name in {"aten.add", "aten.add_"} and sum(each.shape == results[0].shape for each in given) > 1
            sources = [(id(each), is_sum) for each in given if each.numel() == results[0].numel()]
            self._passed_on.setdefault(id(results[0]), []).extend(sources)
        self._clock += 1

    def use(self, tensors: Iterable[Tensor]) -> None:
        """Record that tensors are used now."""
        for each in tensors:
            self._first_use.setdefault(id(each), self._clock)
            self._last_use[id(each)] = self._clock

    def enter(self, name: str, given: Tensor | None) -> None:
        """Record the start of a module's call."""
        self._running.append(_Span(name, given, self._clock))

    def leave(self, output: Any) -> None:
        """Record the end of the innermost call."""
        span = self._running.pop()
        span.end, span.output = self._clock, output
        self._spans.append(span)

    def residual_modules(self, model: nn.Module) -> dict[str, int]:
        """Return the modules that add something to their input, and of which nothing else is used outside of them.

        Each comes with the length of the tuple that it returns, or with 0 if it returns a tensor. The first attention
        layer of a list is left out, because caches of keys and values take their length from it.
        """
        calls, found = Counter(each.name for each in self._spans), {}
        for span in self._spans:
            is_tuple = type(span.output) is tuple and len(span.output) > 0
            result = span.output[0] if is_tuple else span.output
            if re.findall(r"\.(\d+)\b", span.name)[-1:] == ["0"] and any(self._is_softmax[span.start : span.end]):
                continue
            if span.name and calls[span.name] == 1 and isinstance(result, Tensor) and self._adds_to_input(span, result):
                module = model.get_submodule(span.name)
                own = [id(each) for each in (*module.parameters(), *module.buffers())]
                made = [each for ids in self._made[span.start : span.end] for each in ids if each != id(result)]
                beside = [each for each in span.output[1:] if each is not None] if is_tuple else []
                is_needed = any(self._last_use.get(id(each), 0) >= span.end for each in beside)  # it would be None
                if not is_needed and all(self._is_used_only_in(span, each) for each in (*own, *made)):
                    found[span.name] = len(span.output) if is_tuple else 0
        return found

    def _is_used_only_in(self, span: _Span, tensor: int) -> bool:
        return self._first_use.get(tensor, span.start) >= span.start and self._last_use.get(tensor, 0) < span.end

    def _adds_to_input(self, span: _Span, result: Tensor) -> bool:
        if span.given is None or span.given.shape != result.shape:
            return False
        waiting, seen = [(id(result), False)], set[tuple[int, bool]]()
        while waiting:
            if (step := waiting.pop()) == (id(span.given), True):
                return True
            if step not in seen:
                seen.add(step)
                waiting += [(source, step[1] or is_sum) for source, is_sum in self._passed_on.get(step[0], ())]
        return False
