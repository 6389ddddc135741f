"""Track in-place writes through a view into part of a tensor."""

from __future__ import annotations

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from torch import Tensor

    from structlearn.structure.label_tracker import LabelTracker, TensorAxes
    from structlearn.structure.label_union_find import Labels


def track_inplace_write(tracker: LabelTracker, name: str, changed: Tensor, others: list[Tensor]) -> None:
    """Handle an in-place operator: tensors that share memory with `changed` get the labels that are written."""
    target_labels = tracker.get(changed).labels
    new: dict[int, Labels] = {}  # by the axis, from the last one
    for other in others:
        for back, each in enumerate(reversed(tracker.get(other).labels), 1):
            if each is not None and len(target_labels) >= back and target_labels[-back] is None:
                new[-back] = each
    if not (bases := tracker.aliases(changed) if new else []):
        return
    if name == "aten.copy_" and all(_shares_axes(changed, new, tensor, axes) for tensor, axes in bases):
        for _, axes in bases:
            axes.data = True
            for axis, labels in new.items():
                axes.labels[axis] = labels
        return
    for _, axes in bases:
        tracker.tie(axes.labels, f"{name} writes into a part of them")
        axes.data = True
    for other in others:
        tracker.tie(tracker.get(other).labels, f"{name} writes them into a part of something")


def _shares_axes(view: Tensor, new: dict[int, Labels], whole: Tensor, axes: TensorAxes) -> bool:
    """Return whether a tensor that was constant until now has the same axes as its view.

    Padded sequences are filled through such views.
    """
    return (
        whole.dim() == view.dim()
        and not axes.data
        and all(
            axes.labels[axis] is None
            and whole.shape[axis] == view.shape[axis]
            and whole.stride(axis) == view.stride(axis)
            for axis in new
        )
    )
