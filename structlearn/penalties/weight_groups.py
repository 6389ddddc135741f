"""Partitions of weights into groups, over many tensors at once."""

from collections.abc import Sequence
from typing import NamedTuple

import torch
from torch import Tensor

from structlearn.torch_utils.reductions import sum_except_axis, upcast


class Entries(NamedTuple):
    """The axes of a tensor along which groups are assigned. Each index covers a whole slice of the other axes."""

    axes: tuple[int, ...]
    """The axes; entries are numbered with the last axis changing fastest."""
    parts: int = 1
    """If above 1, axis 0 is first split into (parts, the rest), and `axes` refer to the split tensor."""


class Groups:
    """A partition of weights into groups, over many tensors.

    Args:
        entries: For each weight, the entries that are assigned to groups.
        index: For each weight, int64 [its entries], on the CPU: the group of each entry.
        count: Number of groups; those of sets without such weights are empty.
        sizes: [groups], float64, on the weights' device: number of weights in each group.
    """

    def __init__(self, entries: Sequence[Entries], index: Sequence[Tensor], count: int, sizes: Tensor) -> None:
        self.entries, self.count, self.sizes = list(entries), count, sizes
        self.on_host = list(index)
        self.index = [each.to(sizes.device) for each in index]
        every = torch.cat(list(index))
        self._all = every.to(sizes.device)
        self._table = _entry_table(every, count).to(sizes.device)  # made here, where nothing waits for a device

    def sums(self, tensors: Sequence[Tensor]) -> Tensor:
        """Return the sum over each group, [groups], of tensors shaped as the weights are; float32 or wider."""
        lines = torch.cat(
            [_sum_entries(upcast(tensor), entries) for tensor, entries in zip(tensors, self.entries, strict=True)]
        )
        if lines.device.type == "cpu":
            return lines.new_zeros(self.count).index_add(0, self._all, lines)
        return self.in_order(lines)

    def in_order(self, lines: Tensor) -> Tensor:
        """Return the sum over each group, [groups], of one number per entry, added in a fixed order.

        On CUDA, `index_add` is nondeterministic, so ranks that should hold equal models would drift apart.
        """
        return torch.cat([lines, lines.new_zeros(1)])[self._table].sum(1)

    def norms(self, tensors: Sequence[Tensor]) -> Tensor:
        """Return the 2-norm of each group, [groups]; differentiable, with the gradient 0 where it is 0."""
        sums = self.sums([upcast(tensor).square() for tensor in tensors])
        return torch.where(sums > 0, sums, 1.0).sqrt() * (sums > 0)

    def spread(self, values: Tensor, tensors: Sequence[Tensor]) -> list[Tensor]:
        """Return, for each tensor, its groups' values in a shape that broadcasts to the tensor's."""
        parts = values[self._all].split([len(each) for each in self.index])
        return [
            _broadcast_entries(part, entries, tensor)
            for part, entries, tensor in zip(parts, self.entries, tensors, strict=True)
        ]


def _entry_table(groups: Tensor, count: int) -> Tensor:
    """Return the entries of each group, [groups, largest group size], padded with the total number of entries."""
    order = groups.argsort(stable=True)
    lengths = groups.bincount(minlength=count)
    position = torch.arange(len(order), device=groups.device) - (lengths.cumsum(0) - lengths)[groups[order]]
    table = order.new_full((count, max(1, int(lengths.max()))), len(order))
    table[groups[order], position] = order
    return table


def _sum_entries(tensor: Tensor, entries: Entries) -> Tensor:
    if entries.parts > 1:
        tensor = tensor.unflatten(0, (entries.parts, -1))
    if len(entries.axes) == 1:
        return sum_except_axis(tensor, entries.axes[0])
    others = [axis for axis in range(tensor.dim()) if axis not in entries.axes]
    return (tensor.sum(others) if others else tensor).flatten()


def _broadcast_entries(values: Tensor, entries: Entries, tensor: Tensor) -> Tensor:
    """Return the values of the entries in a shape that broadcasts to the tensor's."""
    whole = tensor if entries.parts == 1 else tensor.unflatten(0, (entries.parts, -1))
    values = values.view([size if axis in entries.axes else 1 for axis, size in enumerate(whole.shape)])
    if entries.parts == 1:
        return values
    return values.expand(-1, whole.shape[1], *[-1] * (whole.dim() - 2)).flatten(0, 1)
