"""Lasso and group Lasso together (Wolinski 2020, section 3.5.3 and equation 4.11)."""

from __future__ import annotations

from typing import TYPE_CHECKING

from structlearn.penalties.base import Penalty

if TYPE_CHECKING:
    from collections.abc import Container

    from torch import Tensor

    from structlearn.penalties.group_lasso import GroupLasso
    from structlearn.penalties.l1 import L1


class SparseGroupLasso(Penalty):
    """`mix` times an L1 penalty and 1 - `mix` times a group Lasso.

    Args:
        l1: The L1 penalty.
        group_lasso: The group Lasso of the same weights.
        mix: Weight of the L1 penalty; alpha in Wolinski 2020, and gamma in its section 4.5.2.
    """

    def __init__(self, l1: L1, group_lasso: GroupLasso, mix: float) -> None:
        self._l1, self._group_lasso, self._mix = l1, group_lasso, mix

    def value(self) -> Tensor:
        """Return the mixture."""
        return self._mix * self._l1.value() + (1 - self._mix) * self._group_lasso.value()

    def add_gradient(self, strength: float) -> None:
        """Add the gradients of both parts."""
        self._l1.add_gradient(self._mix * strength)
        self._group_lasso.add_gradient((1 - self._mix) * strength)

    def shrink(self, amount: Tensor | float, moved: Container[Tensor] | None = None) -> None:
        """Shrink first the entries, then the groups: together this is the mixture's step (Simon et al. 2013)."""
        self._l1.shrink(self._mix * amount, moved)
        self._group_lasso.shrink((1 - self._mix) * amount, moved)
