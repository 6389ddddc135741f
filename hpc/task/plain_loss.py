"""Tasks whose custom loss gets the model's output and the batch's targets untouched, as in a plain loop."""

import math
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Any, Final

import torch
from torch import Tensor

from structlearn.hpc.task.custom_loss import CustomLoss
from structlearn.hpc.task.final_activation import as_logits
from structlearn.hpc.task.joined_batches import LossArguments, join_batches
from structlearn.hpc.task.score import UNKNOWN_SCORE, Score
from structlearn.hpc.task.supervised import SupervisedTask
from structlearn.hpc.task.task import BatchReduction, Observer, Task
from structlearn.methods.method import Task as TaskKind
from structlearn.regularizers.label_smoothing import IGNORE_INDEX
from structlearn.tasks.batch_tree import Batch, count_samples, split_batch
from structlearn.tasks.model_call import ForwardFn
from structlearn.tasks.objective import BatchLoss, Objective, StepTargets
from structlearn.tasks.target_kinds import TOP_K, TargetKind
from structlearn.torch_utils.model_outputs import find_logits
from structlearn.torch_utils.reductions import upcast

LOSS_FACTS_KEY: Final = "loss"
"""The entry of a run's description of its data that holds its `LossFacts`."""


@dataclass(frozen=True)
class LossFacts:
    """What a run has found of its custom loss at its start. The checkpoint keeps it, for `evaluate` and `predict`.

    Attributes:
        scored_as: the kind by which outputs are scored; `custom` if it is not certain what they mean.
        outputs: the number of classes or targets of that kind.
        are_probabilities: whether the outputs for classes or labels are probabilities, and not logits.
        ignored_class: the `ignore_index` of one of torch's losses.
        takes_rows: whether output and targets are one tensor each, with a row for each sample.
        is_sum: if they are not, whether the loss is a sum over the samples.
        decomposes: if they are not, whether the losses of a batch's pieces give that of the whole.
        joins: if they are not, whether the loss can be computed on the joined outputs and targets of several batches.
    """

    scored_as: TaskKind = "custom"
    outputs: int = 0
    are_probabilities: bool = False
    ignored_class: int = IGNORE_INDEX
    takes_rows: bool = True
    is_sum: bool = False
    decomposes: bool = True
    joins: bool = False

    def align(self, kind: TargetKind, outputs: Tensor, targets: Tensor) -> tuple[Tensor, Tensor]:
        """Return outputs and targets as the scores of a kind take them. A target that is no class is ignored."""
        outputs, targets = kind.align(upcast(outputs), targets)
        if self.scored_as == "custom" or not kind.has_classes:
            return outputs, targets
        if targets.shape == outputs.shape:  # soft labels
            return outputs, targets.argmax(kind.class_axis)
        classes = targets.long()
        is_ignored = (classes == self.ignored_class) | (classes < 0) | (classes >= outputs.shape[kind.class_axis])
        return outputs, classes.masked_fill(is_ignored, IGNORE_INDEX)


@dataclass(eq=False, kw_only=True)
class RowLossTask(SupervisedTask):
    """A custom loss of one tensor of outputs and one of targets. Its reduction is found as for an aligned one."""

    facts: LossFacts

    @property
    def objective(self) -> Objective:
        """The way from the model's output to the loss, which changes nothing but a 16-bit type."""
        is_half = self.precision != torch.float32
        return Objective(
            self.target_kind, self.call, self.regularizers, self.criterion, aligns=False, in_float32=is_half
        )

    @property
    def gives_probabilities(self) -> bool:
        """Whether the outputs for classes or labels are probabilities."""
        return self.facts.are_probabilities

    @property
    def predicts_targets(self) -> bool:
        """Whether outputs are predictions."""
        return self.kind != "custom" and super().predicts_targets

    def predict(self, model: ForwardFn, batch: Batch) -> tuple[Tensor, Any]:
        """Return outputs and targets. A lone sample gets back the axis that a model's `squeeze()` has removed."""
        outputs, targets = super().predict(model, batch)
        is_squeezed = targets is not None and len(targets) == 1 and outputs.shape[:1] != (1,)
        return outputs[None] if is_squeezed else outputs, targets

    def as_scored(self, outputs: Tensor, targets: Tensor) -> tuple[Tensor, Tensor]:
        """Return outputs and targets in the forms of the kind."""
        return self.facts.align(self.target_kind, outputs, targets)

    def _check_outputs(self, outputs: Tensor, targets: Tensor | None) -> None:
        """Leave that to the loss."""

    def _training_loss(self, objective: Objective, targets: StepTargets, output: Any) -> BatchLoss:
        if isinstance(output, Tensor):
            return super()._training_loss(objective, targets, output)
        # A model may return more in training, such as the logits of an auxiliary head.
        assert self.criterion is not None
        with self.autocast():
            return BatchLoss(self.criterion(output, targets.changed), self.regularizers, targets.changed)

    def _loss_of_output(self, output: Any, targets: Tensor) -> Tensor:
        return self.loss(upcast(output), targets)


@dataclass(eq=False, kw_only=True)
class TreeLossTask(Task):
    """A custom loss of anything else: several outputs, an object with logits, or several targets."""

    criterion: CustomLoss
    facts: LossFacts

    @property
    def batch_reduction(self) -> BatchReduction:
        """Batches are all of one size."""
        return "sum" if self.facts.is_sum else "mean"

    @property
    def is_joint(self) -> bool:
        """Whether the loss of a set of samples depends on how they are divided into batches."""
        return not self.facts.decomposes

    @property
    def gives_probabilities(self) -> bool:
        """Whether the outputs for classes or labels are probabilities."""
        return self.facts.are_probabilities

    @property
    def has_top5(self) -> bool:
        """Whether there is a top-5 accuracy."""
        return self.kind == "classification" and self.outputs > TOP_K

    @property
    def user_objects(self) -> list[object]:
        """The user's loss."""
        return [self.criterion.function]

    def loss(self, output: Any, targets: Any) -> Tensor:
        """Return the loss of a model's output. Under 16 bits it runs with autocast, which chooses the types."""
        with self.autocast():
            return upcast(self.criterion(output, targets))

    def batch_loss(self, model: ForwardFn, batch: Batch) -> BatchLoss:
        """Run the forward pass on a training batch, and return its loss."""
        targets = self.regularizers.targets(split_batch(batch)[1])  # first: label noise and dropout share one generator
        output = self.forward(model, batch)
        self.regularizers.observe_criterion(partial(self.loss, targets=targets))
        return BatchLoss(self.loss(output, targets), self.regularizers, targets, outputs=find_logits(output))

    def predict(self, model: ForwardFn, batch: Batch) -> tuple[Any, Any]:
        """Return the model's logits if it has any, else all that it returns; and the batch's targets."""
        return self._predictions(self.forward(model, batch), batch)

    @torch.no_grad()
    def score_sums(self, model: ForwardFn, batches: Iterable[Batch], observe: Observer | None = None) -> Tensor:
        """Return [the sum of the losses, the number of samples, the three counts of the kind]."""
        sums = torch.zeros(5, dtype=torch.float64, device=self.device)

        def scored() -> Iterator[LossArguments]:
            for batch in batches:
                output = self.forward(model, batch)
                outputs, targets = self._predictions(output, batch)
                if self.kind != "custom":
                    kind = self.target_kind
                    logits = as_logits(outputs, of_classes=kind.has_classes) if self.gives_probabilities else outputs
                    sums[2:] += kind.counts(logits, targets, top5=self.has_top5)
                if observe is not None:
                    observe(outputs, targets)
                yield LossArguments(output, split_batch(batch)[1], count_samples(batch))
                del output, outputs  # or they would take memory beside those of the next batch

        for output, targets, samples in join_batches(scored()) if self.facts.joins else scored():
            loss = self.loss(output, targets).double()  # last, because it may modify its arguments
            sums[0] += loss if self.facts.is_sum else loss * samples
            sums[1] += samples
            del output
        return sums

    def score_from_sums(self, sums: Sequence[float]) -> Score:
        """Return the score for the sums of all ranks."""
        total, samples, correct, num_targets, top5_correct = sums
        if not samples:
            return UNKNOWN_SCORE
        loss = total if self.facts.is_sum else total / samples
        return Score(loss, correct / (num_targets or math.nan), top5_correct / (num_targets or math.nan))

    def _predictions(self, output: Any, batch: Batch) -> tuple[Any, Any]:
        logits, targets = find_logits(output), split_batch(batch)[1]
        if logits is None:
            return output, targets
        if not isinstance(targets, Tensor):
            return upcast(logits), targets
        return self.facts.align(self.target_kind, self.call.shift_logits(logits), self.call.shift_targets(targets))
