"""Label smoothing: targets that leave some probability to every class."""

from typing import Final

import torch
from torch import Tensor, nn

from structlearn.arguments import method_defaults as defaults
from structlearn.arguments.checks import check_count, check_share
from structlearn.regularizers.output_layer import are_probabilities, find_output_layer
from structlearn.regularizers.regularizer import Regularizer

IGNORE_INDEX: Final = defaults.IGNORE_INDEX


class LabelSmoothing(Regularizer):
    """Label smoothing: a fraction of each target is spread evenly over all classes.

    Targets become probabilities: 1 - rate + rate / C for the right class, and rate / C for each other one of C classes.
    With them, the cross-entropy is that of `torch.nn.functional.cross_entropy(..., label_smoothing=rate)`.

    Args:
        model: A model that predicts classes.
        rate: The fraction.
        classes: The number of classes; by default that of the output layer.
        axis: The axis of the classes in the model's output, if `classes` is given.

    Raises:
        ValueError: the rate is not in [0, 1), or there are fewer than two classes. In :meth:`targets`: the targets are
            neither classes nor their probabilities.
    """

    def __init__(
        self,
        model: nn.Module,
        rate: float = defaults.LABEL_SMOOTHING_RATE,
        *,
        classes: int | None = None,
        axis: int = -1,
    ) -> None:
        super().__init__(model)
        self.rate = check_share("rate", rate, zero=True)
        self._axis, self._dtype = axis, torch.float32
        if classes is None:
            output = find_output_layer(model)
            classes, self._axis = output.classes, output.axis
            self._dtype = torch.promote_types(output.layer.weight.dtype, torch.float32)
        self.classes = check_count("classes", classes)
        if self.classes < 2:
            raise ValueError(f"label smoothing needs at least 2 classes, got {self.classes}; leave it out")

    def targets(self, targets: Tensor) -> Tensor:
        """Return smooth targets in training, otherwise the targets themselves.

        Args:
            targets: Classes, integers; or the classes' probabilities, shaped as the model's output.
        """
        if not self.model.training or not self.rate:
            return targets
        if not targets.is_floating_point():
            return self._smooth_labels(targets)
        if not are_probabilities(targets, self.classes, self._axis):
            raise ValueError(
                f"label smoothing needs targets of whole numbers, or a probability for each of {self.classes} classes, "
                f"got {targets.dtype} of the shape {tuple(targets.shape)}; leave it out for regression"
            )
        return targets * (1 - self.rate) + self.rate / self.classes

    def _smooth_labels(self, targets: Tensor) -> Tensor:
        """Return probabilities for classes.

        Ignored examples get all zeros, and the others are scaled up, so that the loss is the mean over these.
        """
        axis = self._axis % (targets.dim() + 1)
        low, counted = self.rate / self.classes, targets != IGNORE_INDEX
        shape = (*targets.shape[:axis], self.classes, *targets.shape[axis:])
        smooth = torch.full(shape, low, dtype=self._dtype, device=targets.device)
        smooth.scatter_(axis, (targets * counted).long().unsqueeze(axis), 1 - self.rate + low)
        share = counted.to(self._dtype)
        return smooth.mul_((share / share.mean().clamp(min=torch.finfo(self._dtype).tiny)).unsqueeze(axis))

    def remove(self) -> None:
        """Turn the smoothing off; nothing is attached to the model."""
        self.rate = 0.0


class BinaryLabelSmoothing(Regularizer):
    """Label smoothing for a multi-label task: each target y becomes (1 - rate) y + rate / 2. Targets of -100 stay.

    Args:
        model: A model with a logit for each label.
        rate: The fraction of a target that is spread over yes and no.

    Raises:
        ValueError: the rate is not in [0, 1).
    """

    def __init__(self, model: nn.Module, rate: float = defaults.LABEL_SMOOTHING_RATE) -> None:
        super().__init__(model)
        self.rate = check_share("rate", rate, zero=True)

    def targets(self, targets: Tensor) -> Tensor:
        """Return smooth targets in training, otherwise the targets themselves."""
        if not self.model.training or not self.rate:
            return targets
        return torch.where(targets == IGNORE_INDEX, targets, targets * (1 - self.rate) + self.rate / 2)

    def remove(self) -> None:
        """Turn the smoothing off; nothing is attached to the model."""
        self.rate = 0.0
