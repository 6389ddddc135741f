"""Rules for operators that select entries by their numbers."""

import torch
from torch import nn

from structlearn.structure.label_tracker import RIGID_REASON, Labels, LabelTracker, Note, OperatorCall, TensorAxes
from structlearn.structure.operator_rules.pointwise_ops import unknown_op_rule
from structlearn.structure.operator_rules.rule_registry import register_rule


@register_rule("select", "unbind", "slice", "select_copy", "slice_copy", "index_select")
def _select_rule(tracker: LabelTracker, call: OperatorCall) -> list[TensorAxes]:
    """Handle selection by index. The axis is fixed, since pruning would change which entries are selected."""
    axes = tracker.get(call.args[0])
    dim = call.argument(1, "dim", 0) % call.args[0].dim()
    labels = list(axes.labels)
    if "slice" not in call.name and "index" not in call.name:
        gone, why = labels.pop(dim), "one of them is chosen by its number"
        if gone is not None and axes.data and call.name == "aten.select":  # perhaps only its shape is wanted
            tracker.note([gone], "indirect", why)
            return [TensorAxes(labels, data=True, summaries=[Note(gone, "indirect", tracker.reason(why))])]
        tracker.tie([gone], why)
    elif (whole := labels[dim]) is not None and _is_part_of_projection(tracker, call, dim):
        tracker.note([whole], "sliced", "some of them are chosen by their numbers")
        labels[dim] = whole[call.argument(2, "start", None) : call.argument(3, "end", None)]
    elif whole is not None and _is_equal_part(tracker, call, dim, whole):
        parts = whole.reshape(-1, call.results[0].shape[dim])
        tracker.same.unite(parts, parts[:1])
        tracker.note_extended([whole])
        labels[dim] = parts[0]
    elif "index" in call.name or call.results[0].shape[dim] != call.args[0].shape[dim]:
        size = call.results[0].shape[dim]
        labels[dim] = tracker.lose(axes, dim, size, "some of them are chosen by their numbers")
    data = any(tracker.get(each).data for each in call.tensors)
    return [TensorAxes(list(labels), data) for _ in call.results]


@register_rule("topk")
@register_rule("sort", extended=True)
def _topk_rule(tracker: LabelTracker, call: OperatorCall) -> list[TensorAxes]:
    """Handle `topk` and `sort`, for values and indices: their axis is fixed, and the others keep their labels."""
    axes = tracker.get(call.args[0])
    dim = call.argument(2 if "topk" in call.name else 1, "dim", -1) % max(1, call.args[0].dim())
    tracker.tie(axes.labels[dim : dim + 1], f"{call.name} operates along them")
    kept = [each if axis != dim else None for axis, each in enumerate(axes.labels)]
    return [TensorAxes(list(kept), axes.data) for _ in call.results]


def _is_part_of_projection(tracker: LabelTracker, call: OperatorCall, dim: int) -> bool:
    """Return whether a slice may be the queries, keys or values of a fused projection."""
    given, length = call.args[0], call.results[0].shape[dim]
    is_range = call.name == "aten.slice" and call.argument(4, "step", 1) == 1 and 1 < length < given.shape[dim]
    axes = tracker.get(given)
    return is_range and dim == given.dim() - 1 and axes.data and tracker.is_one_free_axis(axes.labels[dim])


def _is_equal_part(tracker: LabelTracker, call: OperatorCall, dim: int, whole: Labels) -> bool:
    """Return whether a slice is a half or a third of a weight, or of an axis whose parts have the same units.

    Examples are the two ends of an edge in graph attention, and the two directions of a recurrent layer.
    """
    if call.name != "aten.slice" or call.argument(4, "step", 1) != 1:
        return False
    start, length = call.argument(2, "start", 0) or 0, call.results[0].shape[dim]
    if length < 2 or len(whole) not in {2 * length, 3 * length} or start % length:
        return False
    parts = tracker.same.find(whole).reshape(-1, length)
    return isinstance(call.args[0], nn.Parameter) or (tracker.free(whole) and bool((parts == parts[0]).all()))


@register_rule("index", indirect=True)
def _index_rule(tracker: LabelTracker, call: OperatorCall) -> list[TensorAxes]:
    """Handle indexing by tensors: a table of relative positions, or each sequence's last token."""
    axes, result = tracker.get(call.args[0]), call.results[0]
    indexed: list[bool] = []
    for index in call.args[1]:
        indexed += [index is not None] * (index.dim() if index is not None and index.dtype == torch.bool else 1)
    first, end = indexed.index(True), len(indexed) - indexed[::-1].index(True)
    if not all(indexed[first:end]):
        return unknown_op_rule(tracker, call)
    for each in call.tensors[1:]:
        tracker.tie(tracker.get(each).labels, f"{call.name} needs all of it")
    tracker.tie(axes.labels[first:end], "some of them are chosen by their numbers")
    before, after = axes.labels[:first], axes.labels[end:]
    if axes.weight:
        for labels in (*before, *after):
            tracker.mark(labels, "along")
    return [TensorAxes([*before, *[None] * (result.dim() - len(before) - len(after)), *after], data=True)]


@register_rule("index_put", "index_put_", indirect=True)
def _index_put_rule(tracker: LabelTracker, call: OperatorCall) -> list[TensorAxes]:
    """Handle writing at positions that are no units, such as a mask token: the other axes meet those of the values."""
    given, indices, values = call.args[:3]
    axes, written = tracker.get(given), tracker.get(values)
    end = sum(each.dim() if each is not None and each.dtype == torch.bool else 1 for each in indices)
    if not axes.data or any(each is None for each in indices):
        return unknown_op_rule(tracker, call)
    labels, why = list(axes.labels), "some of them are chosen by their numbers"
    tracker.tie([*labels[:end], *(one for each in indices for one in tracker.get(each).labels)], why)
    for axis in range(-values.dim(), 0):
        if axis < end - given.dim():
            tracker.tie([written.labels[axis]], why)
        elif values.shape[axis] > 1:
            labels[axis] = tracker.meet([(axes, axis), (written, axis)], RIGID_REASON)
            tracker.mark(written.labels[axis] if written.weight else None, "along")
    return [TensorAxes(labels, data=True)]


@register_rule("gather", indirect=True)
def _gather_rule(tracker: LabelTracker, call: OperatorCall) -> list[TensorAxes]:
    """Handle `gather`. The other axes keep their labels if the index is only repeated along them."""
    given, dim, index = call.args[:3]
    axes, chosen = tracker.get(given), tracker.get(index)
    why = "some of them are chosen by their numbers"
    labels: list[Labels | None] = []
    for axis in range(given.dim()):
        if axis == dim % given.dim() or given.shape[axis] != index.shape[axis]:
            tracker.tie([axes.labels[axis], chosen.labels[axis]], why)
            labels.append(None)
        else:
            labels.append(tracker.meet([(axes, axis), (chosen, axis)], why))
    return [TensorAxes(labels, data=True)]


@register_rule("index_add", "index_add_", "scatter_add", "scatter_add_", "scatter_reduce", "scatter_reduce_")
def _scatter_rule(tracker: LabelTracker, call: OperatorCall) -> list[TensorAxes]:
    """Handle the aggregation of messages at the nodes of a graph: all axes but that of the nodes meet."""
    target, dim, index, source = call.args[:4]
    tensors = [source, target, index] if "scatter" in call.name else [source, target]
    if any(tensor.dim() != target.dim() for tensor in tensors):
        return unknown_op_rule(tracker, call)
    given, why = [tracker.get(tensor) for tensor in tensors], "some of them are chosen by their numbers"
    if "scatter" not in call.name:
        tracker.tie(tracker.get(index).labels, why)
    labels: list[Labels | None] = []
    for axis in range(target.dim()):
        if axis == dim % target.dim() or len({tensor.shape[axis] for tensor in tensors}) > 1:
            tracker.tie([axes.labels[axis] for axes in given], why)
            labels.append(None)
        else:
            labels.append(tracker.meet([(axes, axis) for axes in given], RIGID_REASON))
    tracker.note_extended(labels)
    return [TensorAxes(labels, data=True)]
