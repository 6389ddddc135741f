"""The update of SHADE's running averages (Blot 2018, algorithm 5), for all layers at once."""

from collections import defaultdict
from collections.abc import Sequence
from typing import Any, Final, NamedTuple

import torch
from torch import Tensor

from structlearn.regularizers.shade.variance import Moments

EMA_DECAY: Final = 0.8
"""lambda of Blot 2018, algorithm 5: the fraction of a running average that is kept at each batch."""

_TINY: Final = 1e-12


class AverageUpdate(NamedTuple):
    """What one batch adds to the running averages before one rectifier."""

    averages: tuple[Tensor, Tensor, Tensor]
    """p^1, mu^0 and mu^1, [C] each."""
    sums: Moments
    samples: float


@torch.no_grad()
def apply_update(update: AverageUpdate) -> None:
    """Update the averages before one rectifier, in place."""
    _move_averages(update.averages, [total / update.samples for total in update.sums])


class UpdateQueue:
    """Hooks that collect the updates of a forward pass, and apply them together when it ends.

    An update is 20 kernels on short vectors, whether it is for one layer or for all.
    """

    def __init__(self) -> None:
        self._updates: list[AverageUpdate] = []
        self._in_forward = False

    def begin(self, *_: Any) -> None:
        """Start collecting, unless the model is being compiled: the compiler fuses the updates."""
        if not torch.compiler.is_compiling():
            self.end()  # KeyboardInterrupt skips that hook
            self._in_forward = True

    def add(self, update: AverageUpdate) -> None:
        """Queue an update. Apply it at once if only a part of the model was called."""
        if self._in_forward:
            self._updates.append(update)
        else:
            apply_update(update)

    def end(self, *_: Any) -> None:
        """Apply the queued updates."""
        if not self._in_forward:
            return
        updates, self._updates, self._in_forward = self._updates, [], False
        groups = defaultdict(list)
        for update in updates:
            groups[update.sums.p0.device, update.sums.p0.dtype].append(update)
        for group in groups.values():
            _apply_together(group)


@torch.no_grad()
def _apply_together(updates: Sequence[AverageUpdate]) -> None:
    averages = [update.averages[row] for row in range(3) for update in updates]
    sums = [update.sums[row] for row in range(3) for update in updates]
    means = torch.foreach.div(sums, [update.samples for update in updates] * 3)
    flat = torch.cat(averages)
    _move_averages(flat.chunk(3), torch.cat(means).chunk(3))
    torch.foreach.copy_(averages, flat.split([len(average) for average in averages]))


def _move_averages(averages: Sequence[Tensor], batch_means: Sequence[Tensor]) -> None:
    """Move p^1, mu^0 and mu^1, given a batch's means of p0, p0 y and p1 y.

    If a unit never finds its pattern, p^1 goes to 0, and so does mu^1, where 0 / 0 would be undefined. A unit whose
    sums are not finite keeps its averages: unlike BatchNorm's, these averages act in training.
    """
    present, mean0, mean1 = averages
    p0, p0_y, p1_y = batch_means
    finite = (p0 + p0_y + p1_y).isfinite()
    present.lerp_(torch.where(finite, 1 - p0, present), 1 - EMA_DECAY)
    batch_mean0 = p0_y / (1 - present).clamp(min=_TINY)
    mean0.lerp_(torch.where(finite, batch_mean0, mean0), 1 - EMA_DECAY)
    batch_mean1 = p1_y / present.clamp(min=_TINY)
    mean1.lerp_(torch.where(finite, batch_mean1, mean1), 1 - EMA_DECAY)
