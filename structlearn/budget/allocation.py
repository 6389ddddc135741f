"""Choose the width of each coupled set, so that a given cost keeps as much importance as possible."""

from bisect import bisect_right
from collections.abc import Sequence
from functools import partial
from itertools import permutations
from typing import Final, Protocol

import numpy as np
from numpy.typing import NDArray

from structlearn.budget.cost_model import Widths

PREFERRED_MULTIPLE: Final = 8
"""Vector units of CPUs and tensor cores of GPUs work on blocks of eight channels, or on multiples of that."""
NARROW_WIDTH: Final = 32
NARROW_MULTIPLE: Final = 4
"""The multiple below `NARROW_WIDTH`. There a block of eight is so much of a layer that it would cost accuracy."""
NARROW_PREMIUM: Final = 4
"""A set gets narrower than one block only if this is so many times the better choice: it saves hardly any time."""
TOLERANCE: Final = 0.05
"""The result should be at most this fraction below the budget."""


class Cost(Protocol):
    """What the search needs of a :class:`~structlearn.budget.cost_model.CostModel`."""

    def __call__(self, widths: Widths) -> float:
        """Return the cost with these widths."""

    def changes(self, widths: Widths, others: Widths) -> NDArray[np.float64]:
        """Return, for each set, the change of the cost if it alone had its width from `others`."""


def values_of_widths(importance: NDArray[np.float64]) -> NDArray[np.float64]:
    """Return a set's value at the widths 1, 2, ..., given the importance of its units in descending order."""
    kept = np.cumsum(importance) + np.finfo(float).tiny
    values: NDArray[np.float64] = kept[-1] * np.log(kept / kept[-1])
    return values


class Allocation:
    """A greedy search: it removes the block of units with the least importance for the cost that it saves.

    A set with the total importance T that keeps the share p of it has the value T log p. For a few units, the loss of
    value is their importance. For many it is more, because importances were measured with all other units in place.

    Widths are multiples of 8, from 256 on of 16, from 512 on of 32, and so on; a set that is not cut keeps its width.
    Finer widths are used to meet the tolerance, and for a set in which even one block costs too much.

    Args:
        cost: The cost for any widths.
        importances: For each set, the importance of its units in descending order.
        multiple: If given, widths are always multiples of this, and not finer.
        narrow_multiple: Otherwise, the multiple of widths below 32.
        grouped: For each set, whether its units are groups of channels such as heads, which are removed one by one.
    """

    def __init__(
        self,
        cost: Cost,
        importances: Sequence[NDArray[np.float64]],
        multiple: int | None,
        narrow_multiple: int = PREFERRED_MULTIPLE,
        *,
        grouped: NDArray[np.bool_] | bool = False,
    ) -> None:
        self._cost, self._narrow_multiple = cost, multiple or narrow_multiple
        self._values = [values_of_widths(each) for each in importances]
        self._grouped = np.broadcast_to(grouped, len(importances))
        self._widths = np.array([len(each) for each in importances])
        self._multiples = [multiple] if multiple else [PREFERRED_MULTIPLE, 4, 2, 1]

    def last_above(self, cost: float) -> Widths:
        """Return the last widths of the search that are not below a cost."""
        return self._shrink(cost)[0]

    def fit(self, limit: float) -> Widths:
        """Return widths whose cost is at most the limit and close to it; the smallest ones if there are none."""
        before, after = self._shrink(limit)
        # The last block may have been large. Instead of it, smaller ones of the other sets could go.
        other = self._shrink(limit, before, before != after)[1]
        options = [after, other] if self._cost(other) <= limit else [after]
        grown = [self._grow(each, limit) for each in options]
        widths = min(grown, key=self._lost_value)
        for multiple in self._multiples:
            widths = self._grow(widths, limit, multiple)
        return self._trade(widths, limit) if self._cost(widths) < (1 - TOLERANCE) * limit else widths

    def _shrink(
        self, limit: float, start: Widths | None = None, spared: NDArray[np.bool_] | None = None
    ) -> tuple[Widths, Widths]:
        """Remove blocks until the cost is at most the limit. Return the widths before and after the last block.

        Args:
            limit: The limit.
            start: The widths to start from; None: the current ones.
            spared: Sets that keep their widths. The others then go no lower than one block.
        """
        before = widths = self._widths if start is None else start
        multiple = self._per_set(self._narrow_multiple)
        finest = multiple if spared is not None else self._per_set(self._multiples[-1])
        while self._cost(widths) > limit:
            block = np.where(widths > multiple, self._block_size(widths - 1), finest)
            narrower = np.minimum(widths, np.maximum(finest, (widths - 1) // block * block))
            saved = -self._cost.changes(widths, narrower if spared is None else np.where(spared, widths, narrower))
            if not (possible := saved > 0).any():
                break
            price = self._value_between(narrower, widths) / np.where(possible, saved, 1)
            price *= np.where(narrower < multiple, NARROW_PREMIUM, 1)
            before, widths = widths, _with_width(widths, narrower, int(np.where(possible, price, np.inf).argmin()))
        return before, widths

    def _grow(self, widths: Widths, limit: float, multiple: int | None = None) -> Widths:
        """Put back the blocks with the most importance for their cost, as long as one fits under the limit.

        With a `multiple` in place of the usual blocks, stop as soon as the cost is within the tolerance.
        """
        while multiple is None or self._cost(widths) < (1 - TOLERANCE) * limit:
            block = self._per_set(multiple) if multiple else self._block_size(widths)
            wider = np.minimum(self._widths, (widths // block + 1) * block)
            added = self._cost.changes(widths, wider)
            if not (possible := (added > 0) & (self._cost(widths) + added <= limit)).any():
                break
            value = self._value_between(widths, wider) / np.where(possible, added, 1)
            widths = _with_width(widths, wider, int(np.where(possible, value, -np.inf).argmax()))
        return widths

    def _trade(self, widths: Widths, limit: float) -> Widths:
        """Widen one set by a step and narrow another, if that comes within the tolerance, where no step alone fits.

        The other keeps at least half of its units: a smaller model is better than one with a bottleneck.
        """
        steps, trades = self._per_set(self._multiples[-1]), []
        for wide, narrow in permutations(range(len(widths)), 2):
            if widths[wide] == self._widths[wide]:
                continue
            wider = _with_width(widths, np.minimum(self._widths, widths + steps), wide)
            step = int(steps[narrow])
            trial, options = partial(_with_width, wider, index=narrow), range(step, widths[narrow], step)
            options = options[len(options) // 2 :]
            if fitting := bisect_right(options, limit, key=lambda width: self._cost(trial(width))):
                trades.append(trial(options[fitting - 1]))
        close = [each for each in trades if self._cost(each) >= (1 - TOLERANCE) * limit]
        return min(close, key=self._lost_value, default=widths)

    def _block_size(self, widths: Widths) -> Widths:
        """Return the multiple for each width. That of a wide set is doubled until it has fewer than 32 blocks."""
        multiple = self._multiples[0]
        doublings = np.log2(np.maximum(1, widths // (16 * multiple))).astype(np.int64)
        return self._per_set(np.where(widths < NARROW_WIDTH, self._narrow_multiple, multiple << doublings))

    def _per_set(self, multiple: Widths | int) -> Widths:
        return np.where(self._grouped, 1, multiple)

    def _lost_value(self, widths: Widths) -> float:
        return float(self._value_between(widths, self._widths).sum())

    def _value_between(self, narrow: Widths, wide: Widths) -> NDArray[np.float64]:
        return np.array([each[b - 1] - each[a - 1] for each, a, b in zip(self._values, narrow, wide, strict=True)])


def _with_width(widths: Widths, others: Widths | int, index: int) -> Widths:
    return np.where(np.arange(len(widths)) == index, others, widths)
