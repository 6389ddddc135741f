"""Group Lasso, plain or reversed (Wolinski 2020, sections 3.4.1, 3.5.3, 4.5.2), and sparse group Lasso (eq. 4.11).

Lasso and group Lasso together (Wolinski 2020, section 3.5.3 and equation 4.11).
"""

from __future__ import annotations

from typing import TYPE_CHECKING

import torch

from structlearn.penalties.penalty import Penalty, existing_gradients, is_moved
from structlearn.torch_utils.reductions import accumulation_dtype

if TYPE_CHECKING:
    from collections.abc import Container, Sequence

    from torch import Tensor

    from structlearn.penalties.l1_l2 import L1
    from structlearn.penalties.weight_groups import Groups


class GroupLasso(Penalty):
    """The sum over groups of f times the 2-norm of the group.

    Args:
        weights: The tensors.
        groups: A partition of their entries; a group may lie in several tensors.
        factors: f, [groups]; 1 by default.
    """

    def __init__(self, weights: Sequence[Tensor], groups: Groups, factors: Tensor | None = None) -> None:
        self._weights, self._groups = list(weights), groups
        factors = torch.ones_like(groups.sizes) if factors is None else factors
        self._factors = factors.to(self._weights[0].device, accumulation_dtype(*self._weights))

    def value(self) -> Tensor:
        """Return the sum."""
        return (self._factors * self._groups.norms(self._weights)).sum()

    @torch.no_grad()
    def add_gradient(self, strength: float) -> None:
        """Add `strength` times f w / ||group||, or nothing if the group is 0."""
        norms = self._groups.norms(self._weights)
        slopes = self._groups.spread(torch.where(norms > 0, self._factors / norms, 0.0), self._weights)
        weights = [weight for weight in self._weights if weight.grad is not None]
        slopes = [slope for slope, weight in zip(slopes, self._weights, strict=True) if weight.grad is not None]
        if weights:
            torch._foreach_addcmul_(existing_gradients(weights), weights, slopes, value=strength)

    @torch.no_grad()
    def shrink(self, amount: Tensor | float, moved: Container[Tensor] | None = None) -> None:
        """Apply the block soft threshold: scale each group so that its norm falls by f `amount`, but not below 0."""
        norms = self._groups.norms(self._weights)
        shares = torch.where(norms > 0, 1 - amount * self._factors / norms, 0.0).clamp(min=0.0)
        spread = self._groups.spread(shares, self._weights)
        if weights := [weight for weight in self._weights if is_moved(weight, moved)]:
            moved_shares = [
                share for share, weight in zip(spread, self._weights, strict=True) if is_moved(weight, moved)
            ]
            torch._foreach_mul_(weights, moved_shares)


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
