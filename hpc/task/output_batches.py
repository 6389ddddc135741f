"""Regroup the outputs and targets of evaluated batches."""

from collections.abc import Iterable, Iterator
from typing import Final

import torch
from torch import Tensor

OutputsAndTargets = tuple[Tensor, Tensor]
"""Outputs and targets of a batch."""

_MIN_VALUES_PER_COUNT: Final = 1 << 16
"""Output values of small batches that are counted in one go: counting takes 15 operators, whatever the size."""


def concatenate_batches(batches: list[OutputsAndTargets]) -> OutputsAndTargets:
    """Return batches as one."""
    if len(batches) == 1:
        return batches[0]
    return torch.cat([outputs for outputs, _ in batches]), torch.cat([targets for _, targets in batches])


def group_small_batches(batches: Iterable[OutputsAndTargets]) -> Iterator[list[OutputsAndTargets]]:
    """Yield lists of successive batches that can be concatenated, each large enough to be worth counting."""
    waiting: list[OutputsAndTargets] = []
    for outputs, targets in batches:
        if waiting and waiting[0][0].shape[1:] != outputs.shape[1:]:  # sequences of another length
            yield waiting
            waiting = []
        full = (len(waiting) + 1) * outputs.numel() >= _MIN_VALUES_PER_COUNT
        waiting.append((outputs if full else outputs.clone(), targets))  # the model may reuse its memory
        if full:
            yield waiting
            waiting = []
    if waiting:
        yield waiting


def regroup_batches(batches: Iterable[OutputsAndTargets], size: int) -> Iterator[OutputsAndTargets]:
    """Regroup batches into groups of ``size`` samples, or fewer where their shape changes.

    The last group never has a single sample.
    """
    held: list[OutputsAndTargets] = []
    samples = 0
    for batch in batches:
        if held and held[0][0].shape[1:] != batch[0].shape[1:]:
            yield concatenate_batches(held)
            held, samples = [], 0
        held.append((batch[0].clone(), batch[1]))
        samples += len(batch[1])
        while samples > size + 1:
            outputs, targets = concatenate_batches(held)
            held, samples = [(outputs[size:], targets[size:])], samples - size
            yield outputs[:size], targets[:size]
    if held:
        yield concatenate_batches(held)
