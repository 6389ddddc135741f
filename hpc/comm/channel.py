"""Non-blocking messages between ranks, over MPI."""

from __future__ import annotations  # no torch at import: ranks connect before they spend seconds on loading it

from typing import TYPE_CHECKING, Any

from structlearn.hpc.comm.large import start_whole

if TYPE_CHECKING:
    from structlearn.hpc.comm.communicator import Buffer


_LOOKS = 4
"""Calls that look for a message. MPICH takes in one packet a call, and finds a message one call later: in the second to
fourth call (MPICH 5.0.2); Open MPI 5.0.11 in the second. A call costs about 0.3 us, waking the thread up to 250 us."""


class _Flight:
    def __init__(self, request: Any, *buffers: Buffer) -> None:
        self._request, self._buffers = request, buffers  # MPI reads and writes them until it is done

    def done(self) -> bool:
        return bool(self._request.Test())

    def cancel(self) -> None:
        self._request.Cancel()
        self._request.Wait()


class _Receive:
    """A receive from any rank: it first looks for a message, then receives exactly that one.

    It posts no receive from MPI.ANY_SOURCE: between machines, MPICH 5.0.2 over UCX loses messages received in that way
    (2 or 3 of 1,000 arrived; experiments/gossip_chaos). So there is also no posted receive to cancel.
    """

    def __init__(self, mpi: Any, comm: Any, into: Buffer) -> None:
        self._mpi, self._comm, self._into = mpi, comm, into
        self._request: Any = None
        self._sender: int | None = None

    def done(self) -> bool:
        if self._request is None:
            status = self._mpi.Status()
            for _ in range(_LOOKS):
                if (message := self._comm.Improbe(self._mpi.ANY_SOURCE, status=status)) is not None:
                    break
            else:
                return False
            self._sender = status.Get_source()
            self._request = start_whole(self._mpi, message.Irecv, self._into)
        return bool(self._request.Test())

    def sender(self) -> int | None:
        return self._sender

    def cancel(self) -> None:
        assert self._request is None, "a message is under way that nobody waits for"


class MpiChannel:
    """Messages on an MPI communicator that nothing else uses.

    Args:
        mpi: the module ``mpi4py.MPI``.
        comm: the communicator.
    """

    def __init__(self, mpi: Any, comm: Any) -> None:
        self._mpi, self._comm = mpi, comm

    def send(self, message: Buffer, to: int) -> _Flight:
        """Start to send a message; MPI reads it until the flight is done."""
        return _Flight(start_whole(self._mpi, self._comm.Isend, message, to), message)

    def receive(self, into: Buffer) -> _Receive:
        """Receive a message from any rank."""
        return _Receive(self._mpi, self._comm, into)

    def sum_(self, values: Buffer) -> _Flight:
        """Start to sum values over ranks, in place."""
        return _Flight(self._comm.Iallreduce(self._mpi.IN_PLACE, values), values)

    def expect(self, sent: Buffer, expected: Buffer) -> _Flight:
        """Start to sum ``sent`` over ranks; each rank gets only its own entry of the sum."""
        return _Flight(self._comm.Ireduce_scatter_block(sent, expected), sent, expected)

    def barrier(self) -> _Flight:
        """Start a non-blocking barrier."""
        return _Flight(self._comm.Ibarrier())
