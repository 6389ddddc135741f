"""Rules for operators that leave channels in place (pointwise, pooling, padding, softmax), and for unknown ones."""

from structlearn.structure.label_tracker import RIGID_REASON, Labels, LabelTracker, OperatorCall, TensorAxes
from structlearn.structure.operator_rules.rule_registry import register_rule


def unknown_op_rule(tracker: LabelTracker, call: OperatorCall) -> list[TensorAxes]:
    """Handle an operator that has no rule: its arguments are never cut."""
    given = [tracker.get(each) for each in call.tensors]
    for axes in given:
        tracker.tie(axes.labels, f"pruning has no rule for {call.name}")
    data = any(axes.data or axes.weight for axes in given)
    return [TensorAxes([None] * result.dim(), data) for result in call.results]


@register_rule(
    "hardswish", "hardswish_", "_prelu_kernel", "log_sigmoid_forward", "rrelu_with_noise"
)  # torch tags the others
@register_rule("masked_fill_", indirect=True)
@register_rule("normal", "_is_all_true", "mish_", "threshold_", "rrelu_with_noise_", extended=True)
def pointwise_rule(tracker: LabelTracker, call: OperatorCall) -> list[TensorAxes]:
    """Handle pointwise operators with broadcasting, which couple the same channel of all arguments.

    Examples are a residual sum, a scale and an activation.
    """
    given = [(each, tracker.get(each)) for each in call.tensors]
    given.sort(key=lambda pair: -pair[0].dim())  # a weight times its scale keeps the weight's labels
    data = any(axes.data for _, axes in given)
    is_rigid = any(axes.is_rigid for _, axes in given)
    results = []
    for result in call.results:
        labels: list[Labels | None] = []
        for axis, size in enumerate(result.shape):
            back = axis - result.dim()
            matching = [(axes, back) for each, axes in given if each.dim() >= -back and each.shape[back] == size]
            labels.append(tracker.meet(matching, RIGID_REASON) if size > 1 else None)
            if size > 1 and labels[-1] is None and is_rigid and not any(axes.is_rigid for axes, _ in matching):
                labels[-1] = tracker.repetition(size, data=data)  # only constants have it, such as zeros for each head
                tracker.meet([(TensorAxes(labels, data), -1), *matching], "")
        weights = [axes for _, axes in given if axes.weight]
        if data or len(weights) > 1:  # of a weight and its scale, the next product says what the weight is for
            for axes in weights:
                for each in axes.labels:
                    tracker.mark(each, "along")
        factors = {id(tensor) for tensor, axes in given if axes.data and tensor.shape[-1:] == result.shape[-1:]}
        results.append(TensorAxes(labels, data, is_product=call.name == "aten.mul" and len(factors) == 2))
    return results


def same_axes_rule(tracker: LabelTracker, call: OperatorCall) -> list[TensorAxes]:
    """Keep axes in place. An axis whose length changes (height, width) has no labels, or is never pruned."""
    axes = tracker.get(call.args[0])
    results = []
    for result in call.results:
        labels: list[Labels | None] = [None] * result.dim()
        if result.dim() == call.args[0].dim():
            for axis, (before, after) in enumerate(zip(call.args[0].shape, result.shape, strict=True)):
                if before == after:
                    labels[axis] = axes.labels[axis]
                else:
                    labels[axis] = tracker.lose(axes, axis, after, f"{call.name} changes their number")
        results.append(TensorAxes(labels, axes.data))
    return results


def spatial_rule(tracker: LabelTracker, call: OperatorCall) -> list[TensorAxes]:
    """Handle operators that mix neighbors along the last axes, which are spatial positions and never units.

    The number of these axes is read from the operator's name.
    """
    axes = tracker.get(call.args[0])
    dimensions = next(int(each) for each in "123" if f"{each}d" in call.name)
    tracker.tie(axes.labels[-dimensions:], f"{call.name} mixes neighbours")
    return same_axes_rule(tracker, call)


@register_rule("constant_pad_nd")
def _pad_rule(tracker: LabelTracker, call: OperatorCall) -> list[TensorAxes]:
    axes = tracker.get(call.args[0])
    why, amounts = "others are put beside them", call.args[1]
    for labels, before, after in zip(reversed(axes.labels), amounts[::2], amounts[1::2], strict=False):
        if before or after:
            tracker.tie([labels], why)
        else:
            tracker.note([labels], "indirect", why)
    return same_axes_rule(tracker, call)


register_rule(
    "clone", "detach", "alias", "contiguous", "_to_copy", "lift_fresh", "lift_fresh_copy", "native_dropout",
    "bernoulli", "bernoulli_", "normal_", "uniform_", "random_", "exponential_", "zeros_like", "ones_like",
    "empty_like", "full_like", "rand_like", "randn_like",
)(same_axes_rule)  # fmt: skip
register_rule(
    "_adaptive_avg_pool1d", "_adaptive_avg_pool2d", "_adaptive_avg_pool3d", "_upsample_nearest_exact2d",
    "adaptive_avg_pool1d", "adaptive_max_pool2d", "adaptive_max_pool3d", "avg_pool1d", "avg_pool2d", "avg_pool3d",
    "fractional_max_pool2d", "max_pool2d_with_indices", "max_pool3d_with_indices", "mkldnn_max_pool2d",
    "reflection_pad1d", "reflection_pad2d", "reflection_pad3d", "replication_pad1d", "replication_pad2d",
    "replication_pad3d", "upsample_bicubic2d", "upsample_bilinear2d", "upsample_linear1d", "upsample_nearest1d",
    "upsample_nearest2d",
)(spatial_rule)  # fmt: skip
register_rule(
    "upsample_nearest3d", "upsample_trilinear3d", "_upsample_nearest_exact1d", "_upsample_nearest_exact3d",
    "_upsample_bilinear2d_aa", "_upsample_bicubic2d_aa", extended=True,
)(spatial_rule)  # fmt: skip


@register_rule("max_unpool2d", "max_unpool3d", "grid_sampler_2d", "grid_sampler_3d", extended=True)
def _resampling_rule(tracker: LabelTracker, call: OperatorCall) -> list[TensorAxes]:
    """Handle positions that a second tensor gives: indices for each channel, or one grid for all."""
    if "unpool" in call.name:
        pointwise_rule(tracker, OperatorCall(call.name, call.args[:2], {}, [call.args[0]]))
    else:
        tracker.tie(tracker.get(call.args[1]).labels, "they are the coordinates of a grid")
    return [TensorAxes(spatial_rule(tracker, call)[0].labels, data=True)]


@register_rule("_softmax", "_log_softmax", "softmax", "log_softmax", "logcumsumexp", "cumsum", "cumprod")
@register_rule("_safe_softmax", indirect=True)
@register_rule("cummax", "cummin", extended=True)
def _softmax_rule(tracker: LabelTracker, call: OperatorCall) -> list[TensorAxes]:
    axes = tracker.get(call.args[0])
    tracker.tie([axes.labels[call.args[1]]], f"{call.name} operates along them")
    return same_axes_rule(tracker, call)


@register_rule("roll", "flip", "tril", "triu", indirect=True)
def _reordering_rule(tracker: LabelTracker, call: OperatorCall) -> list[TensorAxes]:
    """Handle operators that move or mask entries by their position on some axes, and leave the others alone."""
    axes = tracker.get(call.args[0])
    along = [-2, -1] if "tri" in call.name else call.argument(1 + ("roll" in call.name), "dims", ())
    tracker.tie([axes.labels[axis] for axis in along] or axes.labels, f"{call.name} operates along them")
    return same_axes_rule(tracker, call)


@register_rule("as_strided_", indirect=True)
def _restride_rule(tracker: LabelTracker, call: OperatorCall) -> list[TensorAxes]:
    """Handle the strides that global pooling gives to its axes of length one."""
    labels, result = tracker.get(call.args[0]).labels, call.results[0]
    sizes = [1 if each is None else len(each) for each in labels]
    is_same = len(sizes) == result.dim() and sizes[1:] == list(result.shape[1:]) and result.is_contiguous()
    return same_axes_rule(tracker, call) if is_same else unknown_op_rule(tracker, call)


@register_rule("copy_")
def _copy_rule(tracker: LabelTracker, call: OperatorCall) -> list[TensorAxes]:
    """Handle `copy_`: source and destination have the same units, as the destination may be a view or a buffer."""
    return pointwise_rule(tracker, call.of(*call.args[:2]))


@register_rule(
    "empty", "zeros", "ones", "full", "rand", "randn", "arange", "new_empty", "new_zeros", "new_ones", "new_full",
    "scalar_tensor", "empty_strided", "new_empty_strided", "eye", "linspace", "fill_", "zero_",
)  # fmt: skip
def _factory_rule(_: LabelTracker, call: OperatorCall) -> list[TensorAxes]:
    """Handle factory functions: the new constant can have any length, unless its values depend on their positions."""
    positional = call.name in {"aten.arange", "aten.eye", "aten.linspace"}
    return [TensorAxes([None] * result.dim(), data=False, positional=positional) for result in call.results]
