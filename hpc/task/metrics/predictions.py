"""The outputs and targets of an evaluated batch, in the forms that metrics take."""

from functools import cached_property
from typing import Any, Final

import torch
from torch import Tensor

from structlearn.hpc.config.checks.metric_checks import unsuited_metric_advice
from structlearn.hpc.config.sections.data_common import ChannelAxis
from structlearn.hpc.data.standardization import TargetScaler
from structlearn.hpc.task.final_activation import as_logits
from structlearn.regularizers.label_smoothing import IGNORE_INDEX
from structlearn.tasks.batch_tree import describe_tree
from structlearn.tasks.target_kinds import TARGET_KINDS

_CLASS_KINDS: Final = ("classification", "sequence", "segmentation")


class UnsuitedMetricError(ValueError):
    """A metric does not suit the task. The message continues a sentence that begins with the metric's name."""


class Predictions:
    """One batch. Each form is computed once, for all metrics that take it; none may modify it.

    Args:
        outputs: as the task predicts them.
        targets: as the task has them; None if it has none.
        kind: the task's kind. If the shapes do not fit it, as may be with a custom task, they decide.
        scaler: by which regression targets were standardized.
        are_probabilities: whether the outputs for classes or labels are probabilities, and not logits.
        field_axis: the axis of the fields in a sample's targets.
    """

    def __init__(
        self,
        outputs: Any,
        targets: Any,
        kind: str,
        scaler: TargetScaler | None,
        *,
        are_probabilities: bool = False,
        field_axis: ChannelAxis = None,
    ) -> None:
        self._are_probabilities, self.field_axis = are_probabilities, field_axis
        self.are_tensors = isinstance(outputs, Tensor) and isinstance(targets, Tensor)
        self.kind = _fitting_kind(outputs, targets, kind) if self.are_tensors else "custom"
        if self.kind == "regression" and scaler is not None:
            scaler = scaler.to(outputs.device)
            outputs, targets = scaler.restore(outputs), scaler.restore_targets(targets)
        elif self.kind == "regression":
            outputs, targets = outputs.double(), targets.double()
        self.outputs, self.targets = outputs, targets

    @property
    def has_classes(self) -> bool:
        """Whether a target is the index of an output."""
        return self.kind in _CLASS_KINDS

    @property
    def is_empty(self) -> bool:
        """Whether all targets are ignored."""
        return self.kind not in {"regression", "custom"} and bool((self.targets == IGNORE_INDEX).all())

    @cached_property
    def rows(self) -> tuple[Any, Any]:
        """Outputs and targets without the samples that are ignored. With classes: logits [N, K] and classes [N]."""
        if self.kind in {"regression", "custom"}:
            return self.outputs, self.targets
        outputs, labelled = self.outputs, self.targets != IGNORE_INDEX
        if self.has_classes:
            outputs = outputs.movedim(TARGET_KINDS[self.kind].class_axis, -1)
        else:
            labelled = labelled.reshape(len(labelled), -1).any(1)
        return outputs[labelled], self.targets[labelled]

    @cached_property
    def logits(self) -> tuple[Tensor, Tensor]:
        """The rows of a task with classes. A single logit is that of class 1 against class 0."""
        if not self.has_classes:
            raise UnsuitedMetricError(self._needs_classes("one class for each sample or position"))
        outputs, targets = self.rows
        if self._are_probabilities:
            outputs = as_logits(outputs, of_classes=outputs.shape[1] > 1)
        return torch.cat([torch.zeros_like(outputs), outputs], 1) if outputs.shape[1] == 1 else outputs, targets

    @cached_property
    def probabilities(self) -> tuple[Tensor, Tensor]:
        """Probabilities [N, K] with classes [N]; or with labels [N, K] of 0, 1 and -100, if these are independent.

        They are float64, because float32 rounds confident predictions to ties.
        """
        if self.has_classes:
            return self.logits[0].double().softmax(1), self.logits[1]
        if self.kind == "regression" or not self._has_target_for_each_output:
            raise UnsuitedMetricError(self._needs_classes("classes or labels"))
        outputs, targets = (each.reshape(len(each), -1) for each in self.rows)
        if self.kind == "custom" and not ((targets == 0) | (targets == 1) | (targets == IGNORE_INDEX)).all():
            raise UnsuitedMetricError(self._needs_classes("classes, or labels of 0 and 1"))
        probabilities = outputs.double() if self._are_probabilities else outputs.double().sigmoid()
        return probabilities, torch.where(targets == IGNORE_INDEX, IGNORE_INDEX, (targets > 0.5).long())

    @property
    def width(self) -> int:
        """Number of classes, labels or regression targets."""
        if self.has_classes:
            return self.logits[0].shape[1]
        return (self.numbers if self.kind == "regression" else self.probabilities)[0].shape[1]

    @cached_property
    def numbers(self) -> tuple[Tensor, Tensor]:
        """Predicted and true numbers [N, D] of a regression, in float64. A missing target is nan."""
        if self.kind not in {"regression", "custom"}:
            raise UnsuitedMetricError(unsuited_metric_advice(self.kind))
        if not self._has_target_for_each_output:
            raise UnsuitedMetricError(f"needs a target for each output, but {self.describe()}")
        outputs, targets = (each.reshape(len(each), -1).double() for each in (self.outputs, self.targets))
        return outputs, targets

    def describe(self) -> str:
        """Describe outputs and targets, for a message."""
        if self.targets is None:
            return "the batches have no targets; give the task a method predict that returns (outputs, targets)"
        return f"the outputs are {describe_tree(self.outputs)} and the targets {describe_tree(self.targets)}"

    @property
    def _has_target_for_each_output(self) -> bool:
        return bool(self.are_tensors and self.outputs.squeeze().shape == self.targets.squeeze().shape)

    def _needs_classes(self, what: str) -> str:
        if self.kind == "regression":
            return unsuited_metric_advice(self.kind)
        return f"needs logits and {what}, but {self.describe()}"


def _fitting_kind(outputs: Tensor, targets: Tensor, kind: str) -> str:
    """Return the given kind if the tensors fit it, else a kind with classes that they fit, else ``custom``."""
    if kind in {"regression", "multilabel"}:
        return kind if TARGET_KINDS[kind].fits(outputs, targets) else "custom"
    if targets.is_floating_point() or not outputs.is_floating_point():
        return "custom"
    likely = "classification" if outputs.dim() <= 2 else "sequence" if outputs.dim() == 3 else "segmentation"
    candidates = [each for each in (kind, likely, "segmentation", "sequence") if each in _CLASS_KINDS]
    return next((each for each in candidates if TARGET_KINDS[each].fits(outputs, targets)), "custom")
