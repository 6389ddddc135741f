"""The loss behind ``run.loss``: the task's loss plus the regularizers' terms, with checks against misuse."""

from __future__ import annotations

import weakref
from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING, Any, Self

import torch
from torch import Tensor, nn

from structlearn.arguments.method_defaults import IGNORE_INDEX
from structlearn.tasks.attribute_mover import AttributeMover
from structlearn.tasks.losses import Criterion, is_loss_of_logits, select_loss
from structlearn.tasks.model_call import ModelCall, find_ignored_label, is_causal_language_model
from structlearn.tasks.target_kinds import TARGET_KINDS
from structlearn.torch_utils.model_outputs import find_logits, output_field
from structlearn.torch_utils.model_traits import model_traits
from structlearn.training.task_losses import TASK_LOSSES, InferredTaskLoss, is_standard_loss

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
        self._task = task
        self._kind = TARGET_KINDS.get(task, TARGET_KINDS["classification"])
        self._call = ModelCall(shifts_labels=causal and self._kind.has_classes, pads_targets=True)
        self._mover = AttributeMover()
        self.criterion = criterion or TASK_LOSSES.get(task, _no_builtin_loss)
        self.is_custom = criterion is not None and not isinstance(criterion, InferredTaskLoss)
        self._has_other_objective = self.is_custom and not is_standard_loss(self.criterion)
        self._takes_any_output = self.is_custom and not getattr(criterion, "__module__", "").startswith("torch.nn.")
        self._aligns_tensors = not self.is_custom and task not in {"classification", "sequence"}
        self._is_reproducible: bool | None = None
        """Whether the model's own loss is the task's loss of its logits; None: they have not been compared."""
        self._last_outputs: weakref.ref[Tensor] | None = None

    @classmethod
    def for_model(cls, model: nn.Module, task: Task, criterion: Criterion | None) -> Self:
        """Return the loss for a model that methods have not changed yet, with the conventions that it declares."""
        loss = cls(task, criterion, causal=is_causal_language_model(model))
        if task == "segmentation" and not loss.is_custom:
            loss._call = replace(loss._call, ignored_label=find_ignored_label(model))
        return loss

    def check_outputs(self, outputs: Any) -> None:
        """Raise TypeError if a built-in loss gets neither a tensor nor an output with `logits` or a `loss`."""
        if not self.is_custom and _main_tensor(outputs) is None:
            raise TypeError(
                f"the loss of a {self._task} takes one tensor of outputs, and got an object of the type "
                f"{type(outputs).__name__}; give it that tensor alone, an object with .logits or .loss, or your own "
                f"loss: prepare(..., criterion=...)"
            )

    def count_targets(self, targets: Tensor) -> Tensor:
        """Return the number of terms in the mean loss of a batch, up to a factor that is the same for all batches."""
        if self._task == "regression" or (targets.is_floating_point() and self._task != "multilabel"):
            return torch.full((), len(targets), device=targets.device)
        return self._call.count_targets(self._kind, targets)

    def of_task(self, outputs: Any, targets: Any) -> Tensor:
        """Return the task's loss alone, for a model's outputs as they are."""
        own = self._own_loss(outputs, targets)
        if own is not None:
            return own
        criterion, outputs, targets = self._criterion_and_arguments(outputs, targets)
        return criterion(outputs, targets)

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
        own = self._own_loss(outputs, targets)
        if own is not None and not regularizers.change_targets:
            return own, self._call.shift_targets(targets)
        traits = model_traits(model)
        criterion, outputs, targets = self._criterion_and_arguments(outputs, targets, traits.batch_axis)
        if isinstance(criterion, InferredTaskLoss):  # by the targets as given, before they are smoothed
            if not traits.has_heads:
                criterion = criterion.criterion(outputs, targets)
            elif targets.is_floating_point():
                criterion.criterion(targets, targets)  # rejects a regression; each head has this shape
        targets = regularizers.targets(targets)
        loss = select_loss(traits, criterion, self._kind)(outputs, targets)
        return loss, targets if isinstance(outputs, Tensor) else self._call.shift_targets(targets)

    def _own_loss(self, outputs: Any, targets: Any) -> Tensor | None:
        """Return the loss that the model has computed, if it has, and if that is the one to use."""
        if self._takes_any_output or isinstance(outputs, Tensor):
            return None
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
        if own.is_meta or own.numel() != 1 or not own.isfinite():
            return
        tolerance, assumed = max(1e-5, 4 * torch.finfo(own.dtype).eps), self._call
        for call in (assumed, replace(assumed, shifts_labels=not assumed.shifts_labels)):
            self._call = call
            if is_loss_of_logits(own, *self._criterion_and_arguments(outputs, targets), tolerance):
                self._is_reproducible = True
                return
        self._call, self._is_reproducible = assumed, False

    def _criterion_and_arguments(self, outputs: Any, targets: Any, batch_axis: int = 0) -> tuple[Criterion, Any, Any]:
        """Return a loss function, with outputs and targets for it. Raise ValueError if these do not give the loss."""
        criterion = self._custom_loss if self.is_custom else self.criterion
        if self._takes_any_output:
            return criterion, outputs, targets
        if targets is None:
            raise ValueError("this loss needs the targets of the batch; pass them: run.loss(outputs, labels)")
        if isinstance(outputs, Tensor):  # the caller has taken the logits, and has shifted them if that is needed
            if not self._aligns_tensors or outputs.shape[batch_axis:] == targets.shape:
                return criterion, outputs, targets
            return criterion, *self._kind.align(outputs, targets)
        logits = find_logits(outputs)
        if logits is None or self._is_reproducible is False:
            raise ValueError(
                f"a method needs the loss as a function of logits and targets, but the model's own loss is not that "
                f"of a {self._task} on its logits; give prepare(..., task=...) or a criterion, or leave out the "
                f"methods that change targets, and obd"
            )
        if logits.dim() == 3 and self._task in {"classification", "sequence"}:  # `logits` have their classes last
            criterion = self._custom_sequence_loss if self.is_custom else TASK_LOSSES["sequence"]
        if self._call.ignored_label != IGNORE_INDEX:
            targets = targets.masked_fill(targets == self._call.ignored_label, IGNORE_INDEX)
        if not self._kind.has_classes and targets.is_floating_point() and targets.dim() <= logits.dim():
            # Aligning would round labels to the precision of the logits, before they are smoothed.
            return criterion, logits, targets[:, None] if targets.dim() == 1 and logits.dim() > 1 else targets
        return criterion, *self._call.predictions(self._kind, logits, targets)

    def _custom_loss(self, outputs: Any, targets: Any) -> Tensor:
        if not isinstance(targets, Tensor) or not targets.is_cuda or torch.compiler.is_compiling():
            return self.criterion(outputs, targets)
        loss: Tensor = self._mover.call(self.criterion, "__call__", targets.device, outputs, targets)
        return loss

    def _custom_sequence_loss(self, logits: Tensor, targets: Tensor) -> Tensor:
        return self._custom_loss(logits.flatten(0, 1), targets.flatten(0, 1))


def _main_tensor(outputs: Any) -> Tensor | None:
    """Return the outputs if they are a tensor, else their logits or their loss, if they have any."""
    return output_field(outputs, "loss") if (logits := find_logits(outputs)) is None else logits


def _no_builtin_loss(_outputs: Any, _targets: Any) -> Tensor:
    raise ValueError("a custom task has no built-in loss; give a criterion, or return a `loss` from the model")
