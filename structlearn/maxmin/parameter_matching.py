"""Scale all widths by one factor to match a given number of parameters."""

from collections.abc import Iterable, Mapping
from math import prod

import numpy as np

from structlearn.structure import Plan, Structure

BISECTION_STEPS = 60


class ParameterCounter:
    """Counts the parameters that a model would have if its coupled sets had other sizes."""

    def __init__(self, structure: Structure) -> None:
        self._shapes = {name: list(each.shape) for name, each in structure.model.named_parameters()}
        self._entries: dict[str, list[tuple[str, int, list[int]]]] = {}
        for name, coupled in structure.sets.items():
            for place in coupled.places:
                if place.tensor in self._shapes:
                    units = place.units.cpu().numpy()
                    each = np.bincount(units[units >= 0], minlength=coupled.size)
                    known = self._entries.setdefault(place.tensor, [])
                    known.append((name, place.axis, [0, *np.cumsum(each).tolist()]))

    def __call__(self, sizes: Mapping[str, int]) -> int:
        """Return the number for the first `sizes[name]` units of each set."""
        total = 0
        for name, shape in self._shapes.items():
            left = list(shape)
            for owner, axis, entries in self._entries.get(name, []):
                left[axis] -= entries[-1] - entries[sizes[owner]]
            total += prod(left)
        return total


def match_parameter_count(structure: Structure, parameters: int, hold: Iterable[str]) -> tuple[Plan, float]:
    """Return a plan that brings a model near a number of parameters, and the factor on all widths.

    Each set keeps this fraction of its units, rounded down or up, and at least one. At first all sizes are rounded
    down. Then sets are rounded the other way if that brings the number nearer, those with the most parameters per unit
    first, until no change helps. So the difference that is left is at most half of the parameters of one unit in some
    set.

    Args:
        structure: The model's structure.
        parameters: The number of parameters to reach.
        hold: Sets that stay as they are, or layers whose units stay.

    Raises:
        ValueError: there is no such set, or the model is too large with one unit in each of the others.
    """
    full, count = structure.widths, ParameterCounter(structure)
    held = _held_sets(structure, hold)

    def rounded(factor: float) -> dict[str, int]:
        return {name: size if name in held else max(1, int(factor * size)) for name, size in full.items()}

    if count(full) <= parameters:
        return Plan(), 1.0
    if (least := count(rounded(0.0))) > parameters:
        kept = f" besides {', '.join(sorted(held))}, which are held," if held else ""
        raise ValueError(
            f"with MaxMin the network cannot have {parameters} parameters: with one unit in each hidden layer{kept} it "
            f"has {least}; hold fewer layers, or take keep='width'"
        )
    low, high = 0.0, 1.0
    for _ in range(BISECTION_STEPS):
        middle = (low + high) / 2
        low, high = (middle, high) if count(rounded(middle)) <= parameters else (low, middle)
    sizes = rounded(low)
    now = count(sizes)
    least_sizes = dict(sizes)
    worth = {name: count({**sizes, name: size + 1}) - now for name, size in sizes.items() if size < full[name]}
    order = sorted(worth.keys() - held, key=lambda each: -worth[each])
    nearer = True
    while nearer:
        nearer = False
        for name in order:
            other = {**sizes, name: 2 * least_sizes[name] + 1 - sizes[name]}  # up if it is down, down if it is up
            if abs(count(other) - parameters) < abs(now - parameters):
                sizes, now, nearer = other, count(other), True
    return Plan({name: tuple(range(size)) for name, size in sizes.items() if size < full[name]}), low


def _held_sets(structure: Structure, hold: Iterable[str]) -> set[str]:
    """Return the names of the sets that `hold` stands for."""
    held = set()
    for name in hold:
        found = {
            each.name
            for each in structure.sets.values()
            if name == each.name or any(p.role == "out" and p.tensor.rpartition(".")[0] == name for p in each.places)
        }
        if not found:
            raise ValueError(
                f"hold: no hidden layer {name!r} has units that could be cut; use some of: "
                f"{', '.join(structure.widths)}"
            )
        held |= found
    return held
