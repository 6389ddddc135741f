"""The loss behind ``run.loss``: the task's loss plus the regularizers' terms, with checks against misuse."""

import warnings
import weakref
from contextlib import suppress
from dataclasses import replace
from functools import partial
from typing import Any, Final, Self

import torch
from torch import Tensor, nn

from structlearn.arguments.method_defaults import IGNORE_INDEX
from structlearn.methods.method import Task
from structlearn.regularizers import Regularizers
from structlearn.tasks.attribute_mover import AttributeMover
from structlearn.tasks.model_call import ModelCall, find_ignored_label, is_causal_language_model
from structlearn.tasks.objective import CLASSES_SECOND, BatchLoss, Criterion, Objective
from structlearn.tasks.own_loss import (
    OWN_LOSS_REPLACED,
    detect_label_shift,
    is_loss_of_logits,
    is_plain_multilabel_loss,
)
from structlearn.tasks.target_kinds import CUSTOM_KIND, TARGET_KINDS
from structlearn.torch_utils.model_outputs import find_logits, output_field
from structlearn.torch_utils.model_traits import ModelTraits, model_traits
from structlearn.training.task_losses import InferredTaskLoss, is_standard_loss

_UNSHIFTED: Final = ModelCall()


class TrainingLoss:
    """Chooses the `Objective` for what a loop passes to ``run.loss``, in training and in evaluation.

    A model's output is a tensor, or has `logits` or a `loss`. That loss is used as it is, unless methods change the
    targets. Then it is computed from the logits, after a comparison on the first batch has shown that this gives the
    model's own loss for unchanged targets. If it does not, that is a warning where the task and the shift of the labels
    are known, as they are in a run, and otherwise an error.

    Args:
        task: The task.
        criterion: The loss function; None: that of the task.
        causal: Whether `logits` predict the label at the next position, until that comparison has shown it.
    """

    def __init__(self, task: Task, criterion: Criterion | None, *, causal: bool = False) -> None:
        self._task = task
        self._kind = TARGET_KINDS.get(task, CUSTOM_KIND)
        self._call = ModelCall(shifts_labels=causal and self._kind.has_classes, pads_targets=True)
        self._mover = AttributeMover()
        self.criterion = criterion or self._kind.loss
        self.is_custom = criterion is not None and not isinstance(criterion, InferredTaskLoss)
        self._has_other_objective = self.is_custom and not is_standard_loss(self.criterion)
        self._takes_any_output = self.is_custom and not getattr(criterion, "__module__", "").startswith("torch.nn.")
        self._takes_classes_second = criterion in CLASSES_SECOND or type(criterion) in CLASSES_SECOND
        self._had_classes_last: bool | None = None
        """The layout of the last tensor of sequences whose shape left no doubt."""
        self._is_reproducible: bool | None = None
        """Whether the model's own loss is the task's loss of its logits; None: they have not been compared."""
        self._may_use_logits = True
        self._warns_of_replacing = False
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
        return Objective(self._kind, self._call, Regularizers()).count(self._mask_ignored(targets))

    def of_task(self, outputs: Any, targets: Any) -> Tensor:
        """Return the task's loss alone, for a model's outputs as they are."""
        return self._batch_loss(outputs, targets, Regularizers()).loss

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
        found = self._batch_loss(outputs, targets, regularizers, model_traits(model))
        loss = found.total()
        # A loss that is only logged does not count for the step. torch.compile cannot trace the hook that detects it.
        if regularizers.each and loss.requires_grad and not torch.compiler.is_compiling():
            regularizers.heard = counted
            loss.register_hook(lambda _: setattr(regularizers, "heard", True))
        return loss, found.loss

    def _batch_loss(
        self, outputs: Any, labels: Any, regularizers: Regularizers, traits: ModelTraits | None = None
    ) -> BatchLoss:
        criterion = self._custom_loss if self.is_custom else None
        # Whoever takes the logits out of the output, the caller or the criterion, also shifts them.
        objective = Objective(self._kind, _UNSHIFTED, regularizers, criterion, traits, aligns=False)
        if self._takes_any_output:
            found = objective.of_logits(outputs, objective.step_targets(labels))
            if not isinstance(outputs, Tensor):
                found.targets = self._call.shift_targets(found.targets)
            return found
        if isinstance(outputs, Tensor) and labels is not None:
            return self._of_logits(objective, outputs, labels, is_bare=True)
        own, logits, labels = output_field(outputs, "loss"), find_logits(outputs), self._mask_ignored(labels)
        is_replaced = regularizers.change_targets
        if own is not None and logits is not None and isinstance(labels, Tensor):
            if self._is_reproducible is None and own.requires_grad and not torch.compiler.is_compiling():
                self._inspect_own_loss(own, logits, labels, is_replaced=objective.replaces_own_loss)
            is_plain_multilabel = self._task == "multilabel" and self._is_reproducible is not False
            is_replaced = objective.replaces_own_loss or is_plain_multilabel
        objective.call = self._call  # after the inspection, which may have changed it
        if own is not None and not is_replaced:
            return objective.of_own_loss(own, logits, labels)
        if labels is None:
            raise ValueError("this loss needs the targets of the batch; pass them: run.loss(outputs, labels)")
        if logits is None or not self._may_use_logits:
            raise ValueError(
                f"a method needs the loss as a function of logits and targets, but the model's own loss is not that "
                f"of a {self._task} on its logits; give prepare(..., task=...) or a criterion, or leave out the "
                f"methods that change targets, and obd"
            )
        if self._warns_of_replacing and regularizers.change_targets:
            self._warns_of_replacing = False
            warnings.warn(OWN_LOSS_REPLACED, stacklevel=2)
        return self._of_logits(objective, logits, labels)

    def _of_logits(self, objective: Objective, logits: Tensor, labels: Tensor, *, is_bare: bool = False) -> BatchLoss:
        """Fit an objective to the shapes of a batch, and apply it. `is_bare`: the loop has passed a tensor."""
        traits = objective.traits or ModelTraits()
        may_be_sequence = logits.dim() == 3 and self._task in {"classification", "sequence"}
        if may_be_sequence and (not is_bare or self._needs_flattening(logits, labels)):  # `logits` have classes last
            objective.kind = TARGET_KINDS["sequence"]
            objective.criterion = self._custom_sequence_loss if self.is_custom else None
        elif isinstance(self.criterion, InferredTaskLoss):  # by the labels as given, before they are smoothed
            if not traits.has_heads:
                objective.kind = self.criterion.kind(logits, labels)
            elif labels.is_floating_point():
                self.criterion.kind(labels, labels)  # rejects a regression; each head has this shape
        elif not (is_bare and self.is_custom):
            objective.aligns = logits.shape[traits.batch_axis :] != labels.shape
            needs_floats = self._task == "regression" or (self._task == "multilabel" and self.is_custom)
            if needs_floats and not labels.is_floating_point():
                labels = labels.to(logits.dtype)  # before noise is added to them
        return objective.of_logits(logits, objective.step_targets(labels))

    def _needs_flattening(self, logits: Tensor, labels: Tensor) -> bool:
        """Return whether sequences have their classes last, for a criterion that takes them on axis 1."""
        if not self._takes_classes_second:
            return False
        if labels.dim() == 2 and logits.shape[1] != logits.shape[2]:
            self._had_classes_last = labels.shape == logits.shape[:2]
        elif self._had_classes_last is None and self._task == "sequence" and logits.is_contiguous():
            self._had_classes_last = False  # the loop may have transposed them for the criterion
            if not torch.compiler.is_compiling():
                warnings.warn(
                    f"outputs of the shape {tuple(logits.shape)} could have their classes on axis 1 or on the last "
                    f"axis, and the criterion takes axis 1; for the last one, pass outputs.flatten(0, 1) and "
                    f"targets.flatten(0, 1)",
                    stacklevel=2,
                )
        return bool(self._had_classes_last)

    def _inspect_own_loss(self, own: Tensor, logits: Tensor, labels: Tensor, *, is_replaced: bool) -> None:
        """Find out whether the model's own loss shifts the labels, and whether the logits may take its place."""
        if own.is_meta or own.numel() != 1 or not own.isfinite():
            return
        is_declared = self._call.shifts_labels
        if is_declared and self._reproduces(own, logits, labels):  # spares a language model's logits two more passes
            self._is_reproducible = True
            return
        is_shift_known = True
        if logits.dim() > 2 and self._task in {"classification", "sequence"}:
            shift = detect_label_shift(own, logits, labels, by_gradient=False)
            # The loop's graph is differentiated only if a wrong guess would train on the wrong targets.
            if is_replaced and not (shift.is_certain or is_declared):
                with suppress(RuntimeError):  # compiled or checkpointed code may allow no second backward pass
                    shift = detect_label_shift(own, logits, labels)
            is_shift_known = shift.is_certain or is_declared
            if shift.is_certain:
                self._call = replace(self._call, shifts_labels=shift.shifts)
        self._is_reproducible = self._reproduces(own, logits, labels)
        if not self._is_reproducible and not self.is_custom:
            self._may_use_logits = is_shift_known and not isinstance(self.criterion, InferredTaskLoss)
            self._warns_of_replacing = True

    def _reproduces(self, own: Tensor, logits: Tensor, labels: Tensor) -> bool:
        """Return whether the loss in use is the built-in one, and gives the model's own."""
        if self.is_custom:
            return False
        if self._task == "multilabel":
            return is_plain_multilabel_loss(own, logits, labels)
        plain = Objective(self._kind, self._call, Regularizers())
        return is_loss_of_logits(own, lambda outputs: self._of_logits(plain, outputs, labels).loss, logits)

    def _mask_ignored(self, labels: Any) -> Any:
        """Return labels with -100 in place of the one that the model's own loss leaves out."""
        if self._call.ignored_label == IGNORE_INDEX or not isinstance(labels, Tensor):
            return labels
        return labels.masked_fill(labels == self._call.ignored_label, IGNORE_INDEX)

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
