"""The step of Schedule-Free along a given direction, in one pass over the weights and their leads.

With the weights y, the lead l, the average x = y - l and the direction d, the step is

    l' = kept (l - pull x) - rate d,    y' = x + gain l'.

With g = rate d + kept pull y and m = kept (1 + pull), this is l' = m l - g and y' = y - g / m + (gain - 1 / m) l'.
That is SGD with Nesterov's momentum, weight decay and dampening, for which torch has a fused kernel.
"""

from typing import NamedTuple

import torch
from torch import Tensor
from torch.optim.sgd import sgd


class LeadUpdate(NamedTuple):
    """The coefficients of a step."""

    kept: float
    pull: float
    rate: float
    gain: float

    @classmethod
    def of_step(cls, lr: float, shrink: float, newest: float, share: float) -> LeadUpdate:
        """Return the step z = (1 - shrink) z - lr d that gives z the share `newest` of x, with l = `share` (z - x)."""
        return cls(
            kept=(1 - newest) * (1 - shrink),
            pull=share * shrink / (1 - shrink),
            rate=(1 - newest) * share * lr,
            gain=1 + newest / ((1 - newest) * share),
        )

    @property
    def _momentum(self) -> float:
        return self.kept * (1 + self.pull)

    def _undamped(self, dtype: torch.dtype) -> float:
        """Return 1 - dampening. It is rounded so that the kernel gets it back exactly, and is never 0."""
        spacing = torch.finfo(dtype).eps
        return (round((self.gain - 1 / self._momentum) / spacing) or 1) * spacing

    def direction_scale(self, dtype: torch.dtype) -> float:
        """Return the factor that directions of this dtype need for :meth:`apply`."""
        return -self.rate / self._undamped(dtype)

    def apply(self, weights: list[Tensor], leads: list[Tensor], directions: list[Tensor]) -> None:
        """Take the step in place, along directions that have their factor."""
        undamped, count = self._undamped(directions[0].dtype), len(directions)
        stored = weights + leads
        operands = list(map(_like_direction, stored, directions + directions, strict=False))
        sgd(
            operands[:count], directions, list(operands[count:]), fused=True, nesterov=True, maximize=False,
            momentum=self._momentum, dampening=1 - undamped, lr=-undamped / self._momentum,
            weight_decay=-self.kept * self.pull / undamped,
        )  # fmt: skip
        for tensor, operand in zip(stored, operands, strict=True):
            if operand is not tensor:
                tensor.copy_(operand)


def _like_direction(tensor: Tensor, direction: Tensor) -> Tensor:
    """Return a tensor in a direction's dtype and strides: the fused kernel pairs entries by their order in memory."""
    if tensor.dtype == direction.dtype and tensor.stride() == direction.stride():
        return tensor
    return torch.empty_like(direction).copy_(tensor)
