"""Rules for normalizations, and for the reductions of which custom ones such as RMSNorm are made."""

from typing import Final

import numpy as np
from torch import Tensor

from structlearn.structure.label_tracker import Labels, LabelTracker, Note, OperatorCall, TensorAxes, find_tensors
from structlearn.structure.operator_rules.pointwise_ops import unknown_op_rule
from structlearn.structure.operator_rules.rule_registry import register_rule

_STATISTICS: Final = frozenset(
    f"aten.{name}" for name in ("mean", "var", "std", "var_mean", "std_mean", "linalg_vector_norm")
)
"""A sum is not among them: it grows with the number of units, which may be hard-coded where it is divided."""


@register_rule(
    "native_batch_norm", "cudnn_batch_norm", "miopen_batch_norm", "_native_batch_norm_legit",
    "_native_batch_norm_legit_no_training", "_native_batch_norm_legit_functional", "_batch_norm_no_update",
    "_batch_norm_with_update",
)  # fmt: skip
def _batch_norm_rule(tracker: LabelTracker, call: OperatorCall) -> list[TensorAxes]:
    given = tracker.get(call.args[0])
    beside = [tracker.get(each) for each in call.args[1:5] if isinstance(each, Tensor)]
    for axes in beside:
        tracker.mark(axes.labels[0], "along")
    labels = list(given.labels)
    labels[1] = tracker.meet([(given, 1), *[(axes, 0) for axes in beside]], "they are the input's channels")
    return [
        TensorAxes(labels, data=True),
        *[TensorAxes([None] * result.dim(), data=True) for result in call.results[1:]],
    ]


@register_rule("native_layer_norm", "_fused_rms_norm", "rms_norm")
def _layer_norm_rule(tracker: LabelTracker, call: OperatorCall) -> list[TensorAxes]:
    given, why = tracker.get(call.args[0]), f"{call.name} operates along them"
    beside = [tracker.get(each) for each in find_tensors(call.args[1:], call.kwargs)]
    labels = list(given.labels)
    for axis in range(-len(call.args[1]), 0):
        labels[axis] = tracker.meet([(axes, axis) for axes in (given, *beside)], why)
        tracker.note([labels[axis]], "normalized", why)
        for axes in beside:
            tracker.mark(axes.labels[axis], "along")
        if tracker.free(labels[axis]):
            tracker.normalized.append((call.results[0], axis))
    statistics = [TensorAxes([None] * each.dim(), data=True) for each in call.results[1:]]
    return [TensorAxes(labels, data=True), *statistics]


@register_rule("native_group_norm")
def _group_norm_rule(tracker: LabelTracker, call: OperatorCall) -> list[TensorAxes]:
    """Handle GroupNorm. Whole groups are removed, which leaves the statistics of the others as they are.

    If the groups are fewer than the channels of each, that would be too coarse, and all lose the same positions.
    """
    results = _batch_norm_rule(tracker, call.of(*call.args[:3]))
    labels, channels, groups = results[0].labels[1], call.args[4], call.args[6]
    if labels is None:
        return results
    grid, why = labels.reshape(groups, -1), f"{call.name} operates along them"
    if groups * groups >= channels:
        tracker.same.unite(grid, grid[:, :1])
        tracker.note([labels] if groups < channels else [], "norm_groups", why)
        results[1].labels[-1] = grid[:, 0]
    else:
        tracker.same.unite(grid, grid[:1])
        tracker.note([labels], "normalized", why)
        tracker.normalized.append((call.results[0], 1))
    tracker.split_results.append(call.results[1])  # the means, of which there is one for each group
    return results


@register_rule("_weight_norm_interface", indirect=True)
def _weight_norm_rule(tracker: LabelTracker, call: OperatorCall) -> list[TensorAxes]:
    """Handle weight normalization, which takes norms over all axes of a weight but one."""
    direction, magnitude = tracker.get(call.args[0]), tracker.get(call.args[1])
    labels, kept = list(direction.labels), call.argument(2, "dim", 0) % call.args[0].dim()
    why = f"{call.name} operates along them"
    labels[kept] = tracker.meet([(direction, kept), (magnitude, kept)], why)
    tracker.mark(magnitude.labels[kept], "along")
    tracker.note([each for axis, each in enumerate(labels) if axis != kept], "normalized", why)
    return [TensorAxes(labels, data=False), TensorAxes(list(magnitude.labels), data=False)]


@register_rule(
    "mean", "sum", "amax", "amin", "var", "std", "logsumexp", "prod", "any", "all", "var_mean", "argmax", "argmin"
)
@register_rule("std_mean", "linalg_vector_norm", indirect=True)
@register_rule("median", "nansum", extended=True)
def _reduction_rule(tracker: LabelTracker, call: OperatorCall) -> list[TensorAxes]:
    """Handle reductions. What becomes of a statistic of units decides whether they stay prunable."""
    axes, why = tracker.get(call.args[0]), f"{call.name} operates along them"
    gone = call.argument(1 + ("norm" in call.name), "dim", None)
    many = [gone] if isinstance(gone, int) else list(gone or range(call.args[0].dim()))
    at = {axis % call.args[0].dim() for axis in many if call.args[0].dim()}
    reduced = [each for axis in sorted(at) if (each := axes.labels[axis]) is not None]
    summaries = [
        Note(each, "normalized", tracker.reason(why)) for each in reduced if axes.data and call.name in _STATISTICS
    ]
    if summaries:
        tracker.note(reduced, "indirect", why)
    elif call.name == "aten.sum" and axes.is_product and len(reduced) == 1 and _is_normalized(tracker, reduced[0]):
        # A dot product of embeddings. No weight silences a unit in it, but cuts of normalized units are inexact anyway.
        tracker.note_extended(reduced)
    else:
        tracker.tie(reduced, why)
    kept = [each if axis not in at else None for axis, each in enumerate(axes.labels)]
    if call.results[0].dim() < call.args[0].dim():
        kept = [each for axis, each in enumerate(axes.labels) if axis not in at]
    return [TensorAxes(list(kept), axes.data, summaries=list(summaries)) for _ in call.results]


def _is_normalized(tracker: LabelTracker, labels: Labels) -> bool:
    units = tracker.same.find(labels)
    normalized = (note.labels for note in tracker.notes if note.trait == "normalized")
    return any(np.array_equal(tracker.same.find(other), units) for other in normalized)


@register_rule("max", "min")
def _extremum_rule(tracker: LabelTracker, call: OperatorCall) -> list[TensorAxes]:
    """Handle pooling by `x.max(dim)`, for values and indices."""
    if len(call.tensors) > 1:
        return unknown_op_rule(tracker, call)
    results = _reduction_rule(tracker, call)
    tracker.note_extended(results[0].labels)
    return results


def follow_summaries(tracker: LabelTracker, summaries: list[Note], result: Tensor, *, is_pointwise: bool) -> None:
    """Handle an operator whose arguments include statistics of units.

    A statistic that meets its own units again normalizes them. One that is used in any other way fixes them.
    """
    axes = tracker.get(result)
    for summary in summaries:
        units = tracker.same.find(summary.labels)
        along = [
            axis
            for axis, each in enumerate(axes.labels)
            if each is not None and np.array_equal(tracker.same.find(each), units)
        ]
        if not is_pointwise or summary.trait != "normalized":
            tracker.tie([summary.labels], summary.why)
        elif along:
            tracker.notes.append(summary)
            tracker.normalized.append((result, along[0]))
        elif not any(summary is each for each in axes.summaries):
            axes.summaries.append(summary)
