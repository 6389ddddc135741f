"""Non-blocking all-to-all of bytes over MPI."""

from __future__ import annotations  # import torch lazily: ranks connect before loading it, which takes seconds

from typing import TYPE_CHECKING, Any

from structlearn.hpc.comm.transfer import Transfer

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

    import torch


class MpiAllToAll:
    """All-to-all on a dedicated MPI communicator.

    Args:
        wait: waits for a request with the deadline, given a label.
        mpi: the module ``mpi4py.MPI``.
        comm: the communicator, which nothing else may use.
    """

    def __init__(self, wait: Callable[[Any, str], None], mpi: Any, comm: Any) -> None:
        self._wait, self._mpi, self._comm = wait, mpi, comm

    def start(self, out: torch.Tensor, into: torch.Tensor, label: str) -> Transfer:
        """Start sending row j of ``out`` to rank j, and receiving row j of ``into`` from rank j."""
        return _RowTransfer(lambda request: self._wait(request, label), self._mpi, self._comm, out, into)


class _RowTransfer(Transfer):
    """One all-to-all. Rows on a CUDA device go through pinned memory: compressed, they are small."""

    def __init__(self, wait: Callable[[Any], None], mpi: Any, comm: Any, out: torch.Tensor, into: torch.Tensor) -> None:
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
