"""The loss behind ``run.loss``: the task's loss plus the regularizers' terms, with checks against misuse."""

from __future__ import annotations

import math
import weakref
from functools import partial
from typing import TYPE_CHECKING, Any

import torch
from torch import Tensor, nn

from structlearn.alrao import Alrao
from structlearn.arguments.method_defaults import IGNORE_INDEX
from structlearn.torch_utils.model_outputs import find_logits, output_field
from structlearn.training.task_losses import TASK_LOSSES, Criterion, InferredTaskLoss, is_standard_loss

if TYPE_CHECKING:
    from structlearn.methods.method import Task
    from structlearn.regularizers import Regularizers


class TrainingLoss:
    """Computes the loss of a batch, in training and in evaluation.

    A model's output is a tensor, or has `logits` or a `loss`. That loss is used as it is, unless methods change the
    targets. Then it is computed from the logits, after a comparison on the first batch has shown that this gives the
    model's own loss for unchanged targets.

    Args:
        task: The task.
        criterion: The loss function; None: that of the task.
        causal: Whether `logits` predict the label at the next position, until that comparison has shown it.
    """

    def __init__(self, task: Task, criterion: Criterion | None, *, causal: bool = False) -> None:
        self._task, self._causal = task, causal
        self.criterion = criterion or TASK_LOSSES.get(task, _no_builtin_loss)
        self.is_custom = criterion is not None and not isinstance(criterion, InferredTaskLoss)
        self._has_other_objective = self.is_custom and not is_standard_loss(self.criterion)
        self._takes_any_output = self.is_custom and not getattr(criterion, "__module__", "").startswith("torch.nn.")
        self._is_reproducible: bool | None = None
        """Whether the model's own loss is the task's loss of its logits; None: they have not been compared."""
        self._last_outputs: weakref.ref[Tensor] | None = None

    def check_outputs(self, outputs: Any) -> None:
        """Raise TypeError if a built-in loss gets neither a tensor nor an output with `logits` or a `loss`."""
        is_plain_dict = type(outputs) is dict and "loss" not in outputs
        if not self.is_custom and (is_plain_dict or _main_tensor(outputs) is None):
            raise TypeError(
                f"the loss of a {self._task} takes one tensor of outputs, and got an object of the type "
                f"{type(outputs).__name__}; give it that tensor alone, an object with .logits or .loss, or your own "
                f"loss: prepare(..., criterion=...)"
            )

    def count_targets(self, targets: Tensor) -> Tensor:
        """Return the number of terms in the mean loss of a batch, up to a factor that is the same for all batches."""
        if self._task == "regression" or (targets.is_floating_point() and self._task != "multilabel"):
            return torch.full((), len(targets), device=targets.device)
        return ((targets[:, 1:] if self._causal and targets.dim() > 1 else targets) != IGNORE_INDEX).sum()

    def of_task(self, outputs: Any, targets: Any) -> Tensor:
        """Return the task's loss alone, for a model's outputs as they are."""
        if self._is_for_criterion(outputs, targets):
            return self.criterion(outputs, targets)
        if (own := self._own_loss(outputs, targets)) is not None:
            return own
        logits, targets = self._logits_and_targets(outputs, targets)
        return self._criterion_of(logits)(logits, targets)

    def in_evaluation(self, outputs: Any, targets: Any) -> Tensor:
        """Return the task's loss alone. Raise RuntimeError if the caller seems to be training."""
        if torch.is_grad_enabled() and (main := _main_tensor(outputs)) is not None and main.requires_grad:
            raise RuntimeError("the model is in evaluation mode, where methods do nothing; call run.model.train()")
        return self.of_task(outputs, targets)

    def in_training(
        self, model: nn.Module, regularizers: Regularizers, outputs: Any, targets: Any
    ) -> tuple[Tensor, Tensor]:
        """Return the task's loss, or that of Alrao's mixture, with the regularizers' terms and without them."""
        if (main := _main_tensor(outputs)) is not None:
            if self._last_outputs is not None and self._last_outputs() is main:
                raise RuntimeError("loss was called twice for one output of the model; keep its result")
            self._last_outputs = weakref.ref(main)
        counted = regularizers.heard
        if self._has_other_objective:
            regularizers.observe_criterion(partial(self.of_task, targets=targets))
        task_loss, targets = self._training_loss(model, regularizers, outputs, targets)
        loss = regularizers.added(task_loss, targets)
        # A loss that is only logged does not count for the step. torch.compile cannot trace the hook that detects it.
        if regularizers.each and loss.requires_grad and not torch.compiler.is_compiling():
            regularizers.heard = counted
            loss.register_hook(lambda _: setattr(regularizers, "heard", True))
        return loss, task_loss

    def _training_loss(
        self, model: nn.Module, regularizers: Regularizers, outputs: Any, targets: Any
    ) -> tuple[Tensor, Any]:
        """Return the loss without the regularizers' terms, and the targets that these get."""
        criterion = self.criterion
        if not self._is_for_criterion(outputs, targets):
            own = self._own_loss(outputs, targets)
            if own is not None and not regularizers.change_targets:
                return own, self._shifted(targets)
            outputs, targets = self._logits_and_targets(outputs, targets)
            criterion = self._criterion_of(outputs)
        task_loss: Criterion = model.loss if isinstance(model, Alrao) else criterion
        if isinstance(task_loss, InferredTaskLoss):  # by the targets as given, before they are smoothed
            task_loss = task_loss.criterion(outputs, targets)
        elif isinstance(criterion, InferredTaskLoss) and targets.is_floating_point():
            criterion.criterion(targets, targets)  # rejects a regression; each of Alrao's heads has this shape
        targets = regularizers.targets(targets)
        return task_loss(outputs, targets), targets if isinstance(outputs, Tensor) else self._shifted(targets)

    def _is_for_criterion(self, outputs: Any, targets: Any) -> bool:
        """Return whether outputs and targets go to the criterion as they are."""
        return self._takes_any_output or (isinstance(outputs, Tensor) and targets is not None)

    def _own_loss(self, outputs: Any, targets: Any) -> Tensor | None:
        """Return the loss that the model has computed, if it has, and if that is the one to use."""
        own, logits = output_field(outputs, "loss"), find_logits(outputs)
        if own is not None and logits is not None and isinstance(targets, Tensor):
            if self.is_custom or self._task == "multilabel":  # transformers' multi-label loss does not ignore -100
                return None
            if self._is_reproducible is None and own.requires_grad and not torch.compiler.is_compiling():
                self._compare_losses(own, outputs, targets)
        return own

    @torch.no_grad()
    def _compare_losses(self, own: Tensor, outputs: Any, targets: Tensor) -> None:
        """Find out whether the logits give the model's own loss, and whether the labels must be shifted for that."""
        if own.is_meta or own.numel() != 1 or not math.isfinite(expected := float(own)):
            return
        tolerance, assumed = max(1e-5, 4 * torch.finfo(own.dtype).eps), self._causal
        for self._causal in (assumed, not assumed):
            try:
                logits, aligned = self._logits_and_targets(outputs, targets)
                logits = logits.to(torch.promote_types(logits.dtype, torch.float32))
                found = float(self._criterion_of(logits)(logits, aligned))
            except (ValueError, RuntimeError, IndexError):  # the shapes do not fit
                continue
            if math.isclose(found, expected, rel_tol=tolerance, abs_tol=1e-6):
                self._is_reproducible = True
                return
        self._causal, self._is_reproducible = assumed, False

    def _logits_and_targets(self, outputs: Any, targets: Any) -> tuple[Tensor, Tensor]:
        """Return the logits of an output, and a target for each. Raise ValueError if they do not give its loss."""
        if targets is None:
            raise ValueError("this loss needs the targets of the batch; pass them: run.loss(outputs, labels)")
        if (logits := find_logits(outputs)) is None or self._is_reproducible is False:
            raise ValueError(
                f"a method needs the loss as a function of logits and targets, but the model's own loss is not that "
                f"of a {self._task} on its logits; give prepare(..., task=...) or a criterion, or leave out the "
                f"methods that change targets, and obd"
            )
        if self._task in {"regression", "multilabel"}:
            targets = targets[:, None] if targets.dim() == 1 and logits.dim() > 1 else targets
            return logits, targets if targets.is_floating_point() else targets.to(logits.dtype)
        return logits, self._shifted(targets)

    def _shifted(self, targets: Any) -> Any:
        """Return the targets of a causal language model at the positions that predict them; the last one has none."""
        if not (self._causal and isinstance(targets, Tensor) and targets.dim() > 1):
            return targets
        nothing = torch.full_like(targets[:, :1], 0 if targets.is_floating_point() else IGNORE_INDEX)
        return torch.cat([targets[:, 1:], nothing], 1)

    def _criterion_of(self, logits: Tensor) -> Criterion:
        """Return the loss function for `logits`, which have their classes last if they are those of a sequence."""
        if logits.dim() != 3 or self._task not in {"classification", "sequence"}:
            return self.criterion
        if self.is_custom:
            return lambda outputs, targets: self.criterion(outputs.flatten(0, 1), targets.flatten(0, 1))
        return TASK_LOSSES["sequence"]


def _main_tensor(outputs: Any) -> Tensor | None:
    """Return the outputs if they are a tensor, else their logits or their loss, if they have any."""
    return output_field(outputs, "loss") if (logits := find_logits(outputs)) is None else logits


def _no_builtin_loss(_outputs: Any, _targets: Any) -> Tensor:
    raise ValueError("a custom task has no built-in loss; give a criterion, or return a `loss` from the model")
