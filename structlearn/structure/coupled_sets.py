"""Coupled sets (dependency groups): which entries of which tensors must be pruned together."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import TYPE_CHECKING

import numpy as np
import torch
from torch import Tensor

from structlearn.structure.label_union_find import FIRST_FREE_LABEL, Labels

if TYPE_CHECKING:
    from structlearn.structure.channel_tracing import TraceResult
    from structlearn.structure.label_tracker import Role, Trait


@dataclass
class Place:
    """An axis of a parameter or buffer in which the units of a coupled set have entries.

    Attributes:
        tensor: The tensor's name in the model.
        axis: The axis.
        role: "out": the tensor produces the units (the rows of a weight, a bias). "in": it consumes them (the columns
            of the next weight); a unit has no effect if these entries are zero. "along": it acts on each unit in
            between (a normalization's scale and running mean, a switch, a depthwise filter).
        units: [length of the axis], int64: the index of the unit that each entry belongs to, or -1 if the entry is not
            in this set.
    """

    tensor: str
    axis: int
    role: Role
    units: Tensor


@dataclass
class Coupled:
    """A dependency group: units with entries in the same axes of the same tensors, pruned from all of them at once.

    Attributes:
        name: The first layer that produces the units.
        size: The number of units.
        places: The tensor axes that hold the units, in the order of the forward pass.
        traits: What sets the units apart from plain channels.
    """

    name: str
    size: int
    places: list[Place] = field(default_factory=list)
    traits: frozenset[Trait] = frozenset()

    @property
    def is_heads(self) -> bool:
        """Whether the units are attention heads. With grouped queries, a unit is a key with all its queries."""
        return "attention" in self.traits

    @property
    def is_normalized(self) -> bool:
        """Whether a normalization takes statistics across the units, so that even unused ones affect the output."""
        return "normalized" in self.traits

    @property
    def is_grouped(self) -> bool:
        """Whether each unit is a group of channels, such as a head."""
        return not self.traits.isdisjoint({"attention", "grouped", "norm_groups"})


@dataclass
class Axis:
    """One axis of one tensor, with the unit of each entry. Units are numbered across all sets; -1 is never pruned."""

    tensor: str
    axis: int
    role: Role
    units: Labels


def resolve_coupled_sets(traced: TraceResult) -> tuple[list[Axis], dict[str, range]]:
    """Number the units. Return all prunable axes in the order of the forward pass, and the unit range of each set.

    Units belong to one set if they have the same number of entries in the same axes. That is enough to permute them
    within the set, or to prune any of them.
    """
    order = {key: position for position, key in enumerate(traced.roles)}
    keys = [(name, axis) for name, axes in traced.labels.items() for axis in axes]
    keys.sort(key=lambda key: order.get(key, len(order)))
    if not keys:
        return [], {}
    seen: dict[bytes, int] = {}  # a layer's weight, bias and normalization have equal classes, and share one array
    kinds = [seen.setdefault(traced.same.find(traced.labels[name][axis]).tobytes(), len(seen)) for name, axis in keys]
    roots = [np.frombuffer(each, np.int64) for each in seen]
    lengths = [len(each) for each in roots]
    found, first, inverse = np.unique(np.concatenate(roots), return_index=True, return_inverse=True)
    rng = np.random.default_rng(0)
    marks = np.repeat(rng.integers(1, 2**63, len(roots), np.uint64), lengths)
    signature = np.zeros(len(found), np.uint64)
    np.add.at(signature, inverse, marks)  # a sum of random numbers: two sums are equal only if their terms are
    signature[found < FIRST_FREE_LABEL] = 0
    _, members = np.unique(signature, return_inverse=True)
    since = np.full(members.max() + 1, len(inverse))
    np.minimum.at(since, members, first)
    ranked = np.lexsort(
        (first, since[members])
    )  # sets as the forward pass meets them; units as the first axis has them
    ranked = ranked[found[ranked] >= FIRST_FREE_LABEL]
    numbers = np.full(len(found), -1)
    numbers[ranked] = np.arange(len(ranked))
    units = np.split(numbers[inverse], np.cumsum(lengths)[:-1])
    free = [(each >= 0).any() for each in units]
    axes = [
        Axis(*key, traced.roles.get(key, "along"), units[kind])
        for key, kind in zip(keys, kinds, strict=True)
        if free[kind]
    ]
    return axes, _name_sets(axes, members[ranked])


def _name_sets(axes: list[Axis], members: Labels) -> dict[str, range]:
    """Return the unit range of each set, named after the first layer that produces one of its units."""
    starts = np.flatnonzero(np.diff(members, prepend=-1)) if len(members) else np.array([], np.int64)
    ends = [*starts[1:], len(members)][: len(starts)]
    producer = [""] * len(starts)
    held: dict[int, Labels] = {}
    for each in sorted(axes, key=lambda axis: axis.role != "out"):
        if id(each.units) not in held:
            held[id(each.units)] = _sets_on_axis(each.units, starts)
        for set_index in held[id(each.units)]:
            producer[set_index] = producer[set_index] or each.tensor.rpartition(".")[0] or each.tensor
    found: dict[str, range] = {}
    for name, start, end in zip(producer, starts, ends, strict=True):
        count = sum(other.partition("/")[0] == name for other in found)
        found[f"{name}/{count}" if count else name] = range(int(start), int(end))
    return found


def build_coupled_sets(axes: list[Axis], sets: dict[str, range], device: torch.device) -> dict[str, Coupled]:
    """Build the public :class:`Coupled` objects. Places with equal units share one index tensor."""
    found = {name: Coupled(name, len(numbers)) for name, numbers in sets.items()}
    names = list(sets)
    starts = np.array([numbers.start for numbers in sets.values()])
    sizes = np.array([len(numbers) for numbers in sets.values()])
    held: dict[int, list[tuple[Coupled, Tensor]]] = {}
    for each in axes:
        if id(each.units) not in held:
            present = _sets_on_axis(each.units, starts)
            rows = _units_within_sets(each.units, starts[present], sizes[present])
            held[id(each.units)] = [
                (found[names[at]], torch.from_numpy(row).to(device))
                for at, row in zip(present.tolist(), rows, strict=True)
            ]
        for owner, units in held[id(each.units)]:
            owner.places.append(Place(each.tensor, each.axis, each.role, units))
    return found


def _units_within_sets(units: Labels, starts: Labels, sizes: Labels) -> Labels:
    """Renumber units from the start of each set, [sets, entries]; units of other sets become -1."""
    local = units - starts[:, None]
    local[(local < 0) | (local >= sizes[:, None])] = -1
    return local


def _sets_on_axis(units: Labels, starts: Labels) -> Labels:
    """Return the sorted indices of the sets that have entries in an axis."""
    present = np.zeros(len(starts) + 1, bool)
    present[np.searchsorted(starts, units[units >= 0], side="right") - 1] = True
    return np.flatnonzero(present)
