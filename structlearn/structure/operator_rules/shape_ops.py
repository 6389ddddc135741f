"""Rules for operators that permute, merge, split, or concatenate axes.

:func:`resolve_products` decides which factor of a reshaped axis is pruned: the heads, and not the channels within each.
That is known only after the whole forward pass, which fixes most factors. Attention multiplies the channels of a head
with each other, and the three parts of a fused projection are selected by their numbers.
"""

from itertools import pairwise
from math import prod
from typing import Final

import numpy as np

from structlearn.structure.label_tracker import (
    FIRST_FREE_LABEL,
    RIGID_REASON,
    AxisProduct,
    Labels,
    LabelTracker,
    OperatorCall,
    TensorAxes,
)
from structlearn.structure.operator_rules.rule_registry import register_rule
from structlearn.structure.reasons import Reason

_SPLIT_REASON: Final = "they are split into several axes"


@register_rule("permute", "transpose", "t", "transpose_")
def _permute_rule(tracker: LabelTracker, call: OperatorCall) -> list[TensorAxes]:
    axes = tracker.get(call.args[0])
    order = list(range(call.args[0].dim()))
    if "permute" in call.name:
        order = list(call.args[1])
    elif len(order) > 1:
        one, other = call.args[1:3] if len(call.args) > 1 else (0, 1)
        order[one], order[other] = order[other], order[one]
    return [TensorAxes([axes.labels[axis] for axis in order], axes.data)]


@register_rule("unsqueeze", "squeeze", "expand", "expand_copy", "squeeze_", "unsqueeze_")
def _singleton_axes_rule(tracker: LabelTracker, call: OperatorCall) -> list[TensorAxes]:
    """Handle axes of length one that are added, removed or repeated."""
    axes = tracker.get(call.args[0])
    labels: list[Labels | None] = list(axes.labels)
    if "unsqueeze" in call.name:
        labels.insert(call.args[1] % (len(labels) + 1), None)
    elif "squeeze" in call.name:
        asked = call.args[1] if len(call.args) > 1 else range(len(labels))
        gone = [asked] if isinstance(asked, int) else asked
        at = {axis % len(labels) for axis in gone if call.args[0].shape[axis] == 1} if labels else set()
        tracker.tie([labels[axis] for axis in gone if labels], f"{call.name} drops them when one is left")
        labels = [each for axis, each in enumerate(labels) if axis not in at]
    else:
        labels = [*[None] * (call.results[0].dim() - len(labels)), *labels]
        labels = _with_repetitions(tracker, call, labels)
    return [TensorAxes(labels, axes.data)]


def _with_repetitions(tracker: LabelTracker, call: OperatorCall, labels: list[Labels | None]) -> list[Labels | None]:
    """Label the axes along which an operator repeats a single entry: a mask or a key for every head."""
    if not (axes := tracker.get(call.args[0])).is_rigid:
        return labels
    before = [*[1] * (len(labels) - call.args[0].dim()), *call.args[0].shape]
    sizes = zip(labels, before, call.results[0].shape, strict=True)
    return [
        tracker.repetition(new, data=axes.data) if old == 1 < new and each is None else each for each, old, new in sizes
    ]


@register_rule("view", "_unsafe_view", "reshape", "_reshape_alias", "view_copy")
def _view_rule(tracker: LabelTracker, call: OperatorCall) -> list[TensorAxes]:
    axes, products = tracker.get(call.args[0]), len(tracker.products)
    labels = reshape_labels(tracker, list(call.args[0].shape), axes, list(call.results[0].shape))
    if axes.data and len(tracker.products) > products:
        tracker.split_results.append(call.results[0])
    return [TensorAxes(labels, axes.data)]


def reshape_labels(tracker: LabelTracker, before: list[int], axes: TensorAxes, after: list[int]) -> list[Labels | None]:
    """Return the labels of a reshaped tensor. All entries of a flattened channel share one label."""
    found: list[Labels | None] = []
    start = 0
    at = 0
    while at < len(after) or start < len(before):
        left, right = start, at
        sizes = [0, 0]
        while True:  # the fewest axes of both sides that hold equally many entries
            sizes = [prod(before[start:left]), prod(after[at:right])]
            if left > start and right > at and sizes[0] == sizes[1]:
                break
            if (sizes[0] <= sizes[1] and left < len(before)) or right == len(after):
                if left == len(before):
                    break
                left += 1
            else:
                right += 1
        flat = _merge_axes(tracker, before[start:left], axes.labels[start:left])
        found += _split_axis(tracker, flat, after[at:right], data=axes.is_rigid)
        start, at = left, right
    return found


def _merge_axes(tracker: LabelTracker, sizes: list[int], labels: list[Labels | None]) -> Labels | None:
    those = [axis for axis, each in enumerate(labels) if each is not None]
    if not those:
        return None
    those = [axis for axis in those if tracker.free(labels[axis])] or those[:1]
    if len(own := [axis for axis in those if not tracker.is_repetition(labels[axis])]) == 1:
        tracker.tie([labels[axis] for axis in those if axis not in own], "they are merged with each other")
        those = own
    if len(those) > 1:
        flat = tracker.derived(prod(sizes), *(each for each in labels if each is not None))
        tracker.products.append(AxisProduct(flat.reshape(sizes), labels, tracker.line))
        tracker.note([flat], "indirect", "they are merged with each other")
        return flat
    shape = [1] * len(sizes)
    shape[those[0]] = sizes[those[0]]
    chosen = labels[those[0]]
    assert chosen is not None
    return np.broadcast_to(chosen.reshape(shape), sizes).reshape(-1)


def _split_axis(tracker: LabelTracker, flat: Labels | None, sizes: list[int], *, data: bool) -> list[Labels | None]:
    labels: list[Labels | None] = [None] * len(sizes)
    if flat is None:
        return labels
    if not data and not tracker.free(flat):  # made of parameters: none of its axes is a constant
        return [tracker.tied(size, _SPLIT_REASON) if size > 1 else None for size in sizes]
    grid = flat.reshape(sizes)
    lines = {axis: np.moveaxis(grid, axis, 0).reshape(size, -1) for axis, size in enumerate(sizes) if size > 1}
    for axis, line in lines.items():
        if (line == line[:, :1]).all():
            labels[axis] = line[:, 0]
            return labels
    if not lines or not tracker.free(flat):
        tracker.tie([flat], _SPLIT_REASON)
        return labels
    for axis, line in lines.items():  # equal lines get one label: the batch may have been merged with the heads
        numbers: dict[bytes, int] = {}
        index = [numbers.setdefault(each.tobytes(), len(numbers)) for each in line]
        if len(numbers) > 1:
            labels[axis] = tracker.derived(len(numbers), flat)[index]
    tracker.products.append(AxisProduct(grid, labels, tracker.line))
    tracker.note([flat], "grouped", _SPLIT_REASON)
    return labels


@register_rule("cat")
def _cat_rule(tracker: LabelTracker, call: OperatorCall) -> list[TensorAxes]:
    parts = [each for each in call.args[0] if each.shape != (0,)]
    dim = call.argument(1, "dim", 0) % call.results[0].dim()
    given = [tracker.get(each) for each in parts]
    labels: list[Labels | None] = [
        tracker.meet([(axes, axis) for axes in given], RIGID_REASON) if axis != dim else None
        for axis in range(call.results[0].dim())
    ]
    if any(axes.labels[dim] is not None for axes in given):
        sizes = [each.shape[dim] for each in parts]
        joined = [
            each if (each := axes.labels[dim]) is not None else tracker.tied(size, RIGID_REASON)
            for axes, size in zip(given, sizes, strict=True)
        ]
        labels[dim] = np.concatenate(joined)
    return [TensorAxes(labels, any(axes.data for axes in given))]


@register_rule("stack")
def _stack_rule(tracker: LabelTracker, call: OperatorCall) -> list[TensorAxes]:
    given = [tracker.get(each) for each in call.args[0]]
    dim = call.argument(1, "dim", 0) % call.results[0].dim()
    labels = [tracker.meet([(axes, axis) for axes in given], RIGID_REASON) for axis in range(call.args[0][0].dim())]
    data = any(axes.data for axes in given)
    weights = not data and any(axes.weight for axes in given)
    labels.insert(dim, tracker.tied(len(given), "they are numbered") if weights else None)
    return [TensorAxes(labels, data)]


@register_rule(
    "split", "unsafe_split", "split_with_sizes", "unsafe_split_with_sizes", "chunk", "unsafe_chunk", "split_copy"
)
def _split_rule(tracker: LabelTracker, call: OperatorCall) -> list[TensorAxes]:
    """Handle a split. Equally long pieces must stay so, and lose the same entries (the gates of a recurrent cell)."""
    axes = tracker.get(call.args[0])
    dim = call.argument(2, "dim", 0) % call.args[0].dim()
    whole = axes.labels[dim]
    sizes = [each.shape[dim] for each in call.results]
    if whole is not None and len(sizes) > 1:
        if len(set(sizes)) == 1:
            tracker.same.unite(whole.reshape(len(sizes), -1), whole[None, : sizes[0]])
        elif "with_sizes" in call.name:  # queries, and fewer keys and values
            tracker.note([whole], "indirect", "they are split into pieces of several lengths")
        else:
            tracker.tie([whole], "they are split into pieces of several lengths")
    edges = np.cumsum([0, *sizes])
    results = []
    for first, last in pairwise(edges):
        labels = list(axes.labels)
        labels[dim] = whole[first:last] if whole is not None else None
        results.append(TensorAxes(labels, axes.data))
    return results


@register_rule("repeat")
def _repeat_rule(tracker: LabelTracker, call: OperatorCall) -> list[TensorAxes]:
    """Handle repetition, which an instance normalization applies to its scale for each sample."""
    axes = tracker.get(call.args[0])
    times = list(call.args[1])
    labels: list[Labels | None] = [*[None] * (len(times) - len(axes.labels)), *axes.labels]
    found = [each if each is None else np.tile(each, many) for each, many in zip(labels, times, strict=True)]
    return [TensorAxes(_with_repetitions(tracker, call, found), axes.data)]


@register_rule("channel_shuffle", "native_channel_shuffle")
def _channel_shuffle_rule(tracker: LabelTracker, call: OperatorCall) -> list[TensorAxes]:
    """Handle a shuffle: the first channels of all groups come first, then the second ones. All groups lose the same."""
    axes = tracker.get(call.args[0])
    labels = list(axes.labels)
    whole = labels[1]
    if whole is not None:
        grid = whole.reshape(call.args[1], -1)
        tracker.same.unite(grid, grid[:1])
        labels[1] = grid.T.reshape(-1)
    return [TensorAxes(labels, axes.data)]


@register_rule("pixel_unshuffle", "im2col", extended=True)
def _patches_rule(tracker: LabelTracker, call: OperatorCall) -> list[TensorAxes]:
    """Handle operators that turn the pixels of a patch into channels, which are one unit."""
    axes, shape = tracker.get(call.args[0]), call.results[0].shape
    *batch, channels, rows, columns = axes.labels
    tracker.tie([rows, columns], f"{call.name} operates along them")
    if channels is not None:
        channels = np.repeat(channels, shape[len(batch)] // len(channels))
    return [TensorAxes([*batch, channels, None, None][: len(shape)], axes.data)]


@register_rule("unfold", extended=True)
def _windows_rule(tracker: LabelTracker, call: OperatorCall) -> list[TensorAxes]:
    axes, dim = tracker.get(call.args[0]), call.args[1]
    labels = list(axes.labels)
    tracker.tie([labels[dim]], f"{call.name} operates along them")
    labels[dim] = None
    return [TensorAxes([*labels, None], axes.data or axes.weight)]


@register_rule("pixel_shuffle", extended=True)
def _pixel_shuffle_rule(tracker: LabelTracker, call: OperatorCall) -> list[TensorAxes]:
    """Handle sub-pixel upsampling: the channels that become one channel's pixels are one unit."""
    axes = tracker.get(call.args[0])
    *batch, channels, rows, columns = axes.labels
    tracker.tie([rows, columns], f"{call.name} operates along them")
    if channels is not None:
        grid = channels.reshape(-1, call.args[1] ** 2)
        tracker.same.unite(grid, grid[:, :1])
        channels = grid[:, 0]
    return [TensorAxes([*batch, channels, None, None], axes.data)]


@register_rule("glu")
def _glu_rule(tracker: LabelTracker, call: OperatorCall) -> list[TensorAxes]:
    axes = tracker.get(call.args[0])
    dim = call.argument(1, "dim", -1) % call.args[0].dim()
    labels = list(axes.labels)
    whole = labels[dim]
    if whole is not None:
        half = len(whole) // 2
        tracker.same.unite(whole[:half], whole[half:])
        labels[dim] = whole[:half]
    return [TensorAxes(labels, axes.data)]


@register_rule("_pack_padded_sequence")
def _pack_sequence_rule(tracker: LabelTracker, call: OperatorCall) -> list[TensorAxes]:
    """Handle packed sequences, which merge the time and batch axes and keep the others."""
    labels = tracker.get(call.args[0]).labels
    tracker.tie(labels[:2], f"{call.name} operates along them")
    return [TensorAxes([None, *labels[2:]], data=True), TensorAxes([None], data=True)]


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
                _choose_factor(tracker, product, options[0] if options else None)
        if len(undecided) == len(waiting):
            product = undecided.pop(0)
            options = _prunable_factors(tracker, product)
            _choose_factor(
                tracker, product, min(options, key=lambda axis: tracker.is_repetition(product.factors[axis]))
            )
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


def _choose_factor(tracker: LabelTracker, product: AxisProduct, chosen: int | None) -> None:
    split = Reason(_SPLIT_REASON, *product.line)
    if chosen is None:
        fixed = tracker.same.find(product.grid).min()  # keep the reason of an axis that is already fixed
        why = tracker.why[fixed] if fixed < FIRST_FREE_LABEL else split
        tracker.tie([product.grid.reshape(-1), *product.factors], why)
        return
    for axis, labels in enumerate(product.factors):
        if axis != chosen:
            tracker.tie([labels], split)
        elif labels is not None:
            tracker.same.unite(np.moveaxis(product.grid, axis, 0).reshape(len(labels), -1), labels[:, None])
