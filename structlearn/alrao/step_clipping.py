"""A per-layer cap on learning rates, from the norms of weights and gradients, that keeps units from diverging."""

from collections.abc import Mapping, Sequence

import numpy as np
import torch
from torch import Tensor

from structlearn.alrao.array_backend import array_backend_of, to_backend_array
from structlearn.alrao.fan_in import FanIn


class StepClipper:
    """Computes the highest learning rate that each layer's units may use in a step.

    A unit whose rate is too high leaves its minimum in ever longer steps, and destroys what other layers have learned
    from it. With a cap, it stays close. In a layer whose outputs add up n weights each, those of an output with a
    typical gradient may take a step of at most `share` max(w, 1) / sqrt(n), where w is their norm (norms are root mean
    squares over the layer's outputs; w is near 1 at initialization). The square root is needed because a gradient is
    aligned with the inputs and initial weights are not: a step of w / sqrt(n) changes an output by about its own size,
    whatever n.

    Most rows of an embedding have no gradient in a step, so there the row with the longest one counts as typical.

    Brock et al. (2021) clip gradients by weight norms in a similar way.

    Args:
        parameters: The trainable tensors.
        index: The units of their entries, as in :class:`structlearn.inspection.unit_table.UnitTable`. Biases and
            normalization parameters get the cap of the largest tensor of their units.
        share: The longest step, relative to the norm of an output's weights.
        fan_ins: The result of :func:`structlearn.alrao.fan_in.find_fan_ins`. In other tensors, a unit is one output.
    """

    def __init__(
        self,
        parameters: Sequence[Tensor],
        index: Sequence[Tensor],
        share: float,
        fan_ins: Mapping[Tensor, FanIn],
    ) -> None:
        self._share = float(share)
        first = [int(each.flatten()[0]) if each.numel() else -1 for each in index]  # -1: of a removed block
        largest: dict[int, int] = {}
        for position in sorted(range(len(first)), key=lambda position: parameters[position].numel()):
            largest[first[position]] = position
        self._largest = [largest[unit] for unit in first]
        self._fan_ins = [
            fan_ins.get(parameter) or FanIn(parameter.numel() / max(1, len(units.unique())))
            for parameter, units in zip(parameters, index, strict=True)
        ]
        self._device = parameters[0].device
        self._indices: list[int] = []
        self._measured: list[int] = []
        """Positions, among the tensors with gradients, of those whose cap others share, and then of their partners."""

    def limits(self, parameters: list[Tensor], directions: list[Tensor], places: list[int], factor: float) -> Tensor:
        """Return the highest learning rate for the units of each given tensor, [len(places)].

        Args:
            parameters: The tensors that have gradients.
            directions: Their update directions; a step is `factor` times the rate times the direction.
            places: Their indices among all trainable tensors.
            factor: A factor on all rates.
        """
        if places != self._indices:
            self._select_tensors(parameters, places)
        measured = []
        for number in self._measured:
            is_lookup = self._fan_ins[places[number]].is_lookup
            measured += [_as_longest_row(directions[number]) if is_lookup else directions[number], parameters[number]]
        lengths = torch.stack(torch.foreach.norm(measured)).float()
        xp, norms = array_backend_of(lengths), to_backend_array(lengths).reshape(-1, 2)
        with np.errstate(all="ignore"):
            if len(self._partnered):
                norms[self._partnered] = xp.hypot(norms[self._partnered], norms[-len(self._partnered) :])
            steps, weights = norms[: len(self._min_norm)].T
            highest = self._share * xp.maximum(weights, self._min_norm) / (self._divisor * steps * float(abs(factor)))
        highest = xp.where(xp.isnan(highest), 0.0, highest)  # one unit is not finite: the others must not follow it
        return torch.as_tensor(highest[self._leader_of], device=self._device)

    def _select_tensors(self, parameters: list[Tensor], indices: list[int]) -> None:
        """Precompute the constants for the tensors that have gradients."""
        at = {position: number for number, position in enumerate(indices)}
        follows = [at.get(self._largest[position], number) for number, position in enumerate(indices)]
        leaders, follow = torch.tensor(follows, device="cpu").unique(return_inverse=True)
        self._indices, self._measured = indices, leaders.tolist()
        numbers: dict[Tensor | None, int] = {parameter: number for number, parameter in enumerate(parameters)}
        divisors, outputs, partnered = [], [], []
        for row, leader in enumerate(leaders.tolist()):
            fan_in, entries = self._fan_ins[indices[leader]], parameters[leader].numel()
            if fan_in.partner is not None:
                entries += fan_in.partner.numel()
            if fan_in.partner in numbers:  # else it is frozen
                partnered.append(row)
                self._measured.append(numbers[fan_in.partner])
            divisors.append(fan_in.inputs / fan_in.reach**2)
            outputs.append(entries / fan_in.inputs if entries else 0)
        sqrt_outputs, sqrt_divisors = torch.tensor([outputs, divisors], dtype=torch.float32, device="cpu").sqrt()
        constants = follow, torch.tensor(partnered, dtype=torch.int64, device="cpu"), sqrt_outputs, sqrt_divisors
        self._leader_of, self._partnered, self._min_norm, self._divisor = (
            to_backend_array(each.to(self._device)) for each in constants
        )


def _as_longest_row(matrix: Tensor) -> Tensor:
    """Return the norm that a matrix would have if all its rows were as long as the longest."""
    longest: Tensor = torch.linalg.vector_norm(matrix, dim=1).max() * len(matrix) ** 0.5
    return longest
