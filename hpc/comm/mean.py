"""Mean over ranks, computed while the ranks do other work."""

from __future__ import annotations  # no torch at import: ranks connect before they spend seconds on loading it

import math
from contextlib import AbstractContextManager, nullcontext
from functools import partial
from types import SimpleNamespace
from typing import TYPE_CHECKING, Any

from structlearn.hpc.comm.large import pieces

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Mapping, Sequence

    import torch


class MpiMean:
    """A mean under way: each rank averages one piece of all ranks' values, and sends it to all ranks.

    The ranks exchange messages in pairs. As many bytes are sent as in the best allreduce, and each element is added by
    one rank alone, in the order of ranks. The alternative, Iallreduce, allocates memory in every call, and the division
    then takes a pass over all values, not over 1/W of them (W ranks). Times of Iallreduce against this class (2 ranks,
    in place, without the division): MPICH 5.0, 20M floats 36 ms against 18, 5M 4.3 against 3.5, 262,144 0.19 against
    0.28; Open MPI 5.0 on a busy machine 458 against 109, 36 against 14, 7.0 against 3.3. MPI cannot add bfloat16, and
    would round each partial sum of float16.

    Values on a CUDA device are added there. MPI does not know CUDA streams. So before MPI gets memory, an event
    confirms that no kernel uses it any more. Received values are visible to all kernels.

    Args:
        wait: waits for a request, with the deadline.
        mpi: the module ``mpi4py.MPI``.
        comm: its communicator.
        values: the values to average, in place.
        divisor: the number of ranks, or 1 to get the sum.
        tag: the tag of its messages; the next number is used, too.
        spare: buffers to use again for means of this size: new memory costs as much as the message. (On a CUDA device
            it does not, because torch caches it.)
        stream: the stream in which values on a CUDA device are added.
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
        self._wait, self._mpi, self._comm, self._divisor = wait, mpi, comm, divisor
        self._tag, self._spare, self._stream = tag, spare, stream
        self._values, self._size, self._rank = values, int(comm.size), int(comm.rank)
        self._steps = self._go()
        self._awaited = next(self._steps, None)

    def done(self) -> bool:
        """Return whether the mean is ready. Each call also advances it."""
        while self._awaited is not None and self._awaited():
            self._awaited = next(self._steps, None)
        return self._awaited is None

    def wait(self) -> None:
        """Wait until the mean is ready, with the deadline."""
        while self._awaited is not None:
            self._wait(SimpleNamespace(Test=self._awaited))
            self._awaited = next(self._steps, None)

    def _go(self) -> Iterator[Callable[[], bool]]:
        """Compute the mean, and yield a test for each operation to wait for."""
        parts = self._values.tensor_split(self._size)
        own = parts[self._rank]
        with self._beside():
            room = self._spare.pop() if self._spare else own.new_empty((self._size - 1, len(parts[0])))
        mine = list(room[:, : len(own)].unbind())  # each rank's values for the piece that this rank averages
        mine.insert(self._rank, own)
        yield from self._settle()  # a kernel may still use new memory for its earlier purpose
        yield self._swap(self._tag, mine, parts)
        self._add(mine, own)
        yield from self._settle()
        yield self._swap(self._tag + 1, parts, [own] * self._size)
        self._spare.append(room)

    def _settle(self) -> Iterator[Callable[[], bool]]:
        """Yield a test whether all kernels so far have finished, if there are any."""
        if self._stream is not None:
            yield self._stream.record_event().query

    def _beside(self) -> AbstractContextManager[object]:
        import torch

        return nullcontext() if self._stream is None else torch.cuda.stream(self._stream)

    def _add(self, rows: Sequence[torch.Tensor], own: torch.Tensor) -> None:
        """Write the mean of rows, added in their order, into ``own``. The first row may be overwritten."""
        import torch

        narrow = own.element_size() == 2
        with self._beside():
            total = rows[0].float() if narrow else rows[0]
            for theirs in rows[1:]:
                total += theirs
            torch.div(total, self._divisor, out=own)
            if narrow:  # a ReLU can hide an infinite weight, but not nan
                own.nan_to_num_(math.nan, math.nan, math.nan)

    def _swap(self, tag: int, into: Sequence[torch.Tensor], out: Sequence[torch.Tensor]) -> Callable[[], bool]:
        """Start to receive from and send to every other rank, the next one first. Return a test whether it is done."""
        others = [(self._rank + step) % len(out) for step in range(1, len(out))]
        return self._post(tag, {rank: into[rank] for rank in reversed(others)}, {rank: out[rank] for rank in others})

    def _post(self, tag: int, into: Mapping[int, torch.Tensor], out: Mapping[int, torch.Tensor]) -> Callable[[], bool]:
        """Start to receive and send flat tensors, given by the other rank. Return a test whether it is done."""
        receives = [self._comm.Irecv(piece, rank, tag) for rank, flat in into.items() for piece in _bytes(flat)]
        sends = [self._comm.Isend(piece, rank, tag) for rank, flat in out.items() for piece in _bytes(flat)]
        return partial(self._mpi.Request.Testall, receives + sends)


def _bytes(values: torch.Tensor) -> list[Any]:
    """Return values as messages of bytes: MPI only moves them, and numpy does not know bfloat16.

    mpi4py also accepts tensors, which tell it their device (DLPack), but numpy arrays are faster.
    """
    import torch

    values = values.view(torch.uint8)
    return pieces(values if values.is_cuda else values.numpy())
