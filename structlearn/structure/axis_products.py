"""Decide which factor of a reshaped axis is pruned: the heads, and not the channels within each.

That is known only after the whole forward pass, which fixes most factors. Attention multiplies the channels of a head
with each other, and the three parts of a fused projection are selected by their numbers.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

import numpy as np

from structlearn.structure.label_union_find import FIRST_FREE_LABEL

if TYPE_CHECKING:
    from structlearn.structure.label_tracker import AxisProduct, LabelTracker

_REASON: Final = "they are split into several axes"


def resolve_products(tracker: LabelTracker) -> None:
    """Unite the labels of each product with those of one factor, and fix the other factors.

    Products that have no choice go first. Otherwise the outermost factor is taken, and one that only repeats a value
    last.
    """
    waiting = list(tracker.products)
    while waiting:
        undecided = []
        for product in waiting:
            if len(options := _prunable_factors(tracker, product)) > 1:
                undecided.append(product)
            else:
                _choose(tracker, product, options[0] if options else None)
        if len(undecided) == len(waiting):
            product = undecided.pop(0)
            options = _prunable_factors(tracker, product)
            _choose(tracker, product, min(options, key=lambda axis: tracker.is_repetition(product.factors[axis])))
        waiting = undecided


def _prunable_factors(tracker: LabelTracker, product: AxisProduct) -> list[int]:
    grid = tracker.same.find(product.grid)
    if grid.min() < FIRST_FREE_LABEL:
        return []
    found = []
    for axis, labels in enumerate(product.factors):
        if labels is not None and (units := tracker.same.find(labels)).min() >= FIRST_FREE_LABEL:
            lines = np.moveaxis(grid, axis, 0)
            if units.min() < units.max() and (lines != lines[:1]).any():
                found.append(axis)
    return found


def _choose(tracker: LabelTracker, product: AxisProduct, chosen: int | None) -> None:
    if chosen is None:
        fixed = tracker.same.find(product.grid).min()  # keep the reason of an axis that is already fixed
        why = tracker.why[fixed] if fixed < FIRST_FREE_LABEL else _REASON
        tracker.tie([product.grid.reshape(-1), *product.factors], why)
        return
    for axis, labels in enumerate(product.factors):
        if axis != chosen:
            tracker.tie([labels], _REASON)
        elif labels is not None:
            tracker.same.unite(np.moveaxis(product.grid, axis, 0).reshape(len(labels), -1), labels[:, None])
