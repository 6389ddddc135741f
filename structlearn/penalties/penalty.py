"""The interface of penalties on weights."""

from __future__ import annotations

from abc import ABC, abstractmethod
from typing import TYPE_CHECKING

from structlearn.torch_utils.sparse_gradients import densify_gradients

if TYPE_CHECKING:
    from collections.abc import Container, Sequence

    from torch import Tensor


class Penalty(ABC):
    """A function of weights that is small if the weights are small or sparse.

    No method synchronizes with the device or loops over units.

    The gradient is computed in closed form and added to `.grad` after backward. So it works with every loss, and a
    proximal step can replace it in the same training loop. Adding the penalty to the loss gives the same gradient (this
    is tested) but is slower: for a group Lasso the closed form takes 60 to 75 % of that time (1.8M and 20M weights, one
    core, with other processes running).
    """

    @abstractmethod
    def value(self) -> Tensor:
        """Return the penalty: a differentiable scalar, with the subgradient 0 where it has no gradient."""

    @abstractmethod
    def add_gradient(self, strength: float) -> None:
        """Add `strength` times the penalty's gradient to each weight's .grad; weights without one are skipped."""

    @abstractmethod
    def shrink(self, amount: Tensor | float, moved: Container[Tensor] | None = None) -> None:
        """Take a proximal step: replace the weights w by the u that minimizes ||u - w||^2 / 2 + amount penalty(u).

        Args:
            amount: The step size times the strength.
            moved: The weights that the optimizer has just updated; the others are left alone. None means all.
        """


def is_moved(weight: Tensor, moved: Container[Tensor] | None) -> bool:
    """Return whether the optimizer has just updated this weight; `moved=None` means all weights."""
    return moved is None or weight in moved


def existing_gradients(weights: Sequence[Tensor]) -> list[Tensor]:
    """Return the gradients of the weights that have one. Sparse ones become dense, as a penalty's gradient is."""
    densify_gradients(weights)
    return [weight.grad for weight in weights if weight.grad is not None]
