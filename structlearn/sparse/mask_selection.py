"""Select masks from scores: keep the top weights, and a path through all layers to prevent layer collapse."""

from collections.abc import Mapping
from typing import Literal, NamedTuple

import numpy as np
import torch
from torch import Tensor

from structlearn.sparse.connectivity import Connectivity
from structlearn.sparse.prunable_layers import ByLayer

Scope = Literal["global", "layer"]


class MaskChoice(NamedTuple):
    """The weights that are kept."""

    masks: ByLayer
    """True where a weight is kept."""
    guarded: dict[str, int]
    """Number of weights in each layer that were kept only by the guard against layer collapse."""


def select_masks(scores: ByLayer, keep: int | Mapping[str, int], wiring: Connectivity) -> MaskChoice:
    """Keep the weights with the highest scores, breaking ties by position.

    If a layer would be left without a live weight, a path through all layers replaces the lowest-scoring weights.
    Exactly `keep` weights are kept, unless the path alone has more.

    Args:
        scores: The scores.
        keep: The number of weights to keep, in total or for each layer.
        wiring: The model's connectivity.

    Raises:
        ValueError: a score is not finite.
    """
    if non_finite := [name for name, each in scores.items() if not each.isfinite().all()]:
        raise ValueError(
            f"the scores of {len(non_finite)} layer(s) are not finite ({non_finite[0]}, ...); check the weights, the "
            f"samples and the loss"
        )
    masks = _top_masks(scores, keep)
    if all(wiring.live(masks).values()):
        return MaskChoice(masks, dict.fromkeys(masks, 0))
    path = wiring.path(scores)
    least = {name: int(each.sum()) for name, each in path.items()}
    if isinstance(keep, Mapping):
        keep = {name: max(count, least[name]) for name, count in keep.items()}
    else:
        keep = max(keep, sum(least.values()))
    raised = {name: each.masked_fill(path[name], torch.inf) for name, each in scores.items()}
    return MaskChoice(_top_masks(raised, keep), {name: int((path[name] & ~mask).sum()) for name, mask in masks.items()})


def keep_counts(counts: Mapping[str, float], scope: Scope) -> int | dict[str, int]:
    """Round weight counts to the form that :func:`select_masks` takes: one total, or one count for each layer."""
    return round(sum(counts.values())) if scope == "global" else {name: round(each) for name, each in counts.items()}


def count_kept(masks: ByLayer) -> dict[str, int]:
    """Return the number of weights that each mask keeps."""
    return {name: int(mask.count_nonzero()) for name, mask in masks.items()}


def demote_pruned(scores: ByLayer, masks: ByLayer) -> ByLayer:
    """Return the scores with already pruned weights ranked last."""
    return {name: each.masked_fill(~masks[name], -1.0) for name, each in scores.items()}


def _top_masks(scores: ByLayer, keep: int | Mapping[str, int]) -> ByLayer:
    if isinstance(keep, Mapping):
        return {name: _top_k_mask(each.flatten(), keep[name]).view(each.shape) for name, each in scores.items()}
    flat = _top_k_mask(torch.cat([each.flatten() for each in scores.values()]), keep)
    parts = flat.split([each.numel() for each in scores.values()])
    return {name: part.view(each.shape) for (name, each), part in zip(scores.items(), parts, strict=True)}


def _top_k_mask(scores: Tensor, count: int) -> Tensor:
    """Return a mask of the `count` highest of flat scores, in linear time."""
    if not count:
        return torch.zeros(len(scores), dtype=torch.bool, device="cpu")
    values = scores.numpy()
    threshold = np.partition(values, -count)[-count]
    kept = values > threshold
    kept[np.flatnonzero(values == threshold)[: count - np.count_nonzero(kept)]] = True
    return torch.from_numpy(kept)
