"""Join the outputs and targets of evaluated batches, so that a loss sees the samples of a split at once."""

from collections.abc import Iterable, Iterator, Mapping
from typing import Any, Final, NamedTuple

import torch
from torch import Tensor

from structlearn.hpc.task.loss_reduction import MAX_VALUES
from structlearn.tasks.batch_tree import iter_tensors, map_tensors

_MAX_SAMPLES: Final = 4096
"""A loss of all pairs of so many samples has `MAX_VALUES` terms."""


class LossArguments(NamedTuple):
    """What a loss gets for some samples, and their number."""

    output: Any
    targets: Any
    samples: int


def join_batches(batches: Iterable[LossArguments]) -> Iterator[LossArguments]:
    """Yield successive batches as one, as far as they have the same shapes and fit into memory."""
    held: list[LossArguments] = []
    for batch in batches:
        samples = sum(each.samples for each in (*held, batch))
        values = sum(tensor.numel() for tensor in iter_tensors(batch[:2])) * samples / batch.samples
        if held and (samples > _MAX_SAMPLES or values > MAX_VALUES or not _can_join(held[0], batch)):
            yield _join(held)
            held = []
        held.append(map_tensors(torch.clone, batch))  # a model may reuse its memory
    if held:
        yield _join(held)


def _can_join(first: LossArguments, second: LossArguments) -> bool:
    shapes = [[tensor.shape[1:] for tensor in iter_tensors(each[:2])] for each in (first, second)]
    return shapes[0] == shapes[1] and all(_has_rows(each[:2], each.samples) for each in (first, second))


def _has_rows(tree: Any, samples: int) -> bool:
    """Return whether a tree holds nothing but tensors with a row for each sample."""
    if isinstance(tree, Mapping | tuple | list):
        return all(_has_rows(each, samples) for each in (tree.values() if isinstance(tree, Mapping) else tree))
    return tree is None or (isinstance(tree, Tensor) and tree.shape[:1] == (samples,))


def _join(batches: list[LossArguments]) -> LossArguments:
    if len(batches) == 1:
        return batches[0]
    columns = zip(*(iter_tensors(each[:2]) for each in batches), strict=True)
    output, targets = map_tensors(lambda _: torch.cat(next(columns)), batches[0][:2])
    return LossArguments(output, targets, sum(each.samples for each in batches))
