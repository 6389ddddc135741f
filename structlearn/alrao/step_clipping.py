"""A per-layer cap on learning rates, from the norms of weights and gradients, that keeps units from diverging."""

from __future__ import annotations

from typing import TYPE_CHECKING

import numpy as np
import torch
from torch import Tensor

from structlearn.alrao.array_backend import array_backend_of, to_backend_array

if TYPE_CHECKING:
    from collections.abc import Sequence


class StepClipper:
    """Computes the highest learning rate that each layer's units may use in a step.

    A unit whose rate is too high leaves its minimum in ever longer steps, and destroys what other layers have learned
    from it. With a cap, it stays close. In a layer whose units have n weights each, a unit with a typical gradient may
    take a step of at most `share` max(w, 1) / sqrt(n), where w is the norm of a unit's weights (norms are root mean
    squares over the layer's units; w is near 1 at initialization). The square root is needed because a gradient is
    aligned with the inputs and initial weights are not: a step of w / sqrt(n) changes a unit's output by about its own
    size, whatever n.

    Brock et al. (2021) clip gradients by weight norms in a similar way.

    Args:
        parameters: The trainable tensors.
        index: The units of their entries, as in :class:`structlearn.inspection.unit_table.UnitTable`. Biases and
            normalization parameters get the cap of the largest tensor of their units.
        share: The longest step, relative to the norm of the units' weights.
    """

    def __init__(self, parameters: Sequence[Tensor], index: Sequence[Tensor], share: float) -> None:
        self._share = float(share)
        first = [int(each.flatten()[0]) if each.numel() else -1 for each in index]  # -1: of a removed block
        largest: dict[int, int] = {}
        for position in sorted(range(len(first)), key=lambda position: parameters[position].numel()):
            largest[first[position]] = position
        self._largest = [largest[unit] for unit in first]
        self._units = [len(each.unique()) for each in index]
        self._entries = [each.numel() for each in parameters]
        self._device = parameters[0].device
        self._indices: list[int] = []
        self._leaders: list[int] = []
        """Positions, among the tensors with gradients, of those whose cap others share; only these are measured."""

    def limits(self, parameters: list[Tensor], directions: list[Tensor], places: list[int], factor: float) -> Tensor:
        """Return the highest learning rate for the units of each given tensor, [len(places)].

        Args:
            parameters: The tensors that have gradients.
            directions: Their update directions; a step is `factor` times the rate times the direction.
            places: Their indices among all trainable tensors.
            factor: A factor on all rates.
        """
        if places != self._indices:
            self._select_tensors(places)
        measured = [each[number] for number in self._leaders for each in (directions, parameters)]
        lengths = torch.stack(torch._foreach_norm(measured)).float()
        xp, (steps, weights) = array_backend_of(lengths), to_backend_array(lengths).reshape(-1, 2).T
        with np.errstate(all="ignore"):
            highest = (
                self._share * xp.maximum(weights, self._min_norm) / (self._sqrt_fan_in * steps * float(abs(factor)))
            )
        highest = xp.where(xp.isnan(highest), 0.0, highest)  # one unit is not finite: the others must not follow it
        return torch.as_tensor(highest[self._leader_of], device=self._device)

    def _select_tensors(self, indices: list[int]) -> None:
        """Precompute the constants for the tensors that have gradients."""
        at = {position: number for number, position in enumerate(indices)}
        follows = [at.get(self._largest[position], number) for number, position in enumerate(indices)]
        leaders, follow = torch.tensor(follows, device="cpu").unique(return_inverse=True)
        self._indices, self._leaders = indices, leaders.tolist()
        units = torch.tensor(
            [self._units[indices[number]] for number in self._leaders], dtype=torch.float32, device="cpu"
        )
        entries = torch.tensor([self._entries[indices[number]] for number in self._leaders], device="cpu")
        constants = follow, units.sqrt(), (entries / units).sqrt()
        self._leader_of, self._min_norm, self._sqrt_fan_in = (
            to_backend_array(each.to(self._device)) for each in constants
        )
