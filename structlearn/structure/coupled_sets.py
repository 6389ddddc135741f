"""Coupled sets (dependency groups): which entries of which tensors must be pruned together.

A :class:`Layout` has the sets that follow from a traced pass, with what is known about each.
"""

from collections import Counter
from collections.abc import Collection, Iterable
from dataclasses import dataclass, field
from typing import Final

import numpy as np
import torch
from torch import Tensor

from structlearn.arguments.sizes import UnitKind
from structlearn.structure.channel_tracing import TraceResult
from structlearn.structure.label_tracker import FIRST_FREE_LABEL, Labels, Role, Trait
from structlearn.structure.reasons import Reason

_KIND_OF_TRAIT: Final[dict[Trait, UnitKind]] = {
    "attention": "heads",
    "normalized": "width",
    "norm_groups": "width",
    "extended": "width",
}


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
    extended = np.zeros(len(traced.same), bool)
    for note in traced.notes:
        if note.trait == "extended":
            extended[traced.same.find(note.labels)] = True
    return axes, _name_sets(axes, members[ranked], extended[found[ranked]].tolist())


def _name_sets(axes: list[Axis], members: Labels, is_extended: list[bool]) -> dict[str, range]:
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
    # Extended sets are numbered last, so that the others keep the names that they have in stored plans.
    names, counts = list(producer), Counter[str]()
    for index in sorted(range(len(starts)), key=lambda index: is_extended[starts[index]]):
        if counts[producer[index]]:
            names[index] += f"/{counts[producer[index]]}"
        counts[producer[index]] += 1
    return {name: range(int(start), int(end)) for name, start, end in zip(names, starts, ends, strict=True)}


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


def kinds_of(traits: Iterable[Trait]) -> set[UnitKind]:
    """Return the kinds of a set with these traits. Heads that are coupled with the width have both."""
    return {_KIND_OF_TRAIT[each] for each in traits if each in _KIND_OF_TRAIT} or {"channels"}


class Layout:
    """The sets of a traced pass, as its labels are united now.

    Attributes:
        axes: All prunable axes.
        sets: The range of each set's units.
        traits: What sets each set's units apart from plain channels.
        tensors: The names of each set's tensors.
        entries: For each set, the numbers of entries that a unit has on its axes.
    """

    def __init__(self, traced: TraceResult) -> None:
        self.traced = traced
        self.axes, self.sets = resolve_coupled_sets(traced)
        self._names = list(self.sets)
        self._set_of_unit = np.repeat(np.arange(len(self.sets)), [len(each) for each in self.sets.values()])
        self._unit_of_root = np.full(len(traced.same), -1)
        self._label_of_unit = np.zeros(len(self._set_of_unit), np.int64)
        self.tensors: dict[str, set[str]] = {name: set() for name in self.sets}
        self.entries: dict[str, set[int]] = {name: set() for name in self.sets}
        for axis in self.axes:
            roots, free = traced.same.find(traced.labels[axis.tensor][axis.axis]), axis.units >= 0
            self._unit_of_root[roots], self._label_of_unit[axis.units[free]] = axis.units, roots[free]
            counts = np.bincount(self._set_of_unit[axis.units[free]])
            for number in np.flatnonzero(counts):
                name = self._names[number]
                self.tensors[name].add(axis.tensor)
                self.entries[name].add(int(counts[number]) // len(self.sets[name]))
        self.traits: dict[str, dict[Trait, Reason]] = {name: {} for name in self.sets}
        for note in traced.notes:
            for name in self.sets_of(note.labels):
                self.traits[name].setdefault(note.trait, note.why)

    def units_of(self, labels: Labels) -> Labels:
        """Return the unit of each label; -1 for one that is never pruned."""
        units: Labels = self._unit_of_root[self.traced.same.find(labels)]
        return units

    def sets_of(self, labels: Labels) -> list[str]:
        """Return the sets that have units among these labels."""
        return self._sets_with(self.units_of(labels))

    def _sets_with(self, units: Labels) -> list[str]:
        return [self._names[each] for each in np.flatnonzero(np.bincount(self._set_of_unit[units[units >= 0]]))]

    def labels_of(self, name: str) -> Labels:
        """Return a label for each unit of a set."""
        return self._label_of_unit[self.sets[name].start : self.sets[name].stop]

    def positional_reasons(self) -> dict[str, Reason]:
        """Return the sets that meet values which depend on their positions, each with the first such place."""
        return {name: why for labels, why in reversed(self.traced.positional) for name in self.sets_of(labels)}

    def only(self, kinds: Collection[UnitKind]) -> Layout:
        """Fix the sets of other kinds, and those with traits that cannot be pruned after all. Return what is left.

        With "channels" alone, no set with any trait is left. Stored plans rely on that.
        """
        positional = self.positional_reasons()
        made = {name for each in self.axes if each.role != "in" for name in self._sets_with(each.units)}
        reasons, is_plain = {}, set(kinds) == {"channels"}
        for name, traits in self.traits.items():
            if traits and name in positional:
                reasons[name] = positional[name]
            elif "sliced" in traits and "attention" not in traits:
                reasons[name] = traits["sliced"]
            elif traits and name not in made:  # copies of the input
                reasons[name] = Reason("it meets an axis of the input")
            elif "extended" in traits and "width" not in kinds:
                reasons[name] = traits["extended"]
            elif not kinds_of(traits) <= set(kinds) or (traits and (is_plain or len(self.sets[name]) == 1)):
                reasons[name] = next(iter(traits.values()), Reason("they are channels, which units does not name"))
        for name, why in reasons.items():
            self.traced.fix(self.labels_of(name), why)
        return Layout(self.traced) if reasons else self
