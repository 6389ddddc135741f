"""The built-in kinds of targets, each with its loss and its accuracy. All but regression ignore targets of -100.

To add a built-in task:

1. Add its name to `Task` in ``structlearn/methods/method.py`` and to the key ``data.task``.
2. Add a subclass of `TargetKind` here, with its loss, and its sums and counts for evaluation.
3. Add a row to `CASES` in ``tests/unit/hpc/task/test_task_setup.py``, which compares it with a plain loop.
"""

import math
from collections.abc import Mapping
from typing import Final

import torch
from torch import Tensor
from torch.nn.functional import binary_cross_entropy_with_logits, cross_entropy, interpolate, mse_loss

from structlearn.arguments.method_defaults import IGNORE_INDEX

TOP_K: Final = 5
"""The k of top-k accuracy."""
_MAX_SOFTMAX_VALUES: Final = 1 << 24
"""Logits whose softmax an evaluation holds at a time. That of a whole batch would double a language model's memory."""


class TargetShapeError(ValueError):
    """Outputs and targets have shapes that a loss cannot compare."""


class TargetKind:
    """Classification: outputs [B, K] against classes [B], by cross-entropy. The base of the other kinds.

    In training, regularizers may turn classes into probabilities with the shape of the outputs.
    """

    name = "classification"
    loss_name = "cross-entropy"
    output_shape = "(samples, classes)"
    """The shape of the outputs, for messages."""
    class_axis = -1
    has_classes = True
    """Whether a target is the index of an output."""

    def align(self, outputs: Tensor, targets: Tensor) -> tuple[Tensor, Tensor]:
        """Return outputs and targets in the forms that the other methods take, where a model's convention differs."""
        return outputs, targets

    def fits(self, outputs: Tensor, targets: Tensor) -> bool:
        """Return whether outputs have the shape to predict the targets."""
        if not self.has_classes:
            return outputs.shape == targets.shape
        return outputs.dim() > 1 and outputs.movedim(self.class_axis, -1).shape[:-1] == targets.shape

    def labelled(self, targets: Tensor) -> Tensor:
        """Return a mask of the targets that count."""
        return targets != IGNORE_INDEX

    def loss(self, outputs: Tensor, targets: Tensor) -> Tensor:
        """Return the mean loss over the labelled targets."""
        return cross_entropy(outputs, targets)

    def loss_sum(self, outputs: Tensor, targets: Tensor) -> Tensor:
        """Return the sum of the losses of all labelled targets, in float64."""
        rows, targets = self._rows(outputs), targets.flatten()
        if rows.numel() <= _MAX_SOFTMAX_VALUES:
            return cross_entropy(rows, targets, reduction="none").double().sum()
        size = max(1, _MAX_SOFTMAX_VALUES // rows.shape[1])
        parts = zip(rows.split(size), targets.split(size), strict=True)
        return torch.cat([cross_entropy(*part, reduction="none") for part in parts]).double().sum()

    def counts(self, outputs: Tensor, targets: Tensor, *, top5: bool) -> Tensor:
        """Return [correct predictions, labelled targets, correct top-5 predictions] in float64; nan where undefined.

        Ties go to the first class, as with argmax. Host numbers are filled in by a kernel, because a copy would block.
        """
        outputs, targets = self._rows(outputs), targets.flatten()
        right = (outputs.argmax(-1) == targets).sum().double()
        top5_correct = count_top_k(outputs, targets) if top5 else torch.full_like(right, math.nan)
        return torch.stack([right, self.labelled(targets).sum().double(), top5_correct])

    def _rows(self, outputs: Tensor) -> Tensor:
        return outputs.movedim(self.class_axis, -1).flatten(0, -2)


class SequenceKind(TargetKind):
    """A class at each position: outputs [B, T, K] against classes [B, T]."""

    name = "sequence"
    output_shape = "(samples, positions, classes)"

    def loss(self, outputs: Tensor, targets: Tensor) -> Tensor:
        """Return the mean loss over the labelled positions."""
        return cross_entropy(outputs.flatten(0, -2), targets.flatten(0, outputs.dim() - 2))  # classes, or probabilities


class SegmentationKind(TargetKind):
    """A class for each pixel or voxel: outputs [B, K, H, W] against classes [B, H, W]."""

    name = "segmentation"
    output_shape = "(samples, classes, height, width)"
    class_axis = 1

    def align(self, outputs: Tensor, targets: Tensor) -> tuple[Tensor, Tensor]:
        """Enlarge logits that are coarser than the masks by a whole factor, as SegFormer's are."""
        if outputs.dim() == 4 and targets.dim() >= 3 and outputs.shape[2:] != (size := targets.shape[-2:]):
            factors = {full / coarse for full, coarse in zip(size, outputs.shape[2:], strict=True)}
            if len(factors) == 1 and factors.pop().is_integer():
                outputs = interpolate(outputs, size, mode="bilinear")
        return outputs, targets


class MultiLabelKind(TargetKind):
    """A yes or no for each of K labels: logits [B, K] against targets [B, K], by binary cross-entropy."""

    name = "multilabel"
    loss_name = "binary cross-entropy"
    output_shape = "(samples, labels)"
    has_classes = False

    def align(self, outputs: Tensor, targets: Tensor) -> tuple[Tensor, Tensor]:
        """Give a single target or output for each sample its axis, and all targets the type of the outputs."""
        return _with_last_axis(outputs), _with_last_axis(targets).to(outputs.dtype)

    def loss(self, outputs: Tensor, targets: Tensor) -> Tensor:
        """Return the mean binary cross-entropy over the labelled targets."""
        labelled = self.labelled(targets)
        total = binary_cross_entropy_with_logits(
            outputs, targets.clamp(min=0).to(outputs.dtype), labelled.to(outputs.dtype), reduction="sum"
        )
        return total / labelled.sum()

    def loss_sum(self, outputs: Tensor, targets: Tensor) -> Tensor:
        """Return the sum of the losses of all labelled targets, in float64."""
        losses = binary_cross_entropy_with_logits(outputs, targets.clamp(min=0), reduction="none")
        return torch.where(self.labelled(targets), losses, 0.0).double().sum()

    def counts(self, outputs: Tensor, targets: Tensor, *, top5: bool) -> Tensor:
        """Count each label by itself; a positive logit says yes."""
        labelled = self.labelled(targets)
        right = (((outputs > 0) == (targets > 0.5)) & labelled).sum().double()
        return torch.stack([right, labelled.sum().double(), torch.full_like(right, math.nan)])


class RegressionKind(TargetKind):
    """Numbers: outputs against targets of the same shape, by the mean squared error. Here -100 is a number."""

    name = "regression"
    loss_name = "mean squared error"
    output_shape = "of the targets"
    has_classes = False

    def align(self, outputs: Tensor, targets: Tensor) -> tuple[Tensor, Tensor]:
        """Give a single target for each sample its axis."""
        outputs, targets = _with_last_axis(outputs), _with_last_axis(targets)
        return outputs, targets if targets.is_floating_point() else targets.to(outputs.dtype)

    def labelled(self, targets: Tensor) -> Tensor:
        """Return a mask of the targets that are not missing (nan)."""
        return ~targets.isnan()

    def loss(self, outputs: Tensor, targets: Tensor) -> Tensor:
        """Return the mean squared error. No target may be missing."""
        self._check_shapes(outputs, targets)
        return mse_loss(outputs, targets)

    def _check_shapes(self, outputs: Tensor, targets: Tensor) -> None:
        if not self.fits(outputs, targets):  # torch would repeat the smaller one
            raise TargetShapeError(
                f"model: its outputs have the shape {tuple(outputs.shape)}, but the targets are "
                f"{tuple(targets.shape)}; change one of them"
            )

    def loss_sum(self, outputs: Tensor, targets: Tensor, deviation: Tensor | None = None) -> Tensor:
        """Return the sum of the squared errors in float64, in the units before a division by `deviation`."""
        errors = (outputs - targets).double().masked_fill(targets.isnan(), 0.0)
        return (errors if deviation is None else errors * deviation).square().sum()

    def counts(self, outputs: Tensor, targets: Tensor, *, top5: bool) -> Tensor:
        """Count the labelled targets; there is no accuracy."""
        undefined = outputs.new_full((), math.nan, dtype=torch.float64)
        return torch.stack([undefined, self.labelled(targets).sum().double(), undefined])


class _MaskedRegressionKind(RegressionKind):
    def loss(self, outputs: Tensor, targets: Tensor) -> Tensor:
        self._check_shapes(outputs, targets)
        labelled = self.labelled(targets)
        loss = mse_loss(outputs, targets.where(labelled, outputs.detach()))
        return loss / (labelled.sum().clamp(min=1).to(loss.dtype) / labelled.numel())


class _CustomKind(TargetKind):
    name = "custom"

    def loss(self, outputs: Tensor, targets: Tensor) -> Tensor:
        raise ValueError("a custom task has no built-in loss; give a criterion, or return a `loss` from the model")

    def fits(self, outputs: Tensor, targets: Tensor) -> bool:
        return False

    def counts(self, outputs: Tensor, targets: Tensor, *, top5: bool) -> Tensor:
        undefined = torch.full((), math.nan, dtype=torch.float64, device=outputs.device)
        return torch.stack([undefined, undefined.new_full((), len(targets)), undefined])


TARGET_KINDS: Final[Mapping[str, TargetKind]] = {
    kind.name: kind() for kind in (TargetKind, SequenceKind, SegmentationKind, MultiLabelKind, RegressionKind)
}
"""The kinds by their name in ``data.task``."""
MASKED_REGRESSION_KIND: Final = _MaskedRegressionKind()
"""A regression whose loss is the mean over the targets that are not missing, which takes a few more operators."""
CUSTOM_KIND: Final = _CustomKind()
"""Targets that only a criterion, or the model's own loss, can score."""


def _with_last_axis(values: Tensor) -> Tensor:
    return values[:, None] if values.dim() == 1 else values


def count_top_k(outputs: Tensor, targets: Tensor) -> Tensor:
    """Count the targets [N] that are among the TOP_K largest outputs [N, K], as float64."""
    right, classes = targets.unsqueeze(-1), torch.arange(outputs.shape[-1], device=outputs.device)
    target_score = outputs.gather(-1, right.clamp(min=0))
    likelier = ~(outputs <= target_score) | (
        (outputs == target_score) & (classes < right)
    )  # nan is likelier than all, as for argmax
    return ((likelier.sum(-1) < TOP_K) & (targets != IGNORE_INDEX)).sum().double()
