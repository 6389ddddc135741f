"""Tasks with a loss of their own: the user's (the section ``task``), or the model's, as in transformers."""

import math
import operator
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from functools import partial
from numbers import Real
from typing import Any

import torch
from torch import Tensor

from structlearn.hpc.config.user_code import describe_user_error
from structlearn.hpc.runtime.errors import ConfigError, RunError
from structlearn.hpc.task.score import UNKNOWN_SCORE, Score
from structlearn.hpc.task.task import BatchReduction, Observer, Task, require_logits, weighted_sum
from structlearn.tasks.attribute_mover import AttributeMover
from structlearn.tasks.batch_tree import Batch, count_samples, describe_tree, split_batch
from structlearn.tasks.model_call import ForwardFn
from structlearn.tasks.objective import BatchLoss, Objective
from structlearn.tasks.target_kinds import TARGET_KINDS, TOP_K
from structlearn.torch_utils.model_outputs import find_logits, output_field
from structlearn.torch_utils.reductions import upcast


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

    @property
    def compiles_loss(self) -> bool:
        """Always. The model computes the loss itself, so this only keeps its logits inside the graph."""
        return True

    def batch_loss(self, model: ForwardFn, batch: Batch) -> BatchLoss:
        """Run the forward pass on a training batch, and return its loss."""
        weight = self._count(batch) / self.typical_count if self.batch_reduction == "weighted" else None
        return self.forward_to_loss(
            model, batch, partial(_training_loss, self.objective, split_batch(batch)[1], weight)
        )

    def predict(self, model: ForwardFn, batch: Batch) -> tuple[Tensor, Any]:
        """Return the model's logits for a batch, in 32 bits or more, and the targets that they predict."""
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
                del outputs
            del output  # or its logits would take memory beside those of the next batch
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


def _training_loss(objective: Objective, labels: Any, weight: Tensor | None, output: Any) -> BatchLoss:
    return objective.of_own_loss(_loss_of(output), find_logits(output), labels, weight)


def _loss_of(output: Any) -> Tensor:
    """Return the loss of a model's output, a scalar of 32 bits or more."""
    loss = output_field(output, "loss")
    if loss is None or loss.numel() != 1:
        raise RunError(
            f"model: it returns {describe_tree(output)}, but its `loss` must be one number, in training and in "
            f"evaluation; return the mean over the batch"
        )
    return upcast(loss.reshape(()))


@dataclass(eq=False, kw_only=True)
class CustomTask(Task):
    """Calls the methods of a user's object, and checks what they return.

    Attributes:
        name: ``package.module:Class``, for messages.
        user: the object, with ``loss`` and perhaps ``metrics``, ``predict``, ``state_dict`` and ``load_state_dict``.
        kind: what the data's targets are, if they are of a built-in kind.
        call: how the model takes a batch, for predictions where the object has no ``predict``.
        typical_count: the count that has the weight 1; None: ``loss`` returns a mean, without a count.
        metric_keys: the keys of the dict that ``metrics`` returns.
        as_forward: runs a function that uses the model, for which a sharded model gathers its weights.
    """

    name: str
    user: Any
    metric_keys: tuple[str, ...] = ()
    mover: AttributeMover = field(default_factory=AttributeMover)
    as_forward: Callable[..., Any] = operator.call

    def __post_init__(self) -> None:
        if hasattr(self.user, "state_dict") != hasattr(self.user, "load_state_dict"):
            raise ConfigError(
                f"task.name: {self.name} has only one of state_dict and load_state_dict, so a resumed run would lose "
                f"its state; give it both"
            )
        self.metric_names = tuple(key for key in self.metric_keys if key != "accuracy")

    @property
    def batch_reduction(self) -> BatchReduction:
        """Batches count by the count that the loss gives. Without one they are all of one size."""
        return "mean" if self.typical_count is None else "weighted"

    @property
    def user_objects(self) -> list[object]:
        """The user's task."""
        return [self.user]

    def batch_loss(self, model: ForwardFn, batch: Batch) -> BatchLoss:
        """Run the user's loss on a training batch."""
        loss, count = self.user_loss(model, batch)
        if (count is None) != (self.typical_count is None):
            raise RunError(
                f"task.name: {self.name}: loss returns a mean for some batches and (sum, count) for others; return "
                f"one form for all"
            )
        if not loss.requires_grad:
            raise RunError(
                f"task.name: {self.name}: loss returned a value without gradients; compute it from the model's outputs "
                f"by operations of torch that have them (not item, detach, argmax or numpy)"
            )
        weight = None
        if count is not None and self.typical_count is not None:
            loss = torch.where(count == 0, 0.0, loss / torch.where(count == 0, 1.0, count).to(loss.dtype))
            weight = count / self.typical_count
        return BatchLoss(loss, self.regularizers, split_batch(batch)[1], weight)

    def user_loss(self, model: ForwardFn, batch: Batch) -> tuple[Tensor, Tensor | None]:
        """Return the user's loss of a batch as (sum, count), or as (mean, None)."""
        return self._value_and_count(self._call_user("loss", model, batch), "loss")

    def user_metrics(self, model: ForwardFn, batch: Batch) -> dict[str, tuple[Tensor, Tensor | None]]:
        """Return the user's metrics of a batch by name, each as (sum, count) or (mean, None)."""
        if not callable(method := getattr(self.user, "metrics", None)) or isinstance(method, torch.nn.Module):
            return {}
        found = self._call_user("metrics", model, batch)
        if not isinstance(found, Mapping) or not all(isinstance(key, str) for key in found):
            raise RunError(
                f"task.name: {self.name}: metrics returned {describe_tree(found)}; return a dict from names to means "
                f"or to (sum, count)"
            )
        return {key: self._value_and_count(value, f"metrics[{key!r}]") for key, value in found.items()}

    def run_model(self, model: ForwardFn, batch: Batch) -> None:
        """Run the model as the user's loss does."""
        self.user_loss(model, batch)

    def predict(self, model: ForwardFn, batch: Batch) -> tuple[Any, Any]:
        """Return what the user's ``predict`` returns or, without one, the model's logits; and the batch's targets."""
        if hasattr(self.user, "predict"):
            found = self._call_user("predict", model, batch)
            outputs, targets = found if isinstance(found, tuple) and len(found) == 2 else (found, split_batch(batch)[1])
        else:
            outputs, targets = self.logits(self.forward(model, batch)), self.call.targets(batch)
        is_half = isinstance(outputs, Tensor) and outputs.dtype in {torch.float16, torch.bfloat16}
        return outputs.float() if is_half else outputs, targets

    @torch.no_grad()
    def score_sums(self, model: ForwardFn, batches: Iterable[Batch], observe: Observer | None = None) -> Tensor:
        """Return the sum and the count of the loss, and of each metric. A mean counts by its batch's samples."""
        sums = torch.zeros(1 + len(self.metric_keys), 2, dtype=torch.float64, device=self.device)
        for batch in batches:
            loss, metrics = self.user_loss(model, batch), self.user_metrics(model, batch)
            if metrics.keys() != set(self.metric_keys):
                raise RunError(
                    f"task.name: {self.name}: metrics returned {sorted(metrics)} for one batch and "
                    f"{sorted(self.metric_keys)} for another; return the same names for all, with (0, 0) where a "
                    f"batch has nothing to count"
                )
            samples = sums.new_full((), count_samples(batch))
            for row, (value, count) in zip(sums, (loss, *(metrics[key] for key in self.metric_keys)), strict=True):
                row.add_(torch.stack([value * samples, samples] if count is None else [value.double(), count]))
            if observe is not None:
                observe(*self.predict(model, batch))
        return sums.flatten()

    def score_from_sums(self, sums: Sequence[float]) -> Score:
        """Return the score for the sums of all ranks. A metric named ``accuracy`` is the run's accuracy."""
        if not sums[1]:
            return UNKNOWN_SCORE
        loss, *means = (total / (count or math.nan) for total, count in zip(sums[::2], sums[1::2], strict=True))
        metrics = dict(zip(self.metric_keys, means, strict=True))
        return Score(loss, metrics.pop("accuracy", math.nan), metrics=metrics)

    def _call_user(self, method: str, model: ForwardFn, batch: Batch) -> Any:
        try:
            with self.autocast():
                call = partial(self.mover.call, self.user, method, self.device, model, batch)
                return self.allowing_gradients(partial(self.as_forward, call))
        except Exception as error:
            if isinstance(error, RuntimeError) and type(error) not in {RuntimeError, NotImplementedError}:
                raise  # a device that is full, say
            raise RunError(
                f"task.name: {self.name}: {method}(model, batch) failed with the batch {describe_tree(batch)}: "
                f"{describe_user_error(error)}"
            ) from error

    def _value_and_count(self, result: Any, what: str) -> tuple[Tensor, Tensor | None]:
        """Return a mean as (mean, None), and (sum, count) with a float64 count, on the device."""
        numbers = list(result) if isinstance(result, tuple | list) and len(result) == 2 else [result]
        if not all(each.numel() == 1 if isinstance(each, Tensor) else isinstance(each, Real) for each in numbers):
            raise RunError(
                f"task.name: {self.name}: {what} returned {describe_tree(result)}; return one number, the mean over "
                f"the batch, or (sum, count)"
            )
        value, *count = map(self._to_scalar, numbers)
        if count and count[0].requires_grad:
            raise RunError(
                f"task.name: {self.name}: {what} returned two values with gradients, but a pair is (sum, count); add "
                f"up the terms of the loss, and report them from a method metrics(model, batch)"
            )
        return value if value.dtype == torch.float64 else value.float(), count[0].double() if count else None

    def _to_scalar(self, number: Any) -> Tensor:
        if isinstance(number, Tensor):
            return number.reshape(()).to(self.device)
        return torch.full((), float(number), dtype=torch.float64, device=self.device)  # a copy would synchronize
