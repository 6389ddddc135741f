"""All-reduce of small tensors over many ranks, with a logarithmic number of messages (Bruck 1997)."""

from __future__ import annotations  # import torch lazily: ranks connect before loading it, which takes seconds

from functools import cache
from typing import TYPE_CHECKING, Final

import numpy as np

from structlearn.hpc.comm.allreduce import PairwiseMean

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Sequence

    import torch

MIN_RANKS: Final = 32
"""Smallest world size at which Bruck's algorithm is faster. Time per rank for 10,000 elements, Bruck and pairwise:
0.53 and 0.40 ms with 20 ranks, 0.65 and 1.10 ms with 64.
"""
MAX_FORWARDED_BYTES: Final = 2**15
"""Limit on the bytes of a shard times the number of rounds. Beyond it, copying costs more than the saved messages."""


def should_use_bruck(nbytes: int, ranks: int) -> bool:
    """Return whether a mean of ``nbytes`` over ``ranks`` ranks should use :class:`BruckMean`."""
    return ranks >= MIN_RANKS and nbytes * len(_round_distances(ranks)) <= MAX_FORWARDED_BYTES * ranks


class BruckMean(PairwiseMean):
    """A mean whose shards are forwarded through the ranks at distances 1, 2, 4, ...

    Each of W ranks sends 2 log2(W) messages instead of 2 (W - 1), and 1 + log2(W) / 2 times its values instead of
    twice. Nothing is summed while forwarding, so the result has the same bits as :class:`PairwiseMean`. Partial sums in
    each round would change the order of additions. Ialltoall followed by Iallgather is not used because ranks with
    several means in flight would start the second collective in different orders.
    """

    def _run_phases(self) -> Iterator[Callable[[], bool]]:
        values, rank, size = self._values, self._rank, self._size
        with self._side_stream():
            rows = values.new_zeros((size, max(2, -(-len(values) // size))))  # 2: see _presum_rows
            rows.view(-1)[: len(values)] = values
            rows = rows.roll(-rank, 0)
        yield from self._all_to_all(rows)
        with self._side_stream():
            ordered = rows.flip(0).roll(rank + 1, 0)
        self._reduce(_presum_rows(ordered), rows[0])
        yield from self._all_gather(rows)
        with self._side_stream():
            values.copy_(rows.roll(rank, 0).view(-1)[: len(values)])
        yield from self._wait_for_kernels()

    def _all_to_all(self, rows: torch.Tensor) -> Iterator[Callable[[], bool]]:
        """Send row j to rank + j, and replace it by row j of rank - j."""
        for distance in _round_distances(self._size):
            with self._side_stream():
                moving = _rows_to_forward(self._size, distance, rows.device)
                out = rows.index_select(0, moving)
                into = out.new_empty(out.shape)
            yield from self._wait_for_kernels()
            yield self._start_shift(self._tag, into, out, distance)
            with self._side_stream():
                rows.index_copy_(0, moving, into)

    def _all_gather(self, rows: torch.Tensor) -> Iterator[Callable[[], bool]]:
        """Replace row j by row 0 of rank + j."""
        yield from self._wait_for_kernels()
        for distance in _round_distances(self._size):
            into = rows[distance : 2 * distance]
            yield self._start_shift(self._tag + 1, into, rows[: len(into)], -distance)

    def _start_shift(self, tag: int, into: torch.Tensor, out: torch.Tensor, distance: int) -> Callable[[], bool]:
        """Start sending to rank + distance and receiving from rank - distance."""
        source, to = (self._rank - distance) % self._size, (self._rank + distance) % self._size
        return self._start_transfers(tag, {source: into.view(-1)}, {to: out.view(-1)})


def _presum_rows(rows: torch.Tensor) -> Sequence[torch.Tensor]:
    """Return the rows to add. On the CPU they are summed here, in a single call.

    numpy adds contiguous rows in order if they have at least two elements. torch's sum uses another order.
    """
    import torch

    if not rows.is_cpu:
        return rows.unbind()
    numbers = (rows.float() if rows.element_size() == 2 else rows).numpy()
    with np.errstate(all="ignore"):
        return [torch.from_numpy(np.add.reduce(numbers, initial=-0.0))]


def _round_distances(ranks: int) -> list[int]:
    return [1 << power for power in range((ranks - 1).bit_length())]


@cache
def _rows_to_forward(ranks: int, distance: int, device: torch.device) -> torch.Tensor:
    """Return the indices of the rows that are forwarded over a distance: those with its bit set."""
    import torch

    return torch.tensor([row for row in range(ranks) if row & distance], device=device)
