"""The objective: from a model's output and a batch's labels to the loss that a step minimizes."""

from collections.abc import Callable
from dataclasses import dataclass
from typing import Any, Final, NamedTuple, Protocol

import torch
from torch import Tensor, nn

from structlearn.tasks.model_call import ModelCall
from structlearn.tasks.target_kinds import TargetKind
from structlearn.torch_utils.model_traits import ModelTraits
from structlearn.torch_utils.reductions import upcast

Criterion = Callable[[Any, Any], Tensor]
CLASSES_SECOND: Final = (nn.CrossEntropyLoss, nn.NLLLoss, nn.functional.cross_entropy, nn.functional.nll_loss)
"""Losses of torch that take the classes on the second axis, where the outputs for a sequence have its positions."""


class LossMethods(Protocol):
    """The methods that act on a loss: :class:`structlearn.regularizers.Regularizers`, which is in a higher layer."""

    @property
    def change_targets(self) -> bool:
        """Whether :meth:`targets` does anything."""

    def targets(self, targets: Tensor) -> Tensor:
        """Return the targets of a training step."""

    def added(self, loss: Tensor, targets: Tensor, terms: list[Tensor] | None = None) -> Tensor:
        """Return a loss with the terms of the last forward pass, and append these to `terms`."""


class StepTargets(NamedTuple):
    """The targets that a step's logits predict: those of the batch, and what the regularizers have made of them."""

    given: Any
    changed: Any


@dataclass(eq=False)
class BatchLoss:
    """The loss of one training batch. Call :meth:`total` or :meth:`terms` once: the regularizers then forget it."""

    loss: Tensor
    """The task's differentiable mean over the batch; for the reduction ``sum``, the sum. 0 where `weight` is 0."""
    regularizers: LossMethods
    targets: Any
    """The targets, as the regularizers have changed them."""
    weight: Tensor | None = None
    """For the reduction ``weighted``: the mean's denominator, float64, in a unit that is the same for all batches."""
    outputs: Tensor | None = None
    """The model's outputs that the loss was computed from, if the task knows them."""
    unscaled: Tensor | None = None
    """The detached loss in the original units of the targets, if these were standardized."""

    @property
    def reported(self) -> Tensor:
        """The loss to record, detached."""
        return self.loss.detach() if self.unscaled is None else self.unscaled

    def total(self, added: list[Tensor] | None = None) -> Tensor:
        """Return the loss to minimize: the task's, with the regularizers' terms. `added` gets each term."""
        return self.regularizers.added(self.loss, self.targets, added)

    def terms(self, added: list[Tensor] | None = None) -> Tensor:
        """Return the sum of the regularizers' terms alone. `added` gets each term."""
        return self.regularizers.added(torch.zeros_like(self.loss), self.targets, added)


@dataclass(eq=False)
class Objective:
    """Computes a :class:`BatchLoss`. It has no state, and never waits for the device.

    Attributes:
        kind: what the targets are.
        call: how logits and labels line up.
        regularizers: they change the targets, and add their terms.
        criterion: a custom loss, in place of the kind's.
        traits: those of the model in training. In evaluation a mixture of heads returns plain logits, so pass None.
        aligns: whether the kind may adapt the shapes and types of outputs and targets.
        in_float32: whether logits of 16 bits are cast for the loss.
    """

    kind: TargetKind
    call: ModelCall
    regularizers: LossMethods
    criterion: Criterion | None = None
    traits: ModelTraits | None = None
    aligns: bool = True
    in_float32: bool = False

    @property
    def replaces_own_loss(self) -> bool:
        """Whether the loss must come from the logits, even if the model has computed one."""
        return self.criterion is not None or self.regularizers.change_targets

    def count(self, labels: Tensor) -> Tensor:
        """Return the number of terms in the mean loss of a batch's labels."""
        return self.kind.labelled(self.call.shift_targets(labels)).sum()

    def step_targets(self, labels: Any) -> StepTargets:
        """Return the targets for a batch's labels. This may draw random numbers."""
        given = self.call.shift_targets(labels)
        return StepTargets(given, self.regularizers.targets(given))

    def align(self, logits: Tensor, targets: Any) -> tuple[Tensor, Any]:
        """Return a model's logits, and targets that are shifted already, as :meth:`loss` compares them."""
        outputs = self.call.shift_logits(logits)
        if self.in_float32:
            outputs = upcast(outputs)
        return self.kind.align(outputs, targets) if self.aligns and targets is not None else (outputs, targets)

    def loss(self, outputs: Tensor, targets: Tensor) -> Tensor:
        """Return the loss of Alrao's mixture, else the custom one, else that of the kind."""
        if self.traits is not None and self.traits.own_loss is not None:
            return self.traits.own_loss(outputs, targets)
        return self.kind.loss(outputs, targets) if self.criterion is None else self.criterion(outputs, targets)

    def of_logits(
        self, logits: Tensor, targets: StepTargets, weigh: Callable[[Tensor, Tensor, Tensor], Tensor] | None = None
    ) -> BatchLoss:
        """Return the loss of a model's logits. `weigh` gives its weight, from outputs, changed and given targets."""
        outputs, changed = self.align(logits, targets.changed)
        if weigh is None:
            return BatchLoss(self.loss(outputs, changed), self.regularizers, changed, outputs=outputs)
        weight = weigh(outputs, changed, targets.given)
        empty = weight == 0  # the mean over nothing is nan, and so may be its gradient
        loss = torch.where(empty, 0.0, self.loss(torch.where(empty, outputs.detach(), outputs), changed))
        return BatchLoss(loss, self.regularizers, changed, weight, outputs)

    def of_own_loss(self, loss: Tensor, logits: Tensor | None, labels: Any, weight: Tensor | None = None) -> BatchLoss:
        """Return the loss that a model has computed itself."""
        if weight is not None:
            loss = torch.where(weight == 0, 0.0, loss)
        return BatchLoss(loss, self.regularizers, self.call.shift_targets(labels), weight, logits)
