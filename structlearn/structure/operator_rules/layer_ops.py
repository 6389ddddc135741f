"""Rules for the operators of layers: matrix products, convolutions, embeddings and attention."""

import numpy as np
from torch import nn

from structlearn.structure.label_tracker import RIGID_REASON, Labels, LabelTracker, OperatorCall, TensorAxes
from structlearn.structure.operator_rules.pointwise_ops import pointwise_rule, unknown_op_rule
from structlearn.structure.operator_rules.rule_registry import register_rule


def contract_axes(tracker: LabelTracker, one: tuple[TensorAxes, int], other: tuple[TensorAxes, int], what: str) -> None:
    """Unite the two axes that a product sums over, typically an input's channels and a weight's columns."""
    labels = tracker.meet([one, other], "it is multiplied with the input")
    if one[0].data and other[0].data:
        tracker.tie([labels], f"{what} multiplies them with each other")
    elif any(axes.data for axes, _ in (one, other)) and any(axes.labels[axis] is None for axes, axis in (one, other)):
        tracker.tie([labels], f"{what} multiplies them with constants")
    for (axes, axis), (partner, _) in ((one, other), (other, one)):
        if axes.weight and partner.data:
            for position, each in enumerate(axes.labels):
                tracker.mark(each, "in" if position == axis % len(axes.labels) else "out")


@register_rule("mm", "bmm")
def _matmul_rule(tracker: LabelTracker, call: OperatorCall) -> list[TensorAxes]:
    left, right = tracker.get(call.args[0]), tracker.get(call.args[1])
    contract_axes(tracker, (left, -1), (right, -2), call.name)
    batch = [tracker.meet([(left, 0), (right, 0)], "it meets the batch")] if call.args[0].dim() == 3 else []
    if left.data and right.data and any(map(tracker.free, batch)):
        tracker.note(batch, "attention", "they are attention heads")
    return [TensorAxes([*batch, left.labels[-2], right.labels[-1]], left.data or right.data)]


@register_rule("addmm", "baddbmm")
def _addmm_rule(tracker: LabelTracker, call: OperatorCall) -> list[TensorAxes]:
    (product,) = _matmul_rule(tracker, call.of(*call.args[1:3]))
    bias = tracker.get(call.args[0])
    if bias.weight and product.data:
        for each in bias.labels:
            tracker.mark(each, "out")
    if call.name == "aten.baddbmm" and call.args[0].dim() == 3:  # a mask or a bias for each head
        tracker.put(call.results[0], product)
        return pointwise_rule(tracker, call.of(call.results[0], call.args[0]))
    if bias.labels and call.args[0].shape[-1] == call.results[0].shape[-1]:
        product.labels[-1] = tracker.meet([(product, -1), (bias, -1)], RIGID_REASON)
    return [product]


@register_rule("_sparse_addmm")
def _sparse_product_rule(tracker: LabelTracker, call: OperatorCall) -> list[TensorAxes]:
    """Handle `torch.sparse.mm`. The sparse matrix keeps its size."""
    tracker.tie(tracker.get(call.args[1]).labels, "they are an axis of a sparse matrix")
    results = _addmm_rule(tracker, call)
    tracker.note_extended(results[0].labels)
    return results


@register_rule("mv")
def _matvec_rule(tracker: LabelTracker, call: OperatorCall) -> list[TensorAxes]:
    left, right = tracker.get(call.args[0]), tracker.get(call.args[1])
    if left.weight and right.weight and not isinstance(call.args[1], nn.Parameter):
        tracker.tie(left.labels, "their weights are multiplied with a stored vector, as in spectral normalization")
    contract_axes(tracker, (left, -1), (right, -1), call.name)
    return [TensorAxes([left.labels[0]], left.data or right.data)]


@register_rule("_trilinear", extended=True)
def _bilinear_rule(tracker: LabelTracker, call: OperatorCall) -> list[TensorAxes]:
    left, weight, right = map(tracker.get, call.args[:3])
    contract_axes(tracker, (left, 1), (weight, 1), call.name)
    contract_axes(tracker, (right, 1), (weight, 2), call.name)
    return [TensorAxes([tracker.meet([(left, 0), (right, 0)], "it meets the batch"), weight.labels[0]], data=True)]


@register_rule("convolution", "_convolution")
def _convolution_rule(tracker: LabelTracker, call: OperatorCall) -> list[TensorAxes]:
    given, weight, bias = tracker.get(call.args[0]), tracker.get(call.args[1]), tracker.get(call.args[2])
    transposed, groups = call.args[6], call.args[8]
    if weight.data:
        why = "a kernel is computed from the input, or in a way that has no rule, such as spectral normalization"
        tracker.tie([*given.labels, *weight.labels, *bias.labels], why)
        return unknown_op_rule(tracker, call)
    tracker.tie(weight.labels[2:], "kernels keep their size")
    tracker.tie([given.labels[0], *given.labels[2:]], "a convolution goes along them")
    weight = TensorAxes([*weight.labels[:2], *[None] * (call.args[1].dim() - 2)], data=False)
    inputs, outputs = (0, 1) if transposed else (1, 0)
    channels, out_channels = call.args[0].shape[1], call.results[0].shape[1]
    if groups == 1:
        contract_axes(tracker, (given, 1), (weight, inputs), call.name)
        out_labels = weight.labels[outputs]
    elif groups == channels:  # depthwise: each output channel depends on one input channel
        out_labels = _depthwise_labels(tracker, given, weight, out_channels // groups, transposed=transposed)
    else:
        out_labels = _grouped_labels(tracker, given, weight, groups, transposed=transposed)
    if out_labels is not None and (bias_labels := bias.labels[0] if bias.labels else None) is not None:
        tracker.same.unite(out_labels, bias_labels)
        tracker.mark(bias_labels, "along" if 1 < groups == channels else "out")
    return [TensorAxes([None, out_labels, *[None] * (call.results[0].dim() - 2)], data=True)]


def _depthwise_labels(
    tracker: LabelTracker, given: TensorAxes, weight: TensorAxes, multiplier: int, *, transposed: bool
) -> Labels | None:
    in_labels = given.labels[1]
    for each in weight.labels[:2]:
        tracker.mark(each, "along")
    if transposed and multiplier > 1:
        tracker.tie([in_labels, *weight.labels], "a transposed convolution of this kind")
        return None
    out_labels = weight.labels[0]
    if in_labels is None:
        tracker.tie([out_labels], "they are made of the input's channels, one by one")
    elif out_labels is not None:
        tracker.same.unite(out_labels, np.repeat(in_labels, multiplier))
    else:  # one kernel for all channels
        out_labels = np.repeat(in_labels, multiplier)
    return out_labels


def _grouped_labels(
    tracker: LabelTracker, given: TensorAxes, weight: TensorAxes, groups: int, *, transposed: bool
) -> Labels | None:
    """Label a grouped convolution. All groups are kept, and each loses the same channel positions."""
    in_labels, whole, part = given.labels[1], weight.labels[0], weight.labels[1]
    for axis, each in enumerate(weight.labels[:2]):
        tracker.mark(each, "in" if axis == (not transposed) else "out")
    if whole is not None:
        tracker.same.unite(whole.reshape(groups, -1), whole.reshape(groups, -1)[:1])
    inside = whole.reshape(groups, -1)[0] if transposed and whole is not None else part
    if in_labels is None or inside is None:
        tracker.tie([in_labels, inside], "each group has only one of them, or they are the input's")
    else:
        tracker.same.unite(in_labels.reshape(groups, -1), inside[None])
    if not transposed:
        return whole
    return None if part is None else np.tile(part, groups)


@register_rule("embedding")
@register_rule("_embedding_bag", "_embedding_bag_forward_only", extended=True)
def _embedding_rule(tracker: LabelTracker, call: OperatorCall) -> list[TensorAxes]:
    weight = tracker.get(call.args[0])
    tracker.tie([weight.labels[0]], "the input chooses among them")
    tracker.mark(weight.labels[1], "out")
    for tensor in call.tensors[2:]:  # a bag's offsets and weights
        tracker.tie(tracker.get(tensor).labels, f"{call.name} operates along them")
    output = TensorAxes([*[None] * (call.results[0].dim() - 1), weight.labels[1]], data=True)
    return [output, *[TensorAxes([None] * result.dim(), data=True) for result in call.results[1:]]]


@register_rule(
    "_scaled_dot_product_flash_attention_for_cpu", "_scaled_dot_product_flash_attention",
    "_scaled_dot_product_efficient_attention", "_scaled_dot_product_cudnn_attention",
    "_scaled_dot_product_attention_math", "_scaled_dot_product_fused_attention_overrideable",
)  # fmt: skip
def _attention_rule(tracker: LabelTracker, call: OperatorCall) -> list[TensorAxes]:
    for each in call.args[:2]:
        tracker.tie(tracker.get(each).labels, "attention multiplies them with each other")
    values = tracker.get(call.args[2])
    tracker.tie(values.labels[:-1], "attention operates along them")
    output = TensorAxes([*[None] * (call.results[0].dim() - 1), values.labels[-1]], data=True)
    return [output, *[TensorAxes([None] * result.dim(), data=True) for result in call.results[1:]]]
