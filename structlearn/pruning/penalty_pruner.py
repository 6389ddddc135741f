"""Base classes of the methods that push weights towards zero by a penalty."""

from __future__ import annotations

from abc import abstractmethod
from typing import TYPE_CHECKING

from structlearn.arguments.checks import check_positive
from structlearn.penalties.proximal_step import apply_proximal_step
from structlearn.pruning.pruner import Pruner

if TYPE_CHECKING:
    from torch import Tensor
    from torch.optim import Optimizer

    from structlearn.penalties import Penalty
    from structlearn.structure import Structure


class StrengthPruner(Pruner):
    """A pruning method that removes the more units, the higher the strength of its penalty is."""

    strength: float
    """The factor of :meth:`unit_penalty` in the loss. It may be changed between steps."""

    @property
    def max_pressure(self) -> float:
        """The largest useful ratio between the norms of the penalty's gradient and the loss's.

        Beyond 1 nothing balances the penalty: all weights shrink alike, needed or not, and with Adam not even faster.
        """
        return 1.0

    @abstractmethod
    def unit_penalty(self) -> Penalty:
        """Return the penalty that drives units to zero, without the strength, for the model's current shape."""

    @abstractmethod
    def cut_level(self, name: str) -> float:
        """Return about the score at which a unit of the set `name` is removed."""


class PenaltyPruner(StrengthPruner):
    """A pruning method with a penalty on some of the parameters.

    Args:
        structure: Structure of the model that is trained.
        strength: lambda. In every step, the objective is the batch's mean loss plus `strength` times the penalty.
        threshold: Threshold for pruning a unit, as defined by each method.
        proximal: Apply the penalty by a proximal step after each optimizer step, with the same step size, instead of
            adding it to the gradient (:mod:`structlearn.penalties.proximal_step`). Only proximal steps produce exact
            zeros; with subgradients, weights hover around 0. For plain SGD this is the proximal gradient method, and
            with momentum it has the same fixed points. Other optimizers are refused: they scale each parameter's step
            differently, so the proximal step would correspond to a different penalty.
        patience: Epochs without improvement that end a phase.
        min_factor: See :class:`structlearn.pruning.Pruner`.

    Raises:
        ValueError: a number is out of range, or the model has no prunable unit.
    """

    def __init__(
        self,
        structure: Structure,
        *,
        strength: float,
        threshold: float,
        proximal: bool,
        patience: int,
        min_factor: float | None = None,
    ) -> None:
        super().__init__(structure, patience=patience, min_factor=min_factor)
        self.strength = check_positive("strength", strength, zero=True)
        self.threshold = check_positive("threshold", threshold, zero=True)
        self.proximal = proximal
        self._built: tuple[int, Penalty] | None = None

    @abstractmethod
    def _build_penalty(self) -> Penalty:
        """Return the penalty for the model's current shape; called again after each cut."""

    def unit_penalty(self) -> Penalty:
        """Return the penalty without the strength, for the model's current shape."""
        version = self.structure.version
        if self._built is None or self._built[0] != version:
            self._built = version, self._build_penalty()
        return self._built[1]

    def cut_level(self, name: str) -> float:
        """Return the threshold."""
        return self.threshold

    def _penalty(self) -> Tensor:
        return self.strength * self.unit_penalty().value()

    def _regularise(self) -> None:
        if not self.proximal:
            self.unit_penalty().add_gradient(self.strength)

    def _after_step(self, optimizer: Optimizer) -> None:
        if self.proximal:
            apply_proximal_step(optimizer, self.unit_penalty(), self.strength * self.share)
