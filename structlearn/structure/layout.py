"""`Layout`: the coupled sets that follow from a traced pass, with what is known about each."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

import numpy as np

from structlearn.structure.coupled_sets import resolve_coupled_sets

if TYPE_CHECKING:
    from collections.abc import Collection, Iterable

    from structlearn.arguments.sizes import UnitKind
    from structlearn.structure.channel_tracing import TraceResult
    from structlearn.structure.label_tracker import Trait
    from structlearn.structure.label_union_find import Labels

_KIND_OF_TRAIT: Final[dict[Trait, UnitKind]] = {"attention": "heads", "normalized": "width", "norm_groups": "width"}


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
        self.traits: dict[str, dict[Trait, str]] = {name: {} for name in self.sets}
        for note in traced.notes:
            for name in self.sets_of(note.labels):
                self.traits[name].setdefault(note.trait, note.why)

    def units_of(self, labels: Labels) -> Labels:
        """Return the unit of each label; -1 for one that is never pruned."""
        return self._unit_of_root[self.traced.same.find(labels)]

    def sets_of(self, labels: Labels) -> list[str]:
        """Return the sets that have units among these labels."""
        return self._sets_with(self.units_of(labels))

    def _sets_with(self, units: Labels) -> list[str]:
        return [self._names[each] for each in np.flatnonzero(np.bincount(self._set_of_unit[units[units >= 0]]))]

    def labels_of(self, name: str) -> Labels:
        """Return a label for each unit of a set."""
        return self._label_of_unit[self.sets[name].start : self.sets[name].stop]

    def only(self, kinds: Collection[UnitKind]) -> Layout:
        """Fix the sets of other kinds, and those with traits that cannot be pruned after all. Return what is left.

        With "channels" alone, no set with any trait is left, as in the runs that began with an earlier release.
        """
        positional = {name for labels in self.traced.positional for name in self.sets_of(labels)}
        made = {name for each in self.axes if each.role != "in" for name in self._sets_with(each.units)}
        reasons, is_plain = {}, set(kinds) == {"channels"}
        for name, traits in self.traits.items():
            if traits and name in positional:
                reasons[name] = "they meet values that depend on their position"
            elif "sliced" in traits and "attention" not in traits:
                reasons[name] = traits["sliced"]
            elif traits and name not in made:  # copies of the input
                reasons[name] = "it meets an axis of the input"
            elif not kinds_of(traits) <= set(kinds) or (traits and (is_plain or len(self.sets[name]) == 1)):
                reasons[name] = next(iter(traits.values()), "they are channels, which units does not name")
        for name, why in reasons.items():
            self.traced.fix(self.labels_of(name), why)
        return Layout(self.traced) if reasons else self
