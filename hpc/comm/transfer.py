"""Non-blocking collectives built from MPI's point-to-point messages. ``allreduce.py`` adds those that sum.

Buffers may have more elements than an MPI count can hold.
Before MPI 4.0 a count is a C int, which limits a byte message to 2 GiB. MPICH supports large counts since 4.0;
Open MPI 4.1 and 5.0 do not.
"""

from abc import ABC, abstractmethod
from collections.abc import Callable, Iterator, Mapping, Sequence
from functools import partial
from types import SimpleNamespace
from typing import TYPE_CHECKING, Any

from structlearn.hpc.comm.mpi_lock import MPI_LOCK, call_mpi
from structlearn.torch_utils.traffic import count_all_gather

if TYPE_CHECKING:  # import torch lazily: ranks connect before loading it, which takes seconds
    import torch

MAX_COUNT = 2**30
"""Largest count that is passed to MPI."""


class Transfer(ABC):
    """A collective in flight, whose phases follow each other as it is polled. The first begins at once.

    Args:
        wait: waits for a request, with the deadline.
        mpi: the module ``mpi4py.MPI``.
        comm: its communicator.
    """

    def __init__(self, wait: Callable[[Any], None], mpi: Any, comm: Any) -> None:
        self._wait, self._mpi, self._comm = wait, mpi, comm
        self._size, self._rank = int(comm.size), int(comm.rank)
        self._phases = self._run_phases()
        self._awaited = next(self._phases, None)

    def done(self) -> bool:
        """Make progress, and return whether the result is ready."""
        while self._awaited is not None and self._awaited():
            self._awaited = next(self._phases, None)
        return self._awaited is None

    def wait(self) -> None:
        """Wait until the result is ready, with the deadline."""
        while self._awaited is not None:
            self._wait(SimpleNamespace(Test=self._awaited))
            self._awaited = next(self._phases, None)

    @abstractmethod
    def _run_phases(self) -> Iterator[Callable[[], bool]]:
        """Run the collective, yielding a completion test for each operation that must be waited for."""

    def _start_all_to_all(
        self, tag: int, into: "Sequence[torch.Tensor]", out: "Sequence[torch.Tensor]"
    ) -> Callable[[], bool]:
        """Start exchanging with every other rank, sending to the next rank first. Return a completion test."""
        others = [(self._rank + step) % len(out) for step in range(1, len(out))]
        return self._start_transfers(
            tag, {rank: into[rank] for rank in reversed(others)}, {rank: out[rank] for rank in others}
        )

    def _start_transfers(
        self, tag: int, into: "Mapping[int, torch.Tensor]", out: "Mapping[int, torch.Tensor]"
    ) -> Callable[[], bool]:
        """Start receiving and sending flat tensors, keyed by peer rank. Return a completion test."""
        with MPI_LOCK:
            receives = [
                self._comm.Irecv(piece, rank, tag) for rank, flat in into.items() for piece in _as_byte_chunks(flat)
            ]
            sends = [
                self._comm.Isend(piece, rank, tag) for rank, flat in out.items() for piece in _as_byte_chunks(flat)
            ]
        return partial(call_mpi, self._test_all, receives + sends, [])

    def _test_all(self, requests: list[Any], statuses: list[Any]) -> bool:
        """Return whether all requests are done. If one has failed, raise its error: Testall's own names no cause."""
        try:
            return bool(self._mpi.Request.Testall(requests, statuses))
        except self._mpi.Exception as error:
            if error.Get_error_class() == self._mpi.ERR_IN_STATUS:
                for status in statuses:
                    if status.Get_error() not in {self._mpi.SUCCESS, self._mpi.ERR_PENDING}:
                        raise self._mpi.Exception(status.Get_error()) from error
            raise


def _as_byte_chunks(values: "torch.Tensor") -> list[Any]:
    """Return the values as chunks of bytes: MPI only transfers them, and numpy has no bfloat16.

    mpi4py also accepts tensors, whose device it learns through DLPack, but numpy arrays are faster.
    """
    import torch

    values = values.view(torch.uint8)
    return split_for_mpi(values if values.is_cuda else values.numpy())


class MpiAllToAll:
    """All-to-all on a dedicated MPI communicator.

    Args:
        wait: waits for a request with the deadline, given a label.
        mpi: the module ``mpi4py.MPI``.
        comm: the communicator, which nothing else may use.
    """

    def __init__(self, wait: Callable[[Any, str], None], mpi: Any, comm: Any) -> None:
        self._wait, self._mpi, self._comm = wait, mpi, comm

    def start(self, out: "torch.Tensor", into: "torch.Tensor", label: str) -> Transfer:
        """Start sending row j of ``out`` to rank j, and receiving row j of ``into`` from rank j."""
        count_all_gather(into.nbytes, len(into))
        return _RowTransfer(lambda request: self._wait(request, label), self._mpi, self._comm, out, into)


class _RowTransfer(Transfer):
    """One all-to-all. Rows on a CUDA device go through pinned memory: compressed, they are small."""

    def __init__(
        self, wait: Callable[[Any], None], mpi: Any, comm: Any, out: "torch.Tensor", into: "torch.Tensor"
    ) -> None:
        self._out, self._into = out, into
        super().__init__(wait, mpi, comm)

    def _run_phases(self) -> Iterator[Callable[[], bool]]:
        import torch

        out, into = self._out, self._into
        if out.is_cuda:
            out = out.to("cpu", non_blocking=True)
            into = torch.empty(into.shape, dtype=into.dtype, device="cpu", pin_memory=True)
            yield torch.cuda.current_stream(self._out.device).record_event().query
        into[self._rank] = out[self._rank]
        yield self._start_all_to_all(0, into.unbind(), out.unbind())
        if into is not self._into:
            self._into.copy_(into, non_blocking=True)


def split_for_mpi(values: Any) -> list[Any]:
    """Split a contiguous array or tensor into views, one per MPI call. Its size must be the same on all ranks."""
    flat = values if values.ndim == 1 else values.reshape(-1)
    return [values] if len(flat) <= MAX_COUNT else [flat[at : at + MAX_COUNT] for at in range(0, len(flat), MAX_COUNT)]


def start_large_message(mpi: Any, start: Callable[..., Any], buffer: Any, *arguments: int) -> Any:
    """Start sending or receiving bytes as a single message, and return the request.

    This is for receivers that do not know the size. A large buffer is passed as one element of a derived datatype.
    """
    if buffer.nbytes <= MAX_COUNT:
        return start(buffer, *arguments)
    offsets = range(0, buffer.nbytes, MAX_COUNT)
    datatype = mpi.UNSIGNED_CHAR.Create_hindexed(
        [min(MAX_COUNT, buffer.nbytes - at) for at in offsets], offsets
    ).Commit()
    try:
        return start([buffer, 1, datatype], *arguments)
    finally:
        datatype.Free()  # MPI keeps it until the request is done
