"""The training objective: the loss of a batch, and the metrics of a model's outputs."""

import math
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from typing import Final, Literal

import torch
from torch.nn.functional import cross_entropy, mse_loss

from structlearn.alrao import Alrao
from structlearn.alrao.model_wrapper import LOSS_BOUND_FACTOR
from structlearn.hpc.errors import RunError
from structlearn.hpc.task.loss_reduction import Reduction
from structlearn.methods.method import Task
from structlearn.regularizers import Regularizers
from structlearn.regularizers.label_smoothing import IGNORE_INDEX

TOP_K: Final = 5
"""The k of top-k accuracy."""

ForwardFn = Callable[[torch.Tensor], torch.Tensor]
"""A model, or its compiled form."""


@contextmanager
def _autocast(device: torch.device, precision: torch.dtype) -> Iterator[None]:
    """Compute in bfloat16. Switch oneDNN off on CPUs where it cannot (AVX2): torch would give it LSTMs, and fail."""
    before = torch.backends.mkldnn.enabled
    if before and torch.backends.mkldnn.is_available():
        torch.backends.mkldnn.enabled = torch.ops.mkldnn._is_mkldnn_bf16_supported()  # noqa: SLF001 - none is public
    try:
        with torch.autocast(device.type, dtype=precision):
            yield
    finally:
        torch.backends.mkldnn.enabled = before


@dataclass(eq=False)
class Objective:
    """The loss of a task. It includes regularizers, so that the training loop need not know them.

    It does not include weight penalties, which add their gradients after the backward pass.

    Attributes:
        task: classification (cross-entropy), sequence (the same, at each position), or regression (mean squared error
            over samples and targets).
        device: where the batches are.
        precision: of the forward pass; bfloat16 runs it under autocast.
        outputs: the minimum size of the outputs' last dimension (classes, characters, targets).
        mixture: the model, if its training loss is that of a mixture of heads (Alrao).
        regularizers: the regularizers, which change the targets of a step and add to its loss.
        deviation: standard deviation of each regression target, float64 on the device, by which batches were
            standardized; None: they were not. The task's loss is reported in the targets' original units.
        criterion: a custom loss of outputs and targets, in place of the task's.
        padded: whether some training targets are -100, which the task's loss and the accuracy ignore.
        reduction: the custom loss's reduction; None: not known yet, and the first evaluation detects it.
        soft_reduction: the reduction of a class-weighted mean when the targets are class probabilities.
    """

    task: Task
    device: torch.device
    precision: torch.dtype
    outputs: int = 0
    mixture: Alrao | None = None
    regularizers: Regularizers = field(default_factory=Regularizers)
    deviation: torch.Tensor | None = None
    criterion: Callable[[torch.Tensor, torch.Tensor], torch.Tensor] | None = None
    padded: bool = False
    reduction: Reduction | None = None
    soft_reduction: Reduction | None = None

    @property
    def classes(self) -> int:
        """Number of classes of a classification; 0 in other tasks."""
        return self.outputs if self.task == "classification" else 0

    @property
    def batch_reduction(self) -> Literal["mean", "weighted", "sum"]:
        """How the losses of a step's batches are combined. Losses that do not decompose are averaged."""
        if self.reduction is None:
            return "weighted" if self.padded else "mean"
        kind = self.reduction.kind
        return "sum" if kind == "sum" else "weighted" if kind == "weighted" else "mean"

    @property
    def is_joint(self) -> bool:
        """Whether the loss of a set of samples cannot be computed from the losses of its batches."""
        return self.reduction is not None and self.reduction.kind == "joint"

    def weight(self, outputs: torch.Tensor, targets: torch.Tensor, given: torch.Tensor) -> torch.Tensor:
        """Return the denominator of a batch's weighted mean, float64, in a unit that is the same for all batches.

        Args:
            outputs: the model's outputs.
            targets: the targets that the loss gets.
            given: the targets before regularizers changed them.
        """
        soft = self.task != "regression" and targets.is_floating_point()
        reduction = self.soft_reduction if soft else self.reduction
        if reduction is not None and reduction.reference is not None and self.criterion is not None:
            return reduction.reference.weigh(self.criterion, outputs, targets)
        return (given != IGNORE_INDEX).double().mean()

    def __call__(
        self, model: ForwardFn, inputs: torch.Tensor, targets: torch.Tensor
    ) -> tuple[torch.Tensor, torch.Tensor]:
        """Return (the differentiable loss to minimize, the detached task loss to report) for a batch."""
        targets = self.regularizers.targets(targets)
        outputs = self.compute_outputs(model, inputs)
        loss = self.loss(outputs, targets)
        as_it_is = self.deviation is None or self.criterion is not None
        reported = loss.detach() if as_it_is else self._unscaled_mse(outputs.detach(), targets)
        return self.regularizers.added(loss, targets), reported

    def compute_outputs(self, model: ForwardFn, inputs: torch.Tensor) -> torch.Tensor:
        """Run the forward pass on a batch, and return the outputs in float32."""
        if self.precision == torch.float32:
            outputs = model(inputs)
        else:
            with _autocast(self.device, self.precision):
                outputs = model(inputs).float()
        if outputs.dim() < 2 or outputs.shape[-1] < self.outputs:
            raise RunError(
                f"model: its outputs have the shape {tuple(outputs.shape)}, but the last dimension must hold "
                f"{self.outputs} output(s) for each sample; fix the model"
            )
        return outputs

    def loss(self, outputs: torch.Tensor, targets: torch.Tensor) -> torch.Tensor:
        """Return the mean loss of outputs [B, K] (sequence: [B, T, K]; regression: [B, D]) against targets.

        Targets are classes [B] (sequence: [B, T]), or class probabilities with the shape of the outputs.
        """
        if self.criterion is not None:
            return self.criterion(outputs, targets)
        if self.task != "regression" and targets.is_floating_point() and outputs.shape[-1] != targets.shape[-1]:
            raise RunError(
                f"model: it has {outputs.shape[-1]} outputs, but the targets are probabilities of "
                f"{targets.shape[-1]} classes; give the network an output for each class, and no more"
            )
        if self.mixture is not None and self.mixture.training:
            return self.mixture.loss(outputs, targets)
        match self.task:
            case "classification":
                return cross_entropy(outputs, targets)
            case "sequence":
                return cross_entropy(outputs.flatten(0, 1), targets.flatten(0, 1))
            case "regression":
                if outputs.shape != targets.shape:  # torch would repeat the smaller one
                    raise RunError(
                        f"model: its outputs have the shape {tuple(outputs.shape)}, but the targets are "
                        f"{tuple(targets.shape)}; change one of them"
                    )
                return mse_loss(outputs, targets)

    @torch.no_grad()
    def _unscaled_mse(self, outputs: torch.Tensor, targets: torch.Tensor) -> torch.Tensor:
        """Return the mean squared error of a training batch in the targets' original units.

        For a mixture it is the error of the mixed prediction. As in the mixture's own loss, one step with exploded
        units must not spoil the epoch's mean, so the error is capped far above that of predicting 0.
        """
        assert self.deviation is not None
        if self.mixture is None:
            return ((outputs - targets) * self.deviation).square().mean()
        error = ((self.mixture.predict(outputs) - targets) * self.deviation).square().mean()
        bound = LOSS_BOUND_FACTOR["regression"] * (self.deviation.square() * (1 + targets.square())).mean()
        return torch.minimum(error.nan_to_num(nan=math.inf), bound)

    def score(self, outputs: torch.Tensor, targets: torch.Tensor) -> torch.Tensor:
        """Return float64 sums that ranks can add: [loss, correct predictions, targets, top-5 correct predictions].

        The last is nan unless the task is a classification with more than 5 classes. Ties go to the first class, as
        with argmax.

        Nothing here synchronizes with the device: host numbers are filled in by a kernel, because a copy would block.
        """
        loss = self.loss_sum(outputs, targets) if self.criterion is None else self.custom_sums(outputs, targets)[0]
        return torch.cat([loss.reshape(1), self.counts(outputs, targets)])

    def counts(self, outputs: torch.Tensor, targets: torch.Tensor) -> torch.Tensor:
        """Return the last three sums of :meth:`score`: integers, independent of how samples are batched."""
        if self.task == "regression":
            right = outputs.new_full((), math.nan, dtype=torch.float64)
            top5_correct, num_targets = right, right.new_full((), targets.numel())
        else:
            outputs, targets = outputs.flatten(0, -2), self._mask_ignored_class(targets).flatten()
            right = (outputs.argmax(-1) == targets).sum().double()
            top5_correct = count_top_k(outputs, targets) if self.has_top5 else torch.full_like(right, math.nan)
            num_targets = (targets != IGNORE_INDEX).sum().double()
        return torch.stack([right, num_targets, top5_correct])

    def _mask_ignored_class(self, targets: torch.Tensor) -> torch.Tensor:
        """Return the targets with the class that the custom loss ignores replaced by -100."""
        ignored = None if self.reduction is None else self.reduction.ignored_class
        return targets if ignored is None else targets.masked_fill(targets == ignored, IGNORE_INDEX)

    @property
    def has_top5(self) -> bool:
        """Whether there is a top-5 accuracy."""
        return self.task == "classification" and self.outputs > TOP_K

    def loss_sum(self, outputs: torch.Tensor, targets: torch.Tensor) -> torch.Tensor:
        """Return the sum of the task's losses of all outputs, in float64; nan if they do not have the shape for it."""
        wanted = outputs.shape if self.task == "regression" else outputs.shape[:-1]
        if self.criterion is not None and wanted != targets.shape:
            return outputs.new_full((), math.nan, dtype=torch.float64)
        if self.task == "regression":
            errors = (outputs - targets).double()
            return (errors if self.deviation is None else errors * self.deviation).square().sum()
        return (
            cross_entropy(outputs.flatten(0, -2), self._mask_ignored_class(targets).flatten(), reduction="none")
            .double()
            .sum()
        )

    def custom_sums(self, outputs: torch.Tensor, targets: torch.Tensor) -> torch.Tensor:
        """Return [numerator, denominator] of the custom loss of a batch, float64: sums that batches and ranks add."""
        assert self.criterion is not None
        if self.batch_reduction == "weighted":
            weight = self.weight(outputs, targets, given=targets)
        else:
            size = 1 if self.batch_reduction == "sum" else targets.numel()
            weight = outputs.new_full((), size, dtype=torch.float64)
        loss = self.criterion(outputs, targets).double()
        return torch.stack([torch.where(weight == 0, 0.0, loss * weight), weight])


def count_top_k(outputs: torch.Tensor, targets: torch.Tensor) -> torch.Tensor:
    """Count the targets [N] that are among the TOP_K largest outputs [N, K], as float64."""
    right, classes = targets.unsqueeze(-1), torch.arange(outputs.shape[-1], device=outputs.device)
    target_score = outputs.gather(-1, right.clamp(min=0))
    likelier = ~(outputs <= target_score) | (
        (outputs == target_score) & (classes < right)
    )  # nan is likelier than all, as for argmax
    return ((likelier.sum(-1) < TOP_K) & (targets != IGNORE_INDEX)).sum().double()
