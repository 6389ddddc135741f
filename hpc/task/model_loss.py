"""The task of a model that computes its own loss, as those of transformers do."""

import math
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from typing import Any

import torch
from torch import Tensor

from structlearn.hpc.runtime.errors import RunError
from structlearn.hpc.task.score import UNKNOWN_SCORE, Score
from structlearn.hpc.task.task import BatchReduction, Observer, Task, require_logits, weighted_sum
from structlearn.tasks.batch_tree import Batch, count_samples, describe_tree, split_batch
from structlearn.tasks.model_call import ForwardFn
from structlearn.tasks.objective import BatchLoss
from structlearn.tasks.target_kinds import TARGET_KINDS, TOP_K
from structlearn.torch_utils.model_outputs import find_logits, output_field


@dataclass(eq=False, kw_only=True)
class ModelLossTask(Task):
    """Minimizes the ``loss`` of a model's output: a mean over the labelled targets or, without targets, the samples.

    Attributes:
        typical_count: the number of targets that has the weight 1.
        has_predictions: whether the output also has logits that fit the targets, which give the accuracy.
    """

    typical_count: float = 1
    has_predictions: bool = False

    @property
    def batch_reduction(self) -> BatchReduction:
        """Batches count by their labelled targets. Without targets they are all of one size."""
        return "weighted" if self.kind in TARGET_KINDS else "mean"

    @property
    def has_top5(self) -> bool:
        """Whether there is a top-5 accuracy."""
        return self.has_predictions and self.kind == "classification" and self.outputs > TOP_K

    def batch_loss(self, model: ForwardFn, batch: Batch) -> BatchLoss:
        """Run the forward pass on a training batch, and return its loss."""
        output = self.forward(model, batch)
        weight = self._count(batch) / self.typical_count if self.batch_reduction == "weighted" else None
        return self.objective.of_own_loss(_loss_of(output), find_logits(output), split_batch(batch)[1], weight)

    def predict(self, model: ForwardFn, batch: Batch) -> tuple[Tensor, Any]:
        """Return the model's logits for a batch, in float32, and the targets that they predict."""
        return self._predictions(self.forward(model, batch), batch)

    @torch.no_grad()
    def score_sums(self, model: ForwardFn, batches: Iterable[Batch], observe: Observer | None = None) -> Tensor:
        """Return [the sum of the losses, their number, the three counts of the kind]."""
        sums = torch.zeros(5, dtype=torch.float64, device=self.device)
        for batch in batches:
            output = self.forward(model, batch)
            sums[:2] += weighted_sum(_loss_of(output), self._count(batch))
            if self.has_predictions or observe is not None:
                outputs, targets = self._predictions(output, batch)
                if self.has_predictions:
                    sums[2:] += self.target_kind.counts(outputs, targets, top5=self.has_top5)
                if observe is not None:
                    observe(outputs, targets)
        return sums

    def score_from_sums(self, sums: Sequence[float]) -> Score:
        """Return the score for the sums of all ranks."""
        total, count, correct, num_targets, top5_correct = sums
        if not count:
            return UNKNOWN_SCORE
        return Score(total / count, correct / (num_targets or math.nan), top5_correct / (num_targets or math.nan))

    def _predictions(self, output: Any, batch: Batch) -> tuple[Tensor, Any]:
        return self.objective.align(require_logits(output), self.call.targets(batch))

    def _count(self, batch: Batch) -> Tensor:
        """Return the number of terms in a batch's mean loss, float64."""
        if self.kind not in TARGET_KINDS:
            return torch.full((), count_samples(batch), dtype=torch.float64, device=self.device)
        return self.objective.count(split_batch(batch)[1]).double()


def _loss_of(output: Any) -> Tensor:
    """Return the loss of a model's output, a float32 scalar."""
    loss = output_field(output, "loss")
    if loss is None or loss.numel() != 1:
        raise RunError(
            f"model: it returns {describe_tree(output)}, but its `loss` must be one number, in training and in "
            f"evaluation; return the mean over the batch"
        )
    return loss.reshape(()).float()
