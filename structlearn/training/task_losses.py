"""The loss of a loop that names no task, and which criteria are the standard ones."""

import warnings
from collections.abc import Mapping
from typing import Final

from torch import Tensor, nn
from torch.nn.functional import binary_cross_entropy_with_logits, cross_entropy, mse_loss

from structlearn.tasks.objective import Criterion as Criterion  # noqa: PLC0414 - imported from here
from structlearn.tasks.target_kinds import TARGET_KINDS, TargetKind

TASK_LOSSES: Final[Mapping[str, Criterion]] = {name: kind.loss for name, kind in TARGET_KINDS.items()}


def is_standard_loss(criterion: Criterion) -> bool:
    """Return whether a criterion is torch's form of a task's loss, without weights for classes."""
    if isinstance(criterion, nn.CrossEntropyLoss | nn.BCEWithLogitsLoss | nn.MSELoss):
        return not list(criterion.buffers())
    return criterion in (cross_entropy, binary_cross_entropy_with_logits, mse_loss)


class InferredTaskLoss:
    """The cross-entropy for a training without an explicit task; the class axis is inferred from the shapes.

    torch expects classes on axis 1, while a sequence model has them last. If the shapes fit both, the last unambiguous
    batch decides; without one they are refused.

    Float targets should be probabilities. Other weights of classes, such as counts, cause a warning, because they may
    be those of a regression. Targets that cannot be weights of classes are an error. Only the first batch of them is
    checked, because the check synchronizes with the device.
    """

    def __init__(self) -> None:
        self._task: str | None = None
        self._float_targets_seen = False

    def __call__(self, outputs: Tensor, targets: Tensor) -> Tensor:
        """Return the loss of a batch."""
        return self.criterion(outputs, targets)(outputs, targets)

    def criterion(self, outputs: Tensor, targets: Tensor) -> Criterion:
        """Return the loss function for these outputs and targets. Raise ValueError if they are a regression's."""
        return self.kind(outputs, targets).loss

    def kind(self, outputs: Tensor, targets: Tensor) -> TargetKind:
        """Return the kind of targets that has the loss of :meth:`criterion`."""
        if outputs.dim() > 1 and not targets.is_floating_point():
            fitting = [task for task, axis in _class_axes(outputs) if _shape_without(outputs, axis) == [*targets.shape]]
        elif outputs.dim() and targets.shape == outputs.shape and not (self._float_targets_seen or targets.is_meta):
            fitting = [task for task, axis in _class_axes(outputs) if _are_probabilities(targets, axis)]
            if not fitting:
                _check_class_weights(targets)
            self._float_targets_seen = True
        else:
            fitting = []
        if len(fitting) == 1:
            self._task = fitting[0]
        elif fitting and self._task is None:
            raise ValueError(
                f"outputs of the shape {tuple(outputs.shape)} could have their classes on axis 1 or on the last axis; "
                f'give prepare(..., task="sequence") for the last one, or task="classification" for axis 1'
            )
        return TARGET_KINDS[self._task or "classification"]


def _check_class_weights(targets: Tensor) -> None:
    """Warn of float targets that are no probabilities. Raise ValueError if their cross-entropy has no meaning."""
    problem = (
        f"no task was given, so this is taken for a classification, but the {targets.dtype} targets of the shape "
        f'{tuple(targets.shape)} are not probabilities of classes; give prepare(..., task="regression"), '
        f'task="multilabel", a criterion, or task="classification" if cross-entropy is meant'
    )
    if targets.dim() < 2 or targets.shape[1] < 2 or bool((targets < 0).any()):
        raise ValueError(problem)
    warnings.warn(problem, stacklevel=2)


def _class_axes(outputs: Tensor) -> list[tuple[str, int]]:
    """Return the tasks that are possible for these outputs, each with its class axis."""
    return [("classification", 1), ("sequence", -1)] if outputs.dim() > 2 else [("classification", -1)]


def _shape_without(tensor: Tensor, axis: int) -> list[int]:
    shape = [*tensor.shape]
    del shape[axis]
    return shape


def _are_probabilities(targets: Tensor, axis: int) -> bool:
    """Return whether targets add up to 1 over an axis of two or more classes, or to 0 where they are padding."""
    sums = targets.float().sum(axis)
    return targets.shape[axis] > 1 and bool((targets >= 0).all() & ((sums == 0) | ((sums - 1).abs() < 0.02)).all())
