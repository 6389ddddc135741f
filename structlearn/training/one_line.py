"""`structlearn.optimizer`: the entry to the training core that replaces one line of a script."""

from __future__ import annotations

from typing import TYPE_CHECKING

from structlearn.methods import auto
from structlearn.methods.optimizer_method import find_optimizer_method
from structlearn.training.prepare_model import prepare

if TYPE_CHECKING:
    from torch import nn
    from torch.optim import Optimizer

    from structlearn.methods.method import Method


def optimizer(model: nn.Module, *methods: Method, steps: int | None = None) -> Optimizer:
    """Return an optimizer for a model, with the methods in its steps.

    Args:
        model: The model. It is trained in place.
        *methods: The methods; `auto` is added unless one of them is an optimizer.
        steps: Number of optimizer steps that the training will take, for methods that prune to a size.
    """
    if find_optimizer_method(methods) is None:
        methods = (auto(), *methods)
    return prepare(model, *methods, steps=steps, inplace=True).optimizer()
