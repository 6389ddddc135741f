"""Mean of few values over many ranks, with a number of messages that grows as the logarithm of the ranks."""

from __future__ import annotations  # no torch at import: ranks connect before they spend seconds on loading it

from functools import cache
from typing import TYPE_CHECKING, Final

import numpy as np

from structlearn.hpc.comm.mean import MpiMean

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Sequence

    import torch

FEWEST_RANKS: Final = 32
"""Fewest ranks for which a relay pays. A rank's own time for 10,000 numbers, relayed and direct: 0.53 and 0.40 ms among
20 ranks, 0.65 and 1.10 among 64."""
DETOUR: Final = 2**15
"""Most bytes of a piece, times the number of rounds. To copy more takes longer than the messages that are saved."""


def relayed(nbytes: int, ranks: int) -> bool:
    """Return whether a mean of so many bytes is relayed."""
    return ranks >= FEWEST_RANKS and nbytes * len(_distances(ranks)) <= DETOUR * ranks


class RelayedMean(MpiMean):
    """A mean whose pieces are passed on by the ranks 1, 2, 4, ... places away (Bruck 1997).

    Each of W ranks sends 2 log2(W) messages in place of 2 (W - 1), and 1 + log2(W) / 2 times its values in place of
    twice. Nothing is added on the way, so the mean has the bits of :class:`MpiMean`. Rejected: partial sums in each
    round, which change the order of the additions; Ialltoall and Iallgather, because ranks with several means under way
    would start the second in different orders.
    """

    def _go(self) -> Iterator[Callable[[], bool]]:
        values, rank, size = self._values, self._rank, self._size
        with self._beside():
            rows = values.new_zeros((size, max(2, -(-len(values) // size))))  # two: see _summands
            rows.view(-1)[: len(values)] = values
            rows = rows.roll(-rank, 0)
        yield from self._deliver(rows)
        with self._beside():
            ordered = rows.flip(0).roll(rank + 1, 0)
        self._add(_summands(ordered), rows[0])
        yield from self._spread(rows)
        with self._beside():
            values.copy_(rows.roll(rank, 0).view(-1)[: len(values)])
        yield from self._settle()

    def _deliver(self, rows: torch.Tensor) -> Iterator[Callable[[], bool]]:
        """Send row j to the rank j places on, and replace it by that of the rank j places back."""
        for distance in _distances(self._size):
            with self._beside():
                moving = _moving(self._size, distance, rows.device)
                out = rows.index_select(0, moving)
                into = out.new_empty(out.shape)
            yield from self._settle()
            yield self._pass(self._tag, into, out, distance)
            with self._beside():
                rows.index_copy_(0, moving, into)

    def _spread(self, rows: torch.Tensor) -> Iterator[Callable[[], bool]]:
        """Replace row j by row 0 of the rank j places on."""
        yield from self._settle()
        for distance in _distances(self._size):
            into = rows[distance : 2 * distance]
            yield self._pass(self._tag + 1, into, rows[: len(into)], -distance)

    def _pass(self, tag: int, into: torch.Tensor, out: torch.Tensor, distance: int) -> Callable[[], bool]:
        """Start to send to the rank so many places on, and to receive from that so many back."""
        source, to = (self._rank - distance) % self._size, (self._rank + distance) % self._size
        return self._post(tag, {source: into.view(-1)}, {to: out.view(-1)})


def _summands(rows: torch.Tensor) -> Sequence[torch.Tensor]:
    """Return the rows; on the CPU their sum, made in one call.

    numpy adds contiguous rows in their order if they have at least two numbers. torch's sum takes another order.
    """
    import torch

    if not rows.is_cpu:
        return rows.unbind()
    numbers = (rows.float() if rows.element_size() == 2 else rows).numpy()
    with np.errstate(all="ignore"):
        return [torch.from_numpy(np.add.reduce(numbers, initial=-0.0))]


def _distances(ranks: int) -> list[int]:
    return [1 << power for power in range((ranks - 1).bit_length())]


@cache
def _moving(ranks: int, distance: int, device: torch.device) -> torch.Tensor:
    """Return the numbers of the rows that are sent over a distance: those that have its bit."""
    import torch

    return torch.tensor([row for row in range(ranks) if row & distance], device=device)
