"""DropConnect: connections drop out, not units (Michiardi's lecture slides; Wan et al. 2013)."""

from __future__ import annotations

from typing import TYPE_CHECKING

import torch

from structlearn.arguments.checks import check_share
from structlearn.regularizers.shadow import FULLY_CONNECTED_LAYERS, Shadow, Shadowed, chosen

if TYPE_CHECKING:
    from collections.abc import Iterable

    from torch import Tensor, nn


class DropConnect(Shadowed):
    """DropConnect: each weight is 0 with probability `rate`, and otherwise divided by 1 - rate.

    Each batch has one mask. In evaluation weights are unchanged, which is their expectation in training. (Wan and
    others fit a normal distribution to each unit's input and draw from it; Michiardi's slides do not say.) Biases are
    unchanged. Recurrent layers are refused, because they pass their weights to torch's kernels as a list that is made
    once.

    Args:
        model: The model.
        rate: The probability that a connection drops out.
        layers: Names of linear layers, convolutions, or Alrao's heads; by default all linear layers and heads.
        first: Whether the first of these is among them by default, where there are others. Without connections from the
            inputs much is lost that no other unit has.

    Raises:
        ValueError: the rate is not in [0, 1), or a layer cannot be masked.
    """

    def __init__(
        self, model: nn.Module, rate: float, *, layers: Iterable[str] | None = None, first: bool = True
    ) -> None:
        self.rate = check_share("rate", rate, zero=True)
        names = chosen(model, layers, FULLY_CONNECTED_LAYERS, "DropConnect")
        if layers is None and not first:
            names = names[1:] or names
        super().__init__(model, names, _DropConnectHooks(self.rate))


class _DropConnectHooks(Shadow):
    def __init__(self, rate: float) -> None:
        super().__init__()
        self._rate = rate

    def changed(self, layer: nn.Module, weight: Tensor) -> Tensor:
        """Return the weight with a random mask."""
        return torch.nn.functional.dropout(weight, self._rate)
