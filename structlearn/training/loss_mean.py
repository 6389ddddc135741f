"""The mean of a loop's training losses, without a device sync and with almost no work in a step."""

import math
from collections.abc import Mapping
from typing import Any, Final

import torch
from torch import Tensor

MAX_PENDING: Final = 256
"""Losses are added up in groups of this many."""


class LossMean:
    """The mean of losses. One that is not finite, such as that of a batch without labels, is left out."""

    def __init__(self) -> None:
        self._pending: list[Tensor] = []
        self._sum: Tensor | float = 0.0
        self._count: Tensor | float = 0.0

    def add(self, loss: Tensor) -> None:
        """Add a batch's loss."""
        mean = loss.detach().mean() if loss.dim() else loss.detach()
        if torch.compiler.is_compiling():  # a list of another length would be compiled again
            self._sum, self._count = self._totals([mean])
            return
        self._pending.append(mean)
        if len(self._pending) == MAX_PENDING:
            (self._sum, self._count), self._pending = self._totals(self._pending), []

    def _totals(self, losses: list[Tensor]) -> tuple[Tensor | float, Tensor | float]:
        if not losses:
            return self._sum, self._count
        values = torch.stack([each.to(losses[-1].device) for each in losses]).float()  # loaded ones are on the CPU
        return self._sum + values.nan_to_num(0.0, 0.0, 0.0).sum(), self._count + values.isfinite().float().sum()

    def mean(self) -> float:
        """Return the mean; nan if there is no loss. This waits for the device."""
        total, count = self._totals(self._pending)
        return float(total) / (float(count) or math.nan)

    def state_dict(self) -> dict[str, Any]:
        """Return all state."""
        pending = torch.tensor([float(each) for each in self._pending], dtype=torch.float32, device="cpu")
        return {"sum": float(self._sum), "count": float(self._count), "pending": pending}

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Load the result of :meth:`state_dict`."""
        self._sum, self._count, self._pending = state["sum"], state["count"], list(state["pending"])
