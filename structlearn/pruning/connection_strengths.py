"""Per-unit sums over weights that leave out connections to units already selected for removal."""

from collections.abc import Callable
from typing import NamedTuple

import torch
from torch import Tensor

from structlearn.penalties.penalized_layers import Side
from structlearn.structure import Place, Structure
from structlearn.torch_utils.reductions import sum_except_axis, upcast


class Strengths(NamedTuple):
    """Strengths of the units of one set, each [units]."""

    sums: Tensor
    """Sum over all weights of each unit; float32 or wider."""
    counts: Tensor
    """Number of these weights; int64."""


class JudgedSets:
    """The surviving units of the sets judged so far. Each plan uses a new instance.

    Args:
        structure: Structure of the model.
    """

    def __init__(self, structure: Structure) -> None:
        self._structure, self._tensors = structure, structure.tensors()
        self._stays: dict[str, Tensor] = {}
        self._cache: dict[tuple[str, int], Strengths] = {}
        self._places: dict[str, list[tuple[str, Place]]] = {}
        for name, coupled in structure.sets.items():
            for place in coupled.places:
                self._places.setdefault(place.tensor, []).append((name, place))

    def add(self, name: str, stays: Tensor) -> None:
        """Record which units of the set `name` survive; `stays` is [units], bool."""
        self._stays[name] = stays

    def strengths(self, name: str, side: Side, magnitude: Callable[[str, Tensor], Tensor]) -> Strengths:
        """Return sums over the weights of each unit, without weights from and to units that are cut.

        Args:
            name: Name of the set.
            side: "in": outgoing weights; "out": incoming ones. Biases do not count.
            magnitude: Takes a tensor's name and value (half precision as float32), and returns the values to sum, in
                the same shape. It must be the same in all calls.
        """
        size = self._structure.sets[name].size
        some = next(iter(self._tensors.values()))
        sums = some.new_zeros(size + 1, dtype=torch.float32)  # the last entry collects other sets' units
        counts = some.new_zeros(size + 1, dtype=torch.int64)
        for place in self._structure.sets[name].places:
            if place.role == side and self._tensors[place.tensor].dim() > 1:
                line = self._axis_strengths(place.tensor, place.axis, magnitude)
                units = place.units.remainder(size + 1)
                sums = sums + line.sums.new_zeros(size + 1).index_add_(0, units, line.sums)  # the wider type of both
                counts.index_add_(0, units, line.counts)
        return Strengths(sums[:-1], counts[:-1])

    def _axis_strengths(self, name: str, axis: int, magnitude: Callable[[str, Tensor], Tensor]) -> Strengths:
        """Return the sums for each entry of an axis, and cache them: many concatenated sets may need one tensor."""
        if (name, axis) not in self._cache:
            tensor = upcast(self._tensors[name])
            values, present = magnitude(name, tensor), tensor.new_ones([1] * tensor.dim(), dtype=torch.int64)
            for other, place in self._places[name]:
                if place.axis != axis and other in self._stays:
                    mask = self._stays[other][place.units] | (place.units < 0)
                    mask = mask.view([-1 if each == place.axis else 1 for each in range(tensor.dim())])
                    values, present = values * mask, present * mask
            sums = sum_except_axis(values, axis)
            counts = present.sum() * (tensor.numel() // (present.numel() * len(sums)))
            self._cache[name, axis] = Strengths(sums, counts.expand(len(sums)))
        return self._cache[name, axis]
