"""The built-in task: a loss between a model's outputs and the targets of a batch."""

import math
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from functools import cached_property, partial
from itertools import chain
from typing import Any, Final

import torch
from torch import Tensor, nn

from structlearn.alrao.model_wrapper import LOSS_BOUND_FACTOR
from structlearn.hpc.runtime.console import format_count
from structlearn.hpc.runtime.errors import RunError
from structlearn.hpc.task.final_activation import as_logits
from structlearn.hpc.task.loss_reduction import MAX_VALUES, TRIAL_SAMPLES, Reduction, detect_reduction, trial_targets
from structlearn.hpc.task.relative_l2 import RelativeL2Loss
from structlearn.hpc.task.score import UNKNOWN_SCORE, Score
from structlearn.hpc.task.task import BatchReduction, Observer, Task, require_logits, weighted_sum
from structlearn.regularizers.label_smoothing import IGNORE_INDEX
from structlearn.tasks.batch_tree import Batch, split_batch
from structlearn.tasks.model_call import ForwardFn
from structlearn.tasks.objective import BatchLoss, Criterion, Objective, StepTargets
from structlearn.tasks.target_kinds import (
    CUSTOM_KIND,
    MASKED_REGRESSION_KIND,
    TARGET_KINDS,
    TOP_K,
    RegressionKind,
    TargetKind,
    TargetShapeError,
)
from structlearn.torch_utils.model_traits import ModelTraits, model_traits
from structlearn.torch_utils.reductions import upcast

OutputsAndTargets = tuple[Tensor, Tensor]
"""Outputs and targets of a batch."""

_MIN_VALUES_PER_COUNT: Final = 1 << 16
"""Output values of small batches that are counted in one go: counting takes 15 operators, whatever the size."""


@dataclass(eq=False, kw_only=True)
class SupervisedTask(Task):
    """The loss and the accuracy of one of the ``TARGET_KINDS``, or a custom loss of outputs and targets.

    Attributes:
        outputs: the minimum number of the model's outputs on the axis of classes.
        mixture: the model, if its training loss is that of a mixture of heads (Alrao).
        deviation: standard deviation of each regression target, float64 on the device, by which batches were
            standardized; None: they were not. The task's loss is reported in the targets' original units.
        criterion: a custom loss of outputs and targets, in place of the kind's.
        padded: whether batches may differ in their number of labelled targets.
        has_all_targets: whether no training target of a regression is missing, so that its loss needs no mask.
        reduction: the custom loss's reduction; None: not known yet, and the first evaluation detects it.
        soft_reduction: the reduction of a class-weighted mean when the targets are class probabilities.
        typical_count: the number of targets that has the weight 1, if batches differ in shape; None: all of a batch.
    """

    mixture: nn.Module | None = None
    deviation: Tensor | None = None
    criterion: Criterion | None = None
    padded: bool = False
    has_all_targets: bool = False
    reduction: Reduction | None = None
    soft_reduction: Reduction | None = None

    @cached_property
    def target_kind(self) -> TargetKind:
        """The formulas of the task's kind."""
        if self.kind == "regression" and not self.has_all_targets:
            return MASKED_REGRESSION_KIND
        return TARGET_KINDS.get(self.kind, CUSTOM_KIND)

    @property
    def objective(self) -> Objective:
        """The way from the model's output to the loss, in the model's present mode."""
        mixture, is_half = self._training_mixture(), self.precision != torch.float32
        return Objective(self.target_kind, self.call, self.regularizers, self.criterion, mixture, in_float32=is_half)

    @property
    def classes(self) -> int:
        """Number of classes of a classification; 0 in other tasks."""
        return self.outputs if self.kind == "classification" else 0

    @property
    def batch_reduction(self) -> BatchReduction:
        """How the losses of a step's batches are combined. Losses that do not decompose are averaged."""
        if self.reduction is None:
            return "weighted" if self.padded else "mean"
        kind = self.reduction.kind
        if kind == "mean" and self.typical_count is not None:
            return "weighted"  # batches of longer samples have more terms
        return "sum" if kind == "sum" else "weighted" if kind == "weighted" else "mean"

    @property
    def is_joint(self) -> bool:
        """Whether the loss of a set of samples cannot be computed from the losses of its batches."""
        return self.reduction is not None and self.reduction.kind == "joint"

    @property
    def has_top5(self) -> bool:
        """Whether there is a top-5 accuracy."""
        return self.classes > TOP_K

    @property
    def compiles_loss(self) -> bool:
        """Whether the loss is that of the kind."""
        return self.criterion is None and self.mixture is None

    @property
    def user_objects(self) -> list[object]:
        """The user's loss."""
        if self.criterion is None or isinstance(self.criterion, RelativeL2Loss):
            return []
        return [getattr(self.criterion, "function", self.criterion)]

    # --- the forward pass ------------------------------------------------------------------------------

    def predict(self, model: ForwardFn, batch: Batch) -> tuple[Tensor, Any]:
        """Return the model's outputs for a batch, in 32 bits or more, and the targets that they predict."""
        logits, targets = require_logits(self.forward(model, batch)), self.call.targets(batch)
        self._check_outputs(logits, targets)
        return self.objective.align(logits, targets)

    def _check_outputs(self, outputs: Tensor, targets: Tensor | None) -> None:
        kind = self.target_kind
        if targets is not None and outputs.dim() == 1:  # a single output may lack its axis
            outputs, _ = kind.align(outputs, targets)
        needed = self.outputs
        if isinstance(kind, RegressionKind) and targets is not None and targets.dim() > 1:
            needed = min(needed, targets.shape[-1])  # a coarser grid
        if outputs.dim() < 2 or self._count_classes(outputs) < needed:
            raise RunError(
                f"model: its outputs have the shape {tuple(outputs.shape)}, but the "
                f"{'last' if kind.class_axis == -1 else 'second'} dimension must hold "
                f"{format_count(needed, 'output')} for each sample; fix the model"
            )

    def _training_mixture(self) -> ModelTraits | None:
        return model_traits(self.mixture) if self.mixture is not None and self.mixture.training else None

    def _count_classes(self, outputs: Tensor) -> int:
        axis, mixture = self.target_kind.class_axis, self._training_mixture()
        if axis > 0 and mixture is not None:
            axis += mixture.batch_axis  # the axes of its heads come first
        return outputs.shape[axis]

    # --- training --------------------------------------------------------------------------------------

    def batch_loss(self, model: ForwardFn, batch: Batch) -> BatchLoss:
        """Run the forward pass on a training batch, and return its loss."""
        objective = self.objective
        targets = objective.step_targets(split_batch(batch)[1])  # first: label noise and dropout share one generator
        return self.forward_to_loss(model, batch, partial(self._training_loss, objective, targets))

    def _training_loss(self, objective: Objective, targets: StepTargets, output: Any) -> BatchLoss:
        logits = require_logits(output)
        self._check_outputs(logits, targets.changed)
        if self.criterion is not None:
            self.regularizers.observe_criterion(partial(self._loss_of_output, targets=targets.changed))
        self._check_probabilities(logits, targets.changed)
        try:
            found = objective.of_logits(logits, targets, self._weight if self.batch_reduction == "weighted" else None)
        except TargetShapeError as error:
            raise RunError(str(error)) from None
        if self.deviation is not None and self.criterion is None:
            assert found.outputs is not None
            found.unscaled = self._unscaled_mse(found.outputs.detach(), found.targets)
        return found

    def _loss_of_output(self, output: Any, targets: Tensor) -> Tensor:
        return self.loss(*self.target_kind.align(upcast(self.logits(output)), targets))

    def loss(self, outputs: Tensor, targets: Tensor) -> Tensor:
        """Return the mean loss of outputs against targets, or against class probabilities of the same shape."""
        self._check_probabilities(outputs, targets)
        try:
            return self.objective.loss(outputs, targets)
        except TargetShapeError as error:
            raise RunError(str(error)) from None

    def _check_probabilities(self, outputs: Tensor, targets: Tensor) -> None:
        """Raise RunError if the built-in loss would get probabilities of another number of classes."""
        kind = self.target_kind
        are_probabilities = self.criterion is None and kind.has_classes and targets.is_floating_point()
        if are_probabilities and self._count_classes(outputs) != targets.shape[kind.class_axis]:
            raise RunError(
                f"model: it has {self._count_classes(outputs)} outputs, but the targets are probabilities of "
                f"{targets.shape[kind.class_axis]} classes; give the network an output for each class, and no more"
            )

    def _weight(self, outputs: Tensor, targets: Tensor, given: Tensor) -> Tensor:
        """Return the denominator of a batch's weighted mean, float64, in a unit that is the same for all batches.

        Args:
            outputs: the model's outputs.
            targets: the targets that the loss gets.
            given: the targets before regularizers changed them.
        """
        if isinstance(self.criterion, RelativeL2Loss):
            return self.criterion.count(targets)
        soft = self.target_kind.has_classes and targets.is_floating_point()
        soft &= self.kind != "custom" or self.soft_reduction is not None  # its targets may be any numbers
        reduction = self.soft_reduction if soft else self.reduction
        if reduction is not None and reduction.reference is not None and self.criterion is not None:
            with self.scoring():  # this further call must not count as a step of the loss
                return reduction.reference.weigh(self.criterion, outputs, targets)
        is_row = self.kind == "classification" and given.is_floating_point()  # soft labels: one target for each row
        labelled = self.target_kind.labelled(given[:, 0] if is_row else given)
        if self.typical_count is None:
            return labelled.double().mean()
        counts_all = reduction is not None and reduction.kind == "mean"
        return (labelled | counts_all).sum().double() / self.typical_count

    @torch.no_grad()
    def _unscaled_mse(self, outputs: Tensor, targets: Tensor) -> Tensor:
        """Return the mean squared error of a training batch in the targets' original units.

        For a mixture it is the error of the mixed prediction. As in the mixture's own loss, one step with exploded
        units must not spoil the epoch's mean, so the error is capped far above that of predicting 0.
        """
        if self.mixture is None:
            return self._mean_square(outputs - targets, targets)
        error = self._mean_square(model_traits(self.mixture).predict(outputs) - targets, targets)
        bound = LOSS_BOUND_FACTOR["regression"] * self._mean_square((1 + targets.square()).sqrt(), targets)
        return torch.minimum(error.nan_to_num(nan=math.inf), bound)

    def _mean_square(self, standardized: Tensor, targets: Tensor) -> Tensor:
        """Return the mean square of differences in the original units, over the targets that are not missing."""
        assert self.deviation is not None
        squares = (standardized * self.deviation).square()
        if self.has_all_targets:
            return squares.mean()
        labelled = self.target_kind.labelled(targets)
        return squares.where(labelled, 0.0).sum() / labelled.sum().clamp(min=1)

    # --- evaluation ------------------------------------------------------------------------------------

    def score_sums(self, model: ForwardFn, batches: Iterable[Batch], observe: Observer | None = None) -> Tensor:
        """Return [the kind's loss, its three counts], and the numerator and denominator of a custom loss."""
        return self.score_outputs((self.predict(model, batch) for batch in batches), observe)

    @torch.no_grad()
    def score_outputs(self, predicted: Iterator[OutputsAndTargets], observe: Observer | None = None) -> Tensor:
        """Return the sums of :meth:`score_sums` for the outputs and targets of some batches."""
        sums = torch.zeros(4 if self.criterion is None else 6, dtype=torch.float64, device=self.device)
        losses, counts, custom = sums.split([1, 3, len(sums) - 4])
        for group in _group_small_batches(predicted if self.criterion is None else self._for_custom_loss(predicted)):
            for each in group:  # in a row, while their code is in the caches
                losses.add_(self._loss_sum(*self.as_scored(*each)))
            outputs, targets = self.as_scored(*_concatenate_batches(group))
            targets = self._mask_ignored_class(targets)
            counts.add_(self.target_kind.counts(self._as_logits(outputs), targets, top5=self.has_top5))
            if observe is not None:
                observe(outputs, targets)
            if self.criterion is not None:  # last, because it may modify its arguments
                for each in group:
                    custom.add_(self._custom_sums(*each))
            del group, each, outputs  # or they would take memory beside those of the next batch
        return sums

    def as_scored(self, outputs: Tensor, targets: Tensor) -> OutputsAndTargets:
        """Return the result of :meth:`predict` in the forms of the kind."""
        return outputs, targets

    def _as_logits(self, outputs: Tensor) -> Tensor:
        return as_logits(outputs, of_classes=self.target_kind.has_classes) if self.gives_probabilities else outputs

    def score_from_sums(self, sums: Sequence[float]) -> Score:
        """Return the score for the sums of all ranks."""
        task_sum, correct, num_targets, top5_correct, *custom = sums
        if not num_targets:
            return UNKNOWN_SCORE
        loss, task_loss = task_sum / num_targets, math.nan
        if custom:
            numerator, denominator = custom
            loss = numerator if self.batch_reduction == "sum" else numerator / (denominator or math.nan)
            if self.predicts_targets:
                task_loss = task_sum / num_targets
        return Score(loss, correct / num_targets, top5_correct / num_targets, task_loss)

    @property
    def predicts_targets(self) -> bool:
        """Whether outputs are predictions. A regression's custom loss may take others, such as logarithms of rates."""
        if self.kind != "regression" or self.criterion is None:
            return True
        return self.reduction is not None and self.reduction.is_distance

    def _mask_ignored_class(self, targets: Tensor) -> Tensor:
        """Return the targets with the class that the custom loss ignores replaced by -100."""
        ignored = None if self.reduction is None else self.reduction.ignored_class
        return targets if ignored is None else targets.masked_fill(targets == ignored, IGNORE_INDEX)

    def _loss_sum(self, outputs: Tensor, targets: Tensor) -> Tensor:
        """Return the sum of the kind's losses, in float64; nan if a custom loss's outputs lack the shape for it."""
        kind = self.target_kind
        if self.criterion is not None and not kind.fits(outputs, targets):
            return outputs.new_full((), math.nan, dtype=torch.float64)
        if isinstance(kind, RegressionKind):
            if not kind.fits(outputs, targets):
                self.loss(outputs, targets)  # it says so, whereas the sum would repeat the smaller one
            return kind.loss_sum(outputs, targets, self.deviation)
        return kind.loss_sum(self._as_logits(outputs), self._mask_ignored_class(targets))

    def _custom_sums(self, outputs: Tensor, targets: Tensor) -> Tensor:
        """Return [numerator, denominator] of the custom loss of a batch, float64."""
        assert self.criterion is not None
        if self.batch_reduction == "weighted":
            weight = self._weight(outputs, targets, given=targets)
        else:
            size = 1 if self.batch_reduction == "sum" else targets.numel()
            weight = outputs.new_full((), size, dtype=torch.float64)
        return weighted_sum(self.criterion(outputs, targets), weight)

    def _for_custom_loss(self, batches: Iterator[OutputsAndTargets]) -> Iterator[OutputsAndTargets]:
        """Return the batches as the custom loss needs them. An unknown reduction is detected on the first batches."""
        assert self.criterion is not None
        first: list[OutputsAndTargets] = []
        if self.reduction is None:
            samples = 0
            for outputs, targets in batches:
                first.append((outputs.clone(), targets))
                samples += len(targets)
                if samples >= min(TRIAL_SAMPLES, MAX_VALUES // outputs[0].numel()):
                    break
            if not first:
                return batches
            alike = torch.cat([targets for _, targets in first if targets.shape[1:] == first[0][1].shape[1:]])
            self.reduction = detect_reduction(self.criterion, first[0][0][0], trial_targets(alike, self.classes))
        batches = chain(first, batches)
        return _regroup_batches(batches, self.reduction.joint_samples) if self.is_joint else batches


def _sample_shapes(batch: OutputsAndTargets) -> list[torch.Size]:
    return [tensor.shape[1:] for tensor in batch]


def _concatenate_batches(batches: list[OutputsAndTargets]) -> OutputsAndTargets:
    """Return batches as one."""
    if len(batches) == 1:
        return batches[0]
    return torch.cat([outputs for outputs, _ in batches]), torch.cat([targets for _, targets in batches])


def _group_small_batches(batches: Iterable[OutputsAndTargets]) -> Iterator[list[OutputsAndTargets]]:
    """Yield lists of successive batches that can be concatenated, each large enough to be worth counting."""
    waiting: list[OutputsAndTargets] = []
    for outputs, targets in batches:
        if waiting and _sample_shapes(waiting[0]) != _sample_shapes((outputs, targets)):  # sequences of another length
            yield waiting
            waiting = []
        full = (len(waiting) + 1) * outputs.numel() >= _MIN_VALUES_PER_COUNT
        waiting.append((outputs if full else outputs.clone(), targets))  # the model may reuse its memory
        if full:
            yield waiting
            waiting = []
        del outputs  # before the next ones are computed
    if waiting:
        yield waiting


def _regroup_batches(batches: Iterable[OutputsAndTargets], size: int) -> Iterator[OutputsAndTargets]:
    """Regroup batches into groups of ``size`` samples, or fewer where their shape changes.

    The last group never has a single sample.
    """
    held: list[OutputsAndTargets] = []
    samples = 0
    for batch in batches:
        if held and _sample_shapes(held[0]) != _sample_shapes(batch):
            yield _concatenate_batches(held)
            held, samples = [], 0
        held.append((batch[0].clone(), batch[1]))
        samples += len(batch[1])
        while samples > size + 1:
            outputs, targets = _concatenate_batches(held)
            held, samples = [(outputs[size:], targets[size:])], samples - size
            yield outputs[:size], targets[:size]
    if held:
        yield _concatenate_batches(held)
