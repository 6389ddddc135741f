"""The loss behind ``run.loss``: the task's loss plus the regularizers' terms, with checks against misuse."""

from __future__ import annotations

import weakref
from typing import TYPE_CHECKING, Any

import torch
from torch import Tensor, nn

from structlearn.alrao import Alrao
from structlearn.training.task_losses import TASK_LOSSES, Criterion, InferredTaskLoss

if TYPE_CHECKING:
    from structlearn.methods.method import Task
    from structlearn.regularizers import Regularizers


class TrainingLoss:
    """Computes the loss of a batch, in training and in evaluation.

    Args:
        task: The task.
        criterion: The loss function; None: that of the task.
    """

    def __init__(self, task: Task, criterion: Criterion | None) -> None:
        self._task = task
        self.criterion = criterion or TASK_LOSSES[task]
        self.is_custom = criterion is not None and not isinstance(criterion, InferredTaskLoss)
        self._last_outputs: weakref.ref[Tensor] | None = None

    def check_outputs(self, outputs: Any) -> None:
        """Raise TypeError if a built-in loss gets anything but one tensor."""
        if not isinstance(outputs, Tensor) and not self.is_custom:
            raise TypeError(
                f"the loss of a {self._task} takes one tensor of outputs, and got an object of the type "
                f"{type(outputs).__name__}; give it that tensor alone, or your own loss: prepare(..., criterion=...)"
            )

    def in_evaluation(self, outputs: Any, targets: Any) -> Tensor:
        """Return the task's loss alone. Raise RuntimeError if the caller seems to be training."""
        if torch.is_grad_enabled() and isinstance(outputs, Tensor) and outputs.requires_grad:
            raise RuntimeError("the model is in evaluation mode, where methods do nothing; call run.model.train()")
        return self.criterion(outputs, targets)

    def in_training(self, model: nn.Module, regularizers: Regularizers, outputs: Any, targets: Any) -> Tensor:
        """Return the task's loss, or that of Alrao's mixture, plus the regularizers' terms."""
        if isinstance(outputs, Tensor):
            if self._last_outputs is not None and self._last_outputs() is outputs:
                raise RuntimeError("loss was called twice for one output of the model; keep its result")
            self._last_outputs = weakref.ref(outputs)
        task_loss: Criterion = model.loss if isinstance(model, Alrao) else self.criterion
        if isinstance(task_loss, InferredTaskLoss):  # by the targets as given, before they are smoothed
            task_loss = task_loss.criterion(outputs, targets)
        elif isinstance(self.criterion, InferredTaskLoss) and targets.is_floating_point():
            self.criterion.criterion(targets, targets)  # rejects a regression; each of Alrao's heads has this shape
        targets, counted = regularizers.targets(targets), regularizers.heard
        loss = regularizers.added(task_loss(outputs, targets), targets)
        # A loss that is only logged does not count for the step. torch.compile cannot trace the hook that detects it.
        if regularizers.each and loss.requires_grad and not torch.compiler.is_compiling():
            regularizers.heard = counted
            loss.register_hook(lambda _: setattr(regularizers, "heard", True))
        return loss
