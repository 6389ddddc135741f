"""The L1 penalty or Lasso (Wolinski 2020, sections 3.5.3 and 4.5.2) and the L2 penalty (sections 3.4.1 and 4.5.2)."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

import torch

from structlearn.penalties.base import Penalty, is_moved
from structlearn.structure.wide import wide

if TYPE_CHECKING:
    from collections.abc import Container, Sequence

    from torch import Tensor


class L1(Penalty):
    """The sum of f |w|.

    Args:
        weights: The tensors.
        factors: f, one for each tensor; 1 by default.
    """

    def __init__(self, weights: Sequence[Tensor], factors: Sequence[float] | None = None) -> None:
        self._weights = list(weights)
        self._factors = [1.0] * len(self._weights) if factors is None else [float(factor) for factor in factors]

    def value(self) -> Tensor:
        """Return the sum."""
        pairs = zip(self._weights, self._factors, strict=True)
        return torch.stack([factor * wide(weight).abs().sum() for weight, factor in pairs]).sum()

    def add_gradient(self, strength: float) -> None:
        """Add `strength` times f sign(w)."""
        for weight, factor in zip(self._weights, self._factors, strict=True):  # all signs at once take more memory
            if weight.grad is not None:
                weight.grad.add_(weight.detach().sign(), alpha=strength * factor)

    @torch.no_grad()
    def shrink(self, amount: Tensor | float, moved: Container[Tensor] | None = None) -> None:
        """Apply the soft threshold: move weights towards zero by f `amount`, and no further."""
        for weight, factor in zip(self._weights, self._factors, strict=True):
            if is_moved(weight, moved):
                limit: Any = amount * factor  # torch's types have no union of a tensor and a number
                weight.sub_(weight.clamp(-limit, limit))
