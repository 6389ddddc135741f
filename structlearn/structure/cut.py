"""A pruning plan translated into indices for every tensor that it changes."""

from collections.abc import Iterable, Mapping
from functools import partial

import numpy as np
import torch
from torch import Tensor, nn

from structlearn.structure.coupled_sets import Axis
from structlearn.structure.label_tracker import Labels
from structlearn.structure.plan import Plan
from structlearn.structure.recurrent_state.state_tracing import TracedState
from structlearn.structure.residual_blocks import Block
from structlearn.structure.size_attributes import SizeAttribute
from structlearn.torch_utils.lazy_weights import LazyWeight
from structlearn.torch_utils.shards import full_tensor, is_sharded, shard_like


class Cut:
    """A plan as tensor indices: which entries of which axes are kept, and in which order.

    Args:
        plan: The plan.
        version: Number of cuts so far, including this one.
        axes: All prunable axes, before the cut.
        sets: The unit range of each set, before the cut.
        parameters: The model's parameters by name.
        attributes: The integer attributes of modules that follow the width of a set.
        states: The recurrent states among the arguments of modules.
        blocks: The blocks that are removed, by name.
        emptied: The parameters and buffers of these blocks, by name.
    """

    def __init__(
        self,
        plan: Plan,
        version: int,
        axes: list[Axis],
        sets: dict[str, range],
        parameters: Mapping[str, nn.Parameter],
        *,
        attributes: Iterable[SizeAttribute] = (),
        states: Iterable[TracedState] = (),
        blocks: Mapping[str, Block] | None = None,
        emptied: Mapping[str, Tensor] | None = None,
    ) -> None:
        self.plan, self.version, self.blocks = plan, version, blocks or {}
        self.states = list(states)
        self.attributes = {
            each: each.per_unit * len(plan.keep[each.follows]) for each in attributes if each.follows in plan.keep
        }
        """The new value of each attribute that changes."""
        self.name_of = {parameter: name for name, parameter in parameters.items()}
        """The name of each parameter."""
        self.factors: dict[str, Tensor] = {}
        """Factors applied to tensors after the cut, if a pruner has rescaled them (ScaLa's sigmas)."""
        self.lengths = {(each.tensor, each.axis): len(each.units) for each in axes}
        """The length of each prunable axis before the cut, by (tensor name, axis)."""
        self.along = {each.tensor for each in axes if each.axis == 0 and each.role == "along"}
        """Names of tensors whose first axis has the role "along", such as depthwise filters."""
        count = max((numbers.stop for numbers in sets.values()), default=0)
        source = np.arange(count)  # for each old position: the unit now there, or -1 if the position is gone
        for name, units in plan.keep.items():
            start = sets[name].start
            source[start : start + len(units)] = start + np.array(units, np.int64)
            source[start + len(units) : sets[name].stop] = -1
        number = np.cumsum(source >= 0) - 1  # the new index of each remaining position
        self._index: dict[str, dict[int, Tensor]] = {}
        self._device_indices: dict[torch.device, dict[int, Tensor]] = {}
        self.units: list[Labels] = []
        """For each axis, the units of its entries after the cut."""
        seen: dict[bytes, tuple[Tensor | None, Labels]] = {}
        for each in axes:
            key = each.units.tobytes()
            if key not in seen:
                seen[key] = _gather_index(each.units, source, number)
            index, now = seen[key]
            self.units.append(now)
            if index is not None:
                self._index.setdefault(each.tensor, {})[each.axis] = index
        # Axes of length one are emptied, too. Otherwise shapes would depend on earlier cuts, which a resume joins.
        self._emptied = {name: each.dim() for name, each in (emptied or {}).items() if each.dim()}
        for name, dim in self._emptied.items():
            self._index[name] = dict.fromkeys(range(dim), torch.arange(0, device="cpu"))

    @property
    def names(self) -> list[str]:
        """Names of the parameters and buffers that change."""
        return list(self._index)

    def kept_entries(self, name: str, axis: int) -> Tensor | None:
        """Return the old indices of the entries that remain on an axis of a tensor; None if the axis is unchanged."""
        return self._index.get(name, {}).get(axis)

    def select(self, name: str, value: Tensor) -> Tensor:
        """Prune `value` like the tensor `name`, whose old shape it has: momentum, a mask, a center variable.

        `value` may also broadcast to that shape; its axes of length one are left alone. The result is a new tensor in
        the same memory format, or `value` itself if nothing changes. A sharded one is gathered, and split again.
        """
        if is_sharded(value) and name in self._index:
            return shard_like(self.select(name, full_tensor(value)), value)
        if name in self._emptied:
            return value.new_empty([0] * value.dim()) if value.dim() else value
        indices = {axis: index for axis, index in self._index.get(name, {}).items() if value.shape[axis] > 1}
        if not indices:
            return value
        if isinstance(value, LazyWeight) and value.can_defer:
            return value.selected(partial(_select_entries, indices), keeps_rows=0 not in indices)
        if not value.is_cpu:
            indices = {axis: self._index_on_device(index, value.device) for axis, index in indices.items()}
        return _select_entries(indices, value)

    def carry(self, name: str, value: Tensor) -> Tensor:
        """Prune and rescale `value`, an older version of the tensor `name`: a message, an average, a center variable.

        This is :meth:`select`, followed by any rescaling that the tensor itself got after the cut. Use :meth:`select`
        for momentum and the like, which are not on the tensor's scale.
        """
        selected = self.select(name, value)
        factor = self.factors.get(name)
        return selected if factor is None else selected * factor.to(selected)

    def _index_on_device(self, index: Tensor, device: torch.device) -> Tensor:
        there = self._device_indices.setdefault(device, {})
        if id(index) not in there:
            there[id(index)] = index.to(device)
        return there[id(index)]


def _select_entries(indices: Mapping[int, Tensor], value: Tensor) -> Tensor:
    """Return these entries of each axis, in the same memory format. The axis that shrinks most comes first."""
    shape = value.shape
    last = {4: torch.channels_last, 5: torch.channels_last_3d}.get(len(shape), torch.contiguous_format)
    keeps = not value.is_contiguous() and value.is_contiguous(memory_format=last)
    for axis in sorted(indices, key=lambda axis: indices[axis].numel() / shape[axis]):
        value = value.index_select(axis, indices[axis].to(value.device))
    return value.contiguous(memory_format=last) if keeps else value


def _gather_index(units: Labels, source: Labels, number: Labels) -> tuple[Tensor | None, Labels]:
    """Return the index of the entries kept on an axis, and their new units. The index is None if nothing changes.

    A unit may have several entries (a flattened channel; both halves after MaxMin). Each entry moves to the position of
    the corresponding entry of the unit that it replaces.
    """
    inside = units >= 0
    coming = np.where(inside, source[units], -1)
    stays = ~inside | (coming >= 0)
    order = np.argsort(units, kind="stable")
    ranked = units[order]
    nth = np.empty(len(units), np.int64)
    nth[order] = np.arange(len(units)) - np.searchsorted(ranked, ranked)
    taken = np.arange(len(units))
    moved = inside & stays
    taken[moved] = order[np.searchsorted(ranked, coming[moved]) + nth[moved]]
    index = taken[stays]
    now = np.where(inside, number[units], -1)[stays]
    if len(index) == len(units) and (index == np.arange(len(units))).all():
        return None, now
    return torch.from_numpy(index), now
