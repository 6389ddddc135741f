"""Non-blocking point-to-point messages and collectives over MPI."""

from __future__ import annotations  # import torch lazily: ranks connect before loading it, which takes seconds

from typing import TYPE_CHECKING, Any

from structlearn.hpc.comm.large_counts import start_large_message

if TYPE_CHECKING:
    from structlearn.hpc.comm.communicator import Buffer


_PROBES_PER_POLL = 4
"""Probe calls per poll. MPICH handles one packet per call and reports a message one call later, so in the second to
fourth call (MPICH 5.0.2; Open MPI 5.0.11 in the second). A call costs about 0.3 us, a thread wake-up up to 250 us.
"""


class _MpiRequest:
    def __init__(self, request: Any, *buffers: Buffer) -> None:
        self._request, self._buffers = request, buffers  # keep the buffers alive while MPI uses them

    def done(self) -> bool:
        return bool(self._request.Test())

    def cancel(self) -> None:
        self._request.Cancel()
        self._request.Wait()


class _MpiReceive:
    """Receive from any rank, by probing for a message and then receiving exactly that one.

    No receive is posted with MPI.ANY_SOURCE: between machines, MPICH 5.0.2 over UCX loses such messages (2 or 3 of
    1,000 arrived; experiments/gossip_chaos). As a result there is never a posted receive to cancel.
    """

    def __init__(self, mpi: Any, comm: Any, into: Buffer) -> None:
        self._mpi, self._comm, self._into = mpi, comm, into
        self._request: Any = None
        self._sender: int | None = None

    def done(self) -> bool:
        if self._request is None:
            status = self._mpi.Status()
            for _ in range(_PROBES_PER_POLL):
                if (message := self._comm.Improbe(self._mpi.ANY_SOURCE, status=status)) is not None:
                    break
            else:
                return False
            self._sender = status.Get_source()
            self._request = start_large_message(self._mpi, message.Irecv, self._into)
        return bool(self._request.Test())

    def sender(self) -> int | None:
        return self._sender

    def cancel(self) -> None:
        assert self._request is None, "a matched message cannot be canceled"


class MpiChannel:
    """A channel on a dedicated MPI communicator.

    Args:
        mpi: the module ``mpi4py.MPI``.
        comm: the communicator, which nothing else may use.
    """

    def __init__(self, mpi: Any, comm: Any) -> None:
        self._mpi, self._comm = mpi, comm

    def send(self, message: Buffer, to: int) -> _MpiRequest:
        """Start sending a message. MPI reads the buffer until the request is done."""
        return _MpiRequest(start_large_message(self._mpi, self._comm.Isend, message, to), message)

    def receive(self, into: Buffer) -> _MpiReceive:
        """Start receiving a message from any rank."""
        return _MpiReceive(self._mpi, self._comm, into)

    def all_reduce_(self, values: Buffer) -> _MpiRequest:
        """Start an in-place sum over ranks."""
        return _MpiRequest(self._comm.Iallreduce(self._mpi.IN_PLACE, values), values)

    def count_incoming(self, sent: Buffer, expected: Buffer) -> _MpiRequest:
        """Start a reduce-scatter of ``sent``: each rank gets its own entry of the sum."""
        return _MpiRequest(self._comm.Ireduce_scatter_block(sent, expected), sent, expected)

    def barrier(self) -> _MpiRequest:
        """Start a non-blocking barrier."""
        return _MpiRequest(self._comm.Ibarrier())
