"""Non-blocking all-reduce (mean or sum) built from point-to-point messages.

Small tensors over many ranks take a logarithmic number of messages: see :class:`BruckMean`.
"""

import math
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, nullcontext
from functools import cache
from typing import TYPE_CHECKING, Any, Final

import numpy as np

from structlearn.hpc.comm.transfer import Transfer

if TYPE_CHECKING:  # import torch lazily: ranks connect before loading it, which takes seconds
    import torch


BRUCK_MIN_RANKS: Final = 32
"""Smallest world size at which Bruck's algorithm is faster. Time per rank for 10,000 elements, Bruck and pairwise:
0.53 and 0.40 ms with 20 ranks, 0.65 and 1.10 ms with 64.
"""
MAX_FORWARDED_BYTES: Final = 2**15
"""Limit on the bytes of a shard times the number of rounds. Beyond it, copying costs more than the saved messages."""


class PairwiseMean(Transfer):
    """A mean in flight: a reduce-scatter followed by an all-gather.

    Message order for W ranks, with the values split into W shards:

    1. Each rank sends shard j to rank j, and receives its own shard from every other rank (``tag``).
    2. It adds the W copies of its shard in rank order, and divides.
    3. It sends the result to every other rank, and receives theirs (``tag + 1``).

    This sends as few bytes as the best all-reduce, and each element is summed by a single rank, so all ranks get the
    same bits. Iallreduce allocates memory in every call, and leaves a division over all values instead of 1/W of them.
    Iallreduce against this class (2 ranks, in place, without the division): MPICH 5.0, 20M floats 36 ms against 18,
    5M 4.3 against 3.5, 262,144 0.19 against 0.28; Open MPI 5.0 on a busy machine 458 against 109, 36 against 14,
    7.0 against 3.3. MPI also cannot add bfloat16, and would round every partial sum of float16.

    CUDA tensors are summed on the device. MPI is unaware of streams, so an event confirms that no kernel still uses a
    buffer before MPI gets it. Received values are visible to all kernels.

    Args:
        wait: waits for a request, with the deadline.
        mpi: the module ``mpi4py.MPI``.
        comm: its communicator.
        values: the values to average, in place.
        divisor: the number of ranks, or 1 to get the sum.
        tag: the first of the two message tags.
        spare: pool of scratch buffers for means of this size: fresh memory costs as much as the message. (Not on CUDA,
            where torch caches allocations.)
        stream: the stream on which CUDA tensors are summed.
    """

    def __init__(
        self,
        wait: Callable[[Any], None],
        mpi: Any,
        comm: Any,
        values: "torch.Tensor",
        divisor: int,
        tag: int,
        spare: "list[torch.Tensor]",
        stream: "torch.cuda.Stream | None" = None,
    ) -> None:
        self._values, self._divisor, self._tag, self._spare, self._stream = values, divisor, tag, spare, stream
        super().__init__(wait, mpi, comm)

    def _run_phases(self) -> Iterator[Callable[[], bool]]:
        """Compute the mean, yielding a completion test for each operation that must be waited for."""
        parts = self._values.tensor_split(self._size)
        shard = parts[self._rank]
        with self._side_stream():
            scratch = self._spare.pop() if self._spare else shard.new_empty((self._size - 1, len(parts[0])))
        summands = list(scratch[:, : len(shard)].unbind())  # every rank's copy of this rank's shard
        summands.insert(self._rank, shard)
        yield from self._wait_for_kernels()  # a pending kernel may still use the recycled memory
        yield self._start_all_to_all(self._tag, summands, parts)
        self._reduce(summands, shard)
        yield from self._wait_for_kernels()
        yield self._start_all_to_all(self._tag + 1, parts, [shard] * self._size)
        self._spare.append(scratch)

    def _wait_for_kernels(self) -> Iterator[Callable[[], bool]]:
        """On CUDA, yield a completion test for all kernels queued so far."""
        if self._stream is not None:
            yield self._stream.record_event().query

    def _side_stream(self) -> AbstractContextManager[object]:
        import torch

        return nullcontext() if self._stream is None else torch.cuda.stream(self._stream)

    def _reduce(self, rows: "Sequence[torch.Tensor]", out: "torch.Tensor") -> None:
        """Write the mean of the rows, added in order, into ``out``. The first row may be overwritten."""
        import torch

        is_16_bit = out.element_size() == 2
        with self._side_stream():
            total = rows[0].float() if is_16_bit else rows[0]
            for row in rows[1:]:
                total += row
            torch.div(total, self._divisor, out=out)
            if is_16_bit:  # a ReLU can hide an infinite weight, but not nan
                out.nan_to_num_(math.nan, math.nan, math.nan)


def should_use_bruck(nbytes: int, ranks: int) -> bool:
    """Return whether a mean of ``nbytes`` over ``ranks`` ranks should use :class:`BruckMean`."""
    return ranks >= BRUCK_MIN_RANKS and nbytes * len(_round_distances(ranks)) <= MAX_FORWARDED_BYTES * ranks


class BruckMean(PairwiseMean):
    """A mean whose shards are forwarded through the ranks at distances 1, 2, 4, ... (Bruck 1997).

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

    def _all_to_all(self, rows: "torch.Tensor") -> Iterator[Callable[[], bool]]:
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

    def _all_gather(self, rows: "torch.Tensor") -> Iterator[Callable[[], bool]]:
        """Replace row j by row 0 of rank + j."""
        yield from self._wait_for_kernels()
        for distance in _round_distances(self._size):
            into = rows[distance : 2 * distance]
            yield self._start_shift(self._tag + 1, into, rows[: len(into)], -distance)

    def _start_shift(self, tag: int, into: "torch.Tensor", out: "torch.Tensor", distance: int) -> Callable[[], bool]:
        """Start sending to rank + distance and receiving from rank - distance."""
        source, to = (self._rank - distance) % self._size, (self._rank + distance) % self._size
        return self._start_transfers(tag, {source: into.view(-1)}, {to: out.view(-1)})


def _presum_rows(rows: "torch.Tensor") -> "Sequence[torch.Tensor]":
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
def _rows_to_forward(ranks: int, distance: int, device: "torch.device") -> "torch.Tensor":
    """Return the indices of the rows that are forwarded over a distance: those with its bit set."""
    import torch

    return torch.tensor([row for row in range(ranks) if row & distance], device=device)
