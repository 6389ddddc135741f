"""Integer labels for the entries of tensor axes, and a union-find that merges the labels of one unit."""

from __future__ import annotations

from typing import Any, Final

import numpy as np

Labels = np.ndarray[Any, np.dtype[np.int64]]
"""One number for each entry of an axis."""

FIRST_FREE_LABEL: Final = 256
"""Labels below this value mark entries that are never pruned, with one label for each reason. Any label united with one
of them is never pruned either.
"""


class LabelUnionFind:
    """A union-find over labels that works on whole arrays; the smallest label of a class represents it."""

    def __init__(self) -> None:
        self._parent = np.arange(FIRST_FREE_LABEL, dtype=np.int64)
        self._count = FIRST_FREE_LABEL

    def __len__(self) -> int:
        return self._count

    def fresh(self, count: int) -> Labels:
        """Return `count` new labels."""
        start = self._count
        self._count += count
        if self._count > len(self._parent):
            bigger = np.arange(max(self._count, 2 * len(self._parent)), dtype=np.int64)
            bigger[: len(self._parent)] = self._parent
            self._parent = bigger
        return np.arange(start, self._count)

    def unite(self, one: Labels, other: Labels) -> None:
        """Unite the labels of `one` and `other` pairwise, with broadcasting.

        Two fixed labels (below `FIRST_FREE_LABEL`) are not merged, so each keeps its reason.
        """
        left, right = one, other
        while True:
            left, right = self.find(left), self.find(right)
            low, high = np.minimum(left, right), np.maximum(left, right)
            apart = (low != high) & (high >= FIRST_FREE_LABEL)
            left, right = low[apart], high[apart]
            self._parent[right] = left
            if _arrays_equal(self._parent[right], left):
                return
            np.minimum.at(self._parent, right, left)  # a class has several partners: the smallest comes first

    def find(self, labels: Labels) -> Labels:
        """Return, for each label, the one that represents its class."""
        found = self._parent[labels]
        while not _arrays_equal(further := self._parent[found], found):
            self._parent[labels] = found = further
        return found


def _arrays_equal(one: Labels, other: Labels) -> bool:
    """Return whether two arrays of one shape are equal. For a few hundred labels this beats numpy's comparison."""
    return one.tobytes() == other.tobytes()
