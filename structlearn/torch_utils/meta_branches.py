"""Passes on the meta device for a model that asks questions about values, such as whether a mask hides anything."""

from collections.abc import Callable, Sequence
from typing import Any, Final

import torch
from torch.utils._python_dispatch import TorchDispatchMode

MAX_CONDITIONS: Final = 3
"""Each doubles the number of passes. A model that asks in every layer is tried with real values instead."""


class _GivenAnswers(TorchDispatchMode):
    """Answers the conditions on meta tensors in turn: first as given, and then with True."""

    def __init__(self, given: Sequence[bool]) -> None:
        super().__init__()  # type: ignore[no-untyped-call]  # torch's base class
        self._given = given
        self.answers: list[bool] = []

    def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        is_read = torch.Tag.data_dependent_output in func.tags and len(args) == 1
        asked = len(self.answers)
        if is_read and args[0].is_meta and args[0].dtype == torch.bool and asked < MAX_CONDITIONS:
            self.answers.append(self._given[asked] if asked < len(self._given) else True)
            return self.answers[-1]
        return func(*args, **(kwargs or {}))


def same_on_all_branches[T](run: Callable[[], T]) -> T:
    """Run a pass on the meta device with every outcome of its conditions, and return the result that all give.

    Raises:
        ValueError: the result depends on values. An error of any branch is raised too.
    """
    results: list[T] = []
    waiting: list[list[bool]] = [[]]
    while waiting:
        given = waiting.pop()
        mode = _GivenAnswers(given)
        with mode:
            results.append(run())
        if results[-1] != results[0]:
            raise ValueError("the pass depends on values, which the meta device does not have")
        waiting += [[*mode.answers[:index], False] for index in range(len(given), len(mode.answers))]
    return results[0]
