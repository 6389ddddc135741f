"""A pruning plan: the units to keep, as plain data."""

import hashlib
import json
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from numbers import Integral
from typing import Any


@dataclass(frozen=True)
class Plan:
    """The units to keep in each coupled set, in their new order.

    Ranks compare the digests of their plans to check that they prune alike. A checkpoint stores a plan, from which the
    pruned shape is rebuilt out of the original model.

    Attributes:
        keep: By set name, the indices of the units to keep, in their new order. Sets that are not named are unchanged.

    Raises:
        ValueError: an index is not an integer.
    """

    keep: Mapping[str, tuple[int, ...]] = field(default_factory=dict)

    def __post_init__(self) -> None:
        object.__setattr__(self, "keep", {name: _as_int_tuple(name, units) for name, units in self.keep.items()})

    def __bool__(self) -> bool:
        return bool(self.keep)

    @property
    def digest(self) -> str:
        """A hash of the plan, as 16 hexadecimal digits."""
        text = json.dumps({name: list(units) for name, units in sorted(self.keep.items())}, separators=(",", ":"))
        return hashlib.sha256(text.encode()).hexdigest()[:16]

    def then(self, later: Plan) -> Plan:
        """Compose two plans: return one with the effect of this plan followed by `later`."""
        keep = dict(self.keep)
        for name, units in later.keep.items():
            before = keep.get(name)
            keep[name] = tuple(units if before is None else (before[unit] for unit in units))
        return Plan(keep)

    def as_dict(self) -> dict[str, list[int]]:
        """Return plain values that JSON can hold."""
        return {name: list(units) for name, units in self.keep.items()}

    @staticmethod
    def from_dict(values: Mapping[str, Sequence[Any]]) -> Plan:
        """Return the plan from the values that :meth:`as_dict` returned.

        Raises:
            ValueError: units are not whole numbers.
        """
        return Plan({name: _as_int_tuple(name, units) for name, units in values.items()})


def _as_int_tuple(name: str, units: Iterable[Any]) -> tuple[int, ...]:
    """Return the units as a tuple of int. Raise ValueError unless they are Python or numpy integers."""
    if isinstance(units, tuple) and {int}.issuperset(map(type, units)):
        return units
    text = isinstance(units, str | bytes)
    given = units if text else tuple(units)  # an iterator can be read only once
    if text or any(not isinstance(unit, Integral) or isinstance(unit, bool) for unit in given):
        raise ValueError(f"a plan's units are whole numbers, such as (0, 2, 3); for {name} it got {units!r}")
    return tuple(int(unit) for unit in given)


def plan_between(done: Plan, wanted: Plan) -> Plan:
    """Return the plan that turns a model pruned by `done` into one pruned by `wanted`.

    Raises:
        ValueError: `wanted` keeps units that `done` has removed.
    """
    keep = {}
    for name in {**done.keep, **wanted.keep}:
        have, want = done.keep.get(name), wanted.keep.get(name)
        if have is None and want is not None:
            keep[name] = want
        elif have != want:
            if want is None or have is None or not set(want) <= set(have):
                raise ValueError(
                    f"this training has removed units of {name} that the state has; prepare the network again, as it "
                    f"was at first (a sparse one with resuming=True), then load the state"
                )
            keep[name] = tuple(have.index(unit) for unit in want)
    return Plan(keep)
