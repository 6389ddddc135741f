"""A model that `torch.compile` compiles together with a built-in loss."""

from collections.abc import Callable
from typing import Any, Final

import torch
from torch import nn

from structlearn.tasks.model_call import ForwardFn
from structlearn.tasks.objective import BatchLoss

LossOfOutput = Callable[[Any], BatchLoss]
"""Computes a batch's loss from what the model returns. It has no state, and draws no random numbers."""
_HOOK_TABLES: Final = ("_forward_pre_hooks", "_forward_hooks", "_backward_pre_hooks", "_backward_hooks")
"""torch has no public list of a module's hooks."""


class CompiledModel(nn.Module):
    """Calls a model in compiled form: alone, or in one graph with its loss.

    In one graph, the compiler fuses the softmax and its gradient. Otherwise each has tensors of the logits' size, which
    take most of the memory of a language model with a large vocabulary.

    Both calls go through one function. torch then knows from the training that an evaluation's batch size varies, and
    uses the same graph in the first evaluation after a resume as in all others.
    """

    def __init__(self, model: nn.Module) -> None:
        super().__init__()
        self.model = model
        self._call = torch.compile(_call_model)
        self._call_with_hooks = torch.compile(model)

    @property
    def has_hooks(self) -> bool:
        """Whether the model itself has hooks, which keep it apart from its loss.

        Within a compiled function, a hook that is added later would never run, and one that counts its calls would
        have the whole model compiled again and again.
        """
        return any(getattr(self.model, name) for name in _HOOK_TABLES)

    def forward(self, *positional: Any, **keywords: Any) -> Any:
        """Return what the model returns."""
        if self.has_hooks:
            return self._call_with_hooks(*positional, **keywords)
        return self._call(self.model, positional, keywords, None)

    def call_with_loss(self, loss_of: LossOfOutput, /, *positional: Any, **keywords: Any) -> BatchLoss:
        """Return the loss of what the model returns, without `BatchLoss.outputs`. The model must not have hooks."""
        loss, regularizers, targets, weight, unscaled = self._call(self.model, positional, keywords, loss_of)
        return BatchLoss(loss, regularizers, targets, weight, unscaled=unscaled)


def apart_from_loss(model: ForwardFn) -> ForwardFn:
    """Return a form of a model for which `Task.batch_loss` also gives the outputs, and their gradient can be taken."""
    return model.forward if isinstance(model, CompiledModel) else model


def _call_model(
    model: nn.Module, positional: tuple[Any, ...], keywords: dict[str, Any], loss_of: LossOfOutput | None
) -> Any:
    output = model(*positional, **keywords)
    if loss_of is None:
        return output
    found = loss_of(output)
    # As a result of the graph, the outputs would be stored, and get a gradient of zeros. Deleting them from `found`
    # is not enough: torch keeps the arguments with which a returned object was created.
    return found.loss, found.regularizers, found.targets, found.weight, found.unscaled
