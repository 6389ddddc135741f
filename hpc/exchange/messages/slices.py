"""Splitting of a model into slices that are sent one at a time."""

from bisect import bisect_left
from collections.abc import Mapping, Sequence
from itertools import accumulate, pairwise
from types import MappingProxyType

import torch


def slice_views(
    values: Sequence[torch.Tensor],
    slices: int | Sequence[int],
    companions: Mapping[int, Sequence[torch.Tensor]] = MappingProxyType({}),
) -> list[list[torch.Tensor]]:
    """Split the elements of many tensors into slices, each a list of flat views.

    Each tensor is read in memory order, so a channels-last tensor needs no copy. The order is the same on all ranks.

    Args:
        values: the tensors.
        slices: the number of slices of nearly equal size; or, for each slice, the number of tensors before its end (see
            :func:`tensor_aligned_ends`).
        companions: by a tensor's ``data_ptr``, tensors of its shape to slice alike. They come last in each slice.
    """
    nonempty = [value for value in values if value.numel()]
    if isinstance(slices, int):
        total = sum(value.numel() for value in nonempty)
        edges = [total * index // slices for index in range(slices + 1)]
    else:
        edges = [0, *(sum(value.numel() for value in values[:border]) for border in slices)]
    parts: list[list[torch.Tensor]] = []
    for first, last in pairwise(edges):
        part, more, at = list[torch.Tensor](), list[torch.Tensor](), 0
        for value in nonempty:
            begin, end = max(first - at, 0), min(last - at, value.numel())
            if begin < end:
                part.append(_flat_view(value)[begin:end])
                more += [_flat_view(other)[begin:end] for other in companions.get(value.data_ptr(), ())]
            at += value.numel()
        parts.append(part + more)
    return parts


def tensor_aligned_ends(values: Sequence[torch.Tensor], slices: int) -> list[int]:
    """Return slice ends, as tensor counts, that split no tensor and make the slices as equal as possible.

    A model that will be pruned is sliced this way. Whichever units are removed or permuted, each remaining element then
    stays in its slice, and keeps its push-sum weight. Re-splitting into equal slices after each pruning step would move
    elements to other push-sum weights, and so change the consensus model.
    """
    ends = list(accumulate(value.numel() for value in values))
    middles = [end - value.numel() / 2 for end, value in zip(ends, values, strict=True)]
    return [bisect_left(middles, ends[-1] * (part + 1) / slices) for part in range(slices)]


def split_slices(
    values: Sequence[torch.Tensor], slices: int | Sequence[int], limit: int
) -> tuple[int | list[int], list[int]]:
    """Split slices further, until each has at most ``limit`` elements. Aligned slices still split no tensor.

    Args:
        values: the tensors.
        slices: their slices, as for :func:`slice_views`.
        limit: the number of elements.

    Returns:
        The new slices in the same form, and for each the index of the given slice that it is a part of.
    """
    if isinstance(slices, int):
        parts = max(1, -(-sum(value.numel() for value in values) // (slices * limit)))
        return slices * parts, [index // parts for index in range(slices * parts)]
    ends, origins = [], []
    for origin, (first, last) in enumerate(pairwise([0, *slices])):
        filled = 0
        for index in range(first, last):
            if filled and filled + values[index].numel() > limit:
                ends.append(index)
                origins.append(origin)
                filled = 0
            filled += values[index].numel()
        ends.append(last)
        origins.append(origin)
    return ends, origins


def _flat_view(value: torch.Tensor) -> torch.Tensor:
    return torch.as_strided(value, (value.numel(),), (1,))
