"""Weigh depth against width, and keep the layers of a uniform model alike."""

import re
from collections.abc import Sequence
from math import gcd, inf
from typing import Final

import numpy as np
from numpy.typing import NDArray

from structlearn.budget.allocation import Allocation, values_of_widths
from structlearn.budget.cost_model import CostModel, Widths, widths_of
from structlearn.structure import Structure

REMOVAL_LOSS: Final = 2.0
"""A set in a removed block loses this times its total importance: as much as by keeping 14 % of it. Unlike a set in a
chain of layers, it does not take the whole signal with it."""
REMOVAL_LOSS_FROM_SCRATCH: Final = 1.0
"""Early in training, the other blocks soon take over."""


class Shapes:
    """The shapes that a model may take.

    With `uniform`, sets keep equal fractions of their units if they have equal widths or stand in the same place of
    several layers, and so do attention heads and the width that they read. A configuration such as BERT's has one
    number for each of these groups, and derives the size of a head from the width.

    Args:
        structure: The structure of the uncut model.
        uniform: Whether all layers keep one shape.

    Attributes:
        steps: For each set, the units that it loses when its group takes one step.
        grouped: For each set, whether a unit is several channels.
    """

    removal_loss: float = REMOVAL_LOSS

    def __init__(self, structure: Structure, *, uniform: bool = False) -> None:
        self._structure, self._index = structure, {name: number for number, name in enumerate(structure.widths)}
        self._blocks = {
            name: block.sets
            for name, block in structure.blocks.items()
            if not (uniform and _is_in_layer(structure, name))
        }
        self._links = _uniform_links(structure) if uniform else [[name] for name in self._index]
        self.grouped = np.array([each.is_grouped for each in structure.sets.values()])
        self._full = np.maximum(1, widths_of(structure))
        self.steps = self._full.copy()
        for link in map(self._indices, self._links):
            self.steps[link] //= gcd(*self.steps[link])

    @property
    def blocks(self) -> list[Widths]:
        """For each block that can be removed, the indices of its sets."""
        protected = self._structure.protected
        return [self._indices(sets) for name, sets in self._blocks.items() if protected.isdisjoint((name, *sets))]

    @property
    def links(self) -> list[Widths]:
        """Groups of sets, by their indices, that keep equal fractions. A set in no group keeps its width."""
        return [self._indices(names) for names in self._links if self._structure.protected.isdisjoint(names)]

    def _indices(self, names: Sequence[str]) -> Widths:
        return np.array([self._index[name] for name in names])

    def multiples(self, multiple: int) -> Widths:
        """Return the units by which each set's width changes, if channels come in this multiple."""
        found = self._full.copy()
        for link in self.links:
            found[link] = self.steps[link] * (1 if self.grouped[link].any() else multiple)
        return found

    def smallest(self, widths: Widths, multiple: int | None) -> Widths:
        """Return the smallest widths that a model with these widths can reach."""
        found = np.minimum(widths, self.multiples(multiple or 1))
        for block in self.blocks:
            found[block] = 0
        return found


def _is_in_layer(structure: Structure, block: str) -> bool:
    """Return whether a block is one of several different parts of a repeated layer, as T5's feed-forward part is."""
    parent = block.rpartition(".")[0]
    is_repeated = any(each.isdigit() for each in parent.split("."))
    return is_repeated and len({type(each) for each in structure.model.get_submodule(parent).children()}) > 1


def _uniform_links(structure: Structure) -> list[list[str]]:
    sets = structure.sets
    reads = {place.tensor: name for name, each in sets.items() for place in each.places if place.role == "in"}
    groups: list[tuple[set[object], list[str]]] = []
    for name, each in sets.items():
        keys: set[object] = {name, each.size, re.sub(r"\d+(?=\.|$)", "#", name) + "#"}
        if each.is_heads:
            keys.add(
                next((reads[one.tensor] for one in each.places if one.role == "out" and one.tensor in reads), None)
            )
        joined = [group for group in groups if group[0] & keys]
        groups = [group for group in groups if not group[0] & keys]
        groups.append((keys.union(*(one for one, _ in joined)), [*(one for _, names in joined for one in names), name]))
    return [names for keys, names in groups if None not in keys]  # heads stay if the width that they read does


class _LinkedCost:
    """The cost as a function of the steps of each group of linked sets."""

    def __init__(self, cost: CostModel, widths: Widths, links: Sequence[Widths], steps: Widths) -> None:
        self._cost, self._widths, self._steps = cost, widths, steps
        self._members = np.concatenate(links)
        self._link_of_member = np.repeat(np.arange(len(links)), [len(each) for each in links])

    def widths(self, counts: Widths) -> Widths:
        found = self._widths.copy()
        found[self._members] = counts[self._link_of_member] * self._steps[self._members]
        return found

    def __call__(self, widths: Widths) -> float:
        return self._cost(self.widths(widths))

    def changes(self, widths: Widths, others: Widths) -> NDArray[np.float64]:
        if len(self._members) == len(widths):
            return self._cost.changes(self.widths(widths), self.widths(others))[self._members]
        changed = np.where(np.eye(len(widths), dtype=bool), others, widths)
        return np.array([self(each) for each in changed]) - self(widths)


class ShapeSearch:
    """Removes blocks for as long as the best widths of the others then keep more value.

    Args:
        shapes: The shapes that the model may take.
        cost: The cost for any widths.
        importances: For each set, the importance of its units in descending order.
        multiple: As for :class:`~structlearn.budget.allocation.Allocation`.
        narrow_multiple: The same.
    """

    def __init__(
        self,
        shapes: Shapes,
        cost: CostModel,
        importances: Sequence[NDArray[np.float64]],
        multiple: int | None,
        narrow_multiple: int,
    ) -> None:
        self._shapes, self._cost, self._importances = shapes, cost, importances
        self._blocks, self._links = shapes.blocks, shapes.links
        self._multiples = multiple, narrow_multiple
        self._widths = np.array([len(each) for each in importances])
        self._values = [
            np.array([-shapes.removal_loss * each.sum(), *(values_of_widths(each) if len(each) else ())])
            for each in importances
        ]
        """For each set, the value of the widths 0, 1, ..."""

    def fit(self, limit: float) -> Widths:
        """Return widths whose cost is at most the limit and close to it; the smallest ones if there are none."""
        return self._fit(limit)[0]

    def approach(self, cost: float, limit: float) -> Widths:
        """Return widths on the way to a limit, about as costly as `cost`. At most one block is removed at a time."""
        final, removed = self._fit(limit)
        widths, steps = np.maximum(self._solve(removed[:1], cost, stays_above=True), final), self._shapes.steps
        for link in self._links:  # a block that is removed later stays like the others until then
            left = link[widths[link] > 0]
            widths[left] = (widths[left] // steps[left]).max(initial=0) * steps[left]
        return widths

    def _fit(self, limit: float) -> tuple[Widths, list[Widths]]:
        """Return the widths, and the blocks that they remove, the most dispensable first."""
        removed: list[Widths] = []
        best = self._solve(removed, limit)
        while prices := self._removal_prices(best):
            block = self._blocks[min(prices, key=prices.__getitem__)]
            other = self._solve([*removed, block], limit)
            if self._loss(best, limit) <= self._loss(other, limit) and self._cost(best) <= limit:
                break
            best, removed = other, [*removed, block]
        return best, removed

    def _removal_prices(self, widths: Widths) -> dict[int, float]:
        """Return, for each block that is left, the value that its removal loses for the cost that it saves."""
        found, cost = {}, self._cost(widths)
        for number, block in enumerate(self._blocks):
            if (saved := cost - self._cost(_without(widths, [block]))) > 0:
                found[number] = sum(self._values[each][widths[each]] - self._values[each][0] for each in block) / saved
        return found

    def _loss(self, widths: Widths, limit: float) -> float:
        value = sum(each[width] for each, width in zip(self._values, widths, strict=True))
        return -value if self._cost(widths) <= limit else inf

    def _solve(self, removed: list[Widths], limit: float, *, stays_above: bool = False) -> Widths:
        """Return the best widths without these blocks: for a limit, or the last ones above it."""
        shapes, widths = self._shapes, _without(self._widths, removed)
        links = [left for each in self._links if len(left := each[widths[each] > 0])]
        if not links:
            return widths
        cost = _LinkedCost(self._cost, widths, links, shapes.steps)
        importances = [
            np.sum([self._importances[each].reshape(-1, shapes.steps[each]).sum(1) for each in link], 0)
            for link in links
        ]
        grouped = np.array([shapes.grouped[each].any() for each in links])
        allocation = Allocation(cost, importances, *self._multiples, grouped=grouped)
        return cost.widths(allocation.last_above(limit) if stays_above else allocation.fit(limit))


def _without(widths: Widths, blocks: Sequence[Widths]) -> Widths:
    found = widths.copy()
    for block in blocks:
        found[block] = 0
    return found
