"""A bound on learning rates that keeps units from exploding, from the lengths of weights and gradients in a layer."""

from __future__ import annotations

from typing import TYPE_CHECKING

import numpy as np
import torch
from torch import Tensor

from structlearn.alrao.hand import at_hand, library

if TYPE_CHECKING:
    from collections.abc import Sequence


class Clip:
    """Finds the highest rate that a layer's units may have in a step.

    A unit whose rate is too high for it leaves its minimum in ever longer steps, and spoils what other layers have
    learnt from it. With a highest rate, it stays near by. In a layer whose units have n weights each, a unit with a
    gradient of the usual length may make a step of `share` max(w, 1) / sqrt(n) at most, where w is the length of the
    units' weights (lengths are root mean squares over the layer's units). New weights have a length near 1. The root is
    there because a gradient lies along the inputs, and new weights do not: a step of w / sqrt(n) changes a unit's
    output by about as much as there is of it, whatever n.

    Brock and others (2021) clip gradients by the lengths of weights in a similar way.

    Args:
        parameters: The tensors that are trained.
        index: The units of their entries, as in :class:`structlearn.units.Units`. Biases and normalisations follow the
            largest tensor of their units.
        share: Longest step, as a share of the units' weights.
    """

    def __init__(self, parameters: Sequence[Tensor], index: Sequence[Tensor], share: float) -> None:
        self._share = float(share)
        first = [int(each.flatten()[0]) for each in index]
        largest: dict[int, int] = {}
        for place in sorted(range(len(first)), key=lambda place: parameters[place].numel()):
            largest[first[place]] = place
        self._largest = [largest[unit] for unit in first]
        self._units = [len(each.unique()) for each in index]
        self._entries = [each.numel() for each in parameters]
        self._device = parameters[0].device
        self._places: list[int] = []
        self._leaders: list[int] = []
        """Positions, among the tensors with gradients, of those that others follow; only these are measured."""

    def limits(self, parameters: list[Tensor], directions: list[Tensor], places: list[int], factor: float) -> Tensor:
        """Return the highest rate of the units of each of some tensors, [len(places)].

        Args:
            parameters: The tensors.
            directions: What `factor` times the rate is multiplied with, to make a step.
            places: The tensors' numbers.
            factor: A factor on all rates.
        """
        if places != self._places:
            self._choose(places)
        measured = [each[number] for number in self._leaders for each in (directions, parameters)]
        lengths = torch.stack(torch._foreach_norm(measured)).float()
        xp, (steps, weights) = library(lengths), at_hand(lengths).reshape(-1, 2).T
        with np.errstate(all="ignore"):
            highest = self._share * xp.maximum(weights, self._least) / (self._root * steps * float(abs(factor)))
        highest = xp.where(xp.isnan(highest), 0.0, highest)  # one unit is not finite: the others must not follow it
        return torch.as_tensor(highest[self._from], device=self._device)

    def _choose(self, places: list[int]) -> None:
        """Store the numbers that belong to some tensors: those that have gradients."""
        at = {place: number for number, place in enumerate(places)}
        follows = [at.get(self._largest[place], number) for number, place in enumerate(places)]
        leaders, follow = torch.tensor(follows, device="cpu").unique(return_inverse=True)
        self._places, self._leaders = places, leaders.tolist()
        units = torch.tensor([self._units[places[number]] for number in self._leaders], dtype=torch.float32)
        entries = torch.tensor([self._entries[places[number]] for number in self._leaders])
        constants = follow, units.sqrt(), (entries / units).sqrt()
        self._from, self._least, self._root = (at_hand(each.to(self._device)) for each in constants)
