"""Targeted dropout: only small weights drop out, so that they can be pruned later (Gomez et al. 2019)."""

from __future__ import annotations

from typing import TYPE_CHECKING

import torch

from structlearn.arguments import method_defaults as defaults
from structlearn.arguments.checks import check_share
from structlearn.regularizers.shadow import WEIGHT_LAYERS, Shadow, Shadowed, chosen
from structlearn.sparse.prunable_layers import copy_axes
from structlearn.torch_utils.transposed_linear import TransposedLinear

if TYPE_CHECKING:
    from collections.abc import Iterable

    from torch import Tensor, nn


class TargetedDropout(Shadowed):
    """Targeted dropout: of each unit's incoming weights, the smallest are 0 with probability `rate`.

    A unit is a row of a linear layer, or a filter of a convolution. Each batch has one mask, and its own candidates: a
    weight that grows stops being one. The other weights are not scaled up, and evaluation uses all weights.

    Args:
        model: The model.
        share: The fraction of a unit's weights that are candidates, rounded down. Weights that tie with the smallest
            non-candidate are not candidates.
        rate: The probability that a candidate drops out.
        layers: Names of linear layers, convolutions, or Alrao's heads; by default all of these.

    Raises:
        ValueError: the share or the rate is not in [0, 1), or a layer cannot be masked.
    """

    def __init__(
        self,
        model: nn.Module,
        share: float = defaults.TARGETED_DROPOUT_SHARE,
        rate: float = defaults.TARGETED_DROPOUT_RATE,
        *,
        layers: Iterable[str] | None = None,
    ) -> None:
        self.share, self.rate = check_share("share", share, zero=True), check_share("rate", rate, zero=True)
        super().__init__(
            model,
            chosen(model, layers, WEIGHT_LAYERS, "targeted dropout"),
            _TargetedDropoutHooks(self.share, self.rate),
        )


class _TargetedDropoutHooks(Shadow):
    def __init__(self, share: float, rate: float) -> None:
        super().__init__()
        self._share, self._rate = share, rate

    def changed(self, layer: nn.Module, weight: Tensor) -> Tensor:
        """Return the weight with some of each unit's smallest entries at 0."""
        if isinstance(layer, TransposedLinear):
            return self._drop_smallest(weight.T, 1).T
        return self._drop_smallest(weight, copy_axes(layer) + 1)

    def _drop_smallest(self, weight: Tensor, unit_axes: int) -> Tensor:
        sizes = weight.detach().abs().flatten(unit_axes)
        candidates = min(int(self._share * sizes.shape[-1] + 1e-9), sizes.shape[-1] - 1)  # 0.29 * 100 is below 29
        least_safe = sizes.kthvalue(candidates + 1, keepdim=True).values
        dropped = (sizes < least_safe) & (torch.rand(sizes.shape, device=sizes.device) < self._rate)
        return weight * ~dropped.view(weight.shape)
