"""The L1 penalty or Lasso (Wolinski 2020, sections 3.5.3 and 4.5.2) and the L2 penalty (sections 3.4.1 and 4.5.2).

The sum of squares (Wolinski 2020, sections 3.4.1 and 4.5.2).
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

import torch

from structlearn.penalties.penalty import Penalty, existing_gradients, is_moved
from structlearn.torch_utils.reductions import upcast
from structlearn.torch_utils.sparse_gradients import densify_gradients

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
        return torch.stack([factor * upcast(weight).abs().sum() for weight, factor in pairs]).sum()

    def add_gradient(self, strength: float) -> None:
        """Add `strength` times f sign(w)."""
        densify_gradients(self._weights)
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


class L2(Penalty):
    """The sum of f w^2, without a factor 1/2.

    Args:
        weights: The tensors.
        factors: f, one for each tensor; 1 by default.
    """

    def __init__(self, weights: Sequence[Tensor], factors: Sequence[float] | None = None) -> None:
        self._weights = list(weights)
        self._factors = [1.0] * len(self._weights) if factors is None else [float(factor) for factor in factors]
        self._weights_by_factor: dict[float, list[Tensor]] = {}  # one kernel for all tensors of a factor
        for weight, factor in zip(self._weights, self._factors, strict=True):
            self._weights_by_factor.setdefault(factor, []).append(weight)

    def value(self) -> Tensor:
        """Return the sum."""
        return torch.stack([
            factor * torch.stack([upcast(weight).square().sum() for weight in weights]).sum()
            for factor, weights in self._weights_by_factor.items()
        ]).sum()  # fmt: skip

    def add_gradient(self, strength: float) -> None:
        """Add `strength` times 2 f w."""
        for factor, weights in self._weights_by_factor.items():
            if selected := [weight for weight in weights if weight.grad is not None]:
                torch._foreach_add_(
                    existing_gradients(selected), [weight.detach() for weight in selected], alpha=2 * strength * factor
                )

    @torch.no_grad()
    def shrink(self, amount: Tensor | float, moved: Container[Tensor] | None = None) -> None:
        """Replace w by w / (1 + 2 f amount)."""
        for factor, weights in self._weights_by_factor.items():
            if selected := [weight for weight in weights if is_moved(weight, moved)]:
                torch._foreach_div_(selected, 1 + 2 * amount * factor)
