"""The weights that read each unit. Scaling them is the same as scaling the unit's output, and needs no hook."""

from collections.abc import Container
from typing import NamedTuple

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor
from torch.nn import functional

from structlearn.structure import Structure
from structlearn.torch_utils.reductions import sum_except_axis, upcast
from structlearn.torch_utils.shards import full_tensor, local_shard, part_for


class GroupSums:
    """Sums the entries of a vector by group.

    On CUDA, `index_add_` sums repeated indices in no fixed order, so ranks with equal gradients would drift apart.

    Args:
        groups: The group of each entry; -1 for none.
        device: The device of the vectors.
    """

    def __init__(self, groups: NDArray[np.int64], device: torch.device) -> None:
        order = np.argsort(groups, kind="stable")[np.count_nonzero(groups < 0) :]
        present, counts = np.unique(groups[order], return_counts=True)
        entries = np.full((len(present), counts.max(initial=0)), len(groups))  # this index is that of an appended zero
        entries[np.arange(entries.shape[1]) < counts[:, None]] = order
        self._present = torch.from_numpy(present).to(device)
        self._entries = torch.from_numpy(entries).to(device)

    def add_to(self, sums: Tensor, values: Tensor) -> Tensor:
        """Add the values of each group to its entry of `sums`, and return these."""
        return sums.index_add_(0, self._present, functional.pad(values, (0, 1))[self._entries].sum(1))


class _Reader(NamedTuple):
    weight: Tensor
    axis: int
    units: Tensor
    """The unit of each entry of the axis; -1 for one that is never cut."""
    by_unit: GroupSums


class OutgoingWeights:
    """The outgoing weights of all units of a model, until its next cut."""

    def __init__(self, structure: Structure, device: torch.device) -> None:
        self._count, self._device = sum(structure.widths.values()), device
        parameters = dict(structure.model.named_parameters())
        self._readers = []
        for axis in structure.axes:
            if axis.role == "in" and axis.tensor in parameters:
                units = torch.tensor(axis.units, device=device)
                self._readers.append(_Reader(parameters[axis.tensor], axis.axis, units, GroupSums(axis.units, device)))

    @torch.no_grad()
    def slopes(self) -> Tensor:
        """Return the gradient of a factor on each unit's output: the sum of weight times gradient."""
        slopes = torch.zeros(self._count, device=self._device)
        for weight, axis, _, by_unit in self._readers:
            if weight.grad is not None:
                products = upcast(weight) * weight.grad.to_dense().conj()
                by_unit.add_to(slopes, full_tensor(sum_except_axis(products.real, axis)).to(slopes))
        return slopes

    @torch.no_grad()
    def scale(self, factors: Tensor, trained: Container[Tensor]) -> None:
        """Multiply each unit's outgoing weights by its factor, as far as they are trained."""
        factors = functional.pad(factors, (0, 1), value=1.0)
        for weight, axis, units, _ in self._readers:
            if weight in trained and weight.numel():
                own = factors[units] if axis else part_for(weight, factors[units])  # shards are rows
                local_shard(weight).movedim(axis, -1).mul_(own.to(weight.device))
