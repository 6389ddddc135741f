"""Non-blocking all-reduce (mean or sum) built from point-to-point messages."""

from __future__ import annotations  # import torch lazily: ranks connect before loading it, which takes seconds

import math
from contextlib import AbstractContextManager, nullcontext
from typing import TYPE_CHECKING, Any

from structlearn.hpc.comm.transfer import Transfer

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Sequence

    import torch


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
        values: torch.Tensor,
        divisor: int,
        tag: int,
        spare: list[torch.Tensor],
        stream: torch.cuda.Stream | None = None,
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

    def _reduce(self, rows: Sequence[torch.Tensor], out: torch.Tensor) -> None:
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
