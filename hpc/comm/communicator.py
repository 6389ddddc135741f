"""Interfaces for communication between ranks."""

from __future__ import annotations  # no torch at import: ranks connect before they spend seconds on loading it

from typing import TYPE_CHECKING, Any, Protocol

if TYPE_CHECKING:
    from contextlib import AbstractContextManager

    import numpy as np
    import torch

    Buffer = np.ndarray[Any, np.dtype[Any]]


class Pending(Protocol):
    """An operation under way."""

    def wait(self) -> int:
        """Wait for it and return its result."""
        ...


class Mean(Protocol):
    """A mean under way."""

    def done(self) -> bool:
        """Return whether the mean is ready. Each call also advances it."""
        ...

    def wait(self) -> None:
        """Wait until the mean is ready."""
        ...


class Flight(Protocol):
    """A message or a collective operation under way. It only advances in calls to :meth:`done`."""

    def done(self) -> bool:
        """Return whether it is complete. Each call also advances it."""
        ...

    def cancel(self) -> None:
        """Cancel a receive for which no message was sent."""
        ...


class Arrival(Flight, Protocol):
    """A receive under way."""

    def sender(self) -> int | None:
        """Return the rank that sent the message; None while no message has been found."""
        ...


class Channel(Protocol):
    """Non-blocking messages between ranks, on a communicator of their own.

    Buffers are contiguous numpy arrays, and belong to MPI until the flight is done. Use it from one thread at a time.
    """

    def send(self, message: Buffer, to: int) -> Flight:
        """Send bytes to a rank."""
        ...

    def receive(self, into: Buffer) -> Arrival:
        """Receive a message from any rank, at most as long as the buffer."""
        ...

    def sum_(self, values: Buffer) -> Flight:
        """Replace values by their sums over ranks. Collective, in the order of calls."""
        ...

    def expect(self, sent: Buffer, expected: Buffer) -> Flight:
        """Get the number of messages sent to this rank; ``sent`` counts those from it to each rank. Collective."""
        ...

    def barrier(self) -> Flight:
        """Start a barrier, which is done when every rank has called it. Collective."""
        ...


class Communicator(Protocol):
    """The ranks of one run.

    All methods except ``abort``, ``lost``, ``takes`` and ``cuda_aware`` are collective: ranks call them in one order.
    """

    rank: int
    size: int
    local_rank: int
    local_size: int
    vendor: str
    device_pointers: bool
    """Whether sums and means accept CUDA tensors; False until :mod:`structlearn.hpc.methods.pointers` has tested it."""

    def cuda_aware(self) -> bool:
        """Return whether the MPI library says that it accepts memory of CUDA devices."""
        ...

    def takes(self, device: torch.device) -> bool:
        """Return whether sums and means accept tensors on a device. Others must be copied to the host."""
        ...

    def sum_(self, values: torch.Tensor, what: str) -> None:
        """Replace a contiguous tensor by its sum over ranks, bit-identical on all of them.

        The tensor is on a device that :meth:`takes` accepts, and all kernels that write it have finished.
        ``what`` names the operation in the error of a rank that waits too long.
        """
        ...

    def start_mean(self, values: torch.Tensor, what: str) -> Mean:
        """Start to replace a contiguous tensor by its mean over ranks, bit-identical on all of them.

        The tensor is on a device that :meth:`takes` accepts, and all kernels that write it have finished.
        The values belong to MPI until the mean is ready. They are added in the order of ranks. 16-bit values are added
        and divided in float32, and rounded once; values that are infinite before or after that become nan.
        """
        ...

    def broadcast_(self, values: torch.Tensor, what: str, root: int = 0) -> None:
        """Replace a contiguous CPU tensor by rank ``root``'s."""
        ...

    def start_max(self, value: int, what: str) -> Pending:
        """Start to find the largest of every rank's value; returns at once."""
        ...

    def gather(self, value: Any, what: str) -> list[Any]:
        """Return every rank's value (anything JSON can hold), in the order of ranks, on all ranks."""
        ...

    def barrier(self, what: str) -> None:
        """Wait until every rank has called this."""
        ...

    def channel(self, *, threaded: bool = True) -> Channel:
        """Open a channel, whose messages are kept apart from all others. `threaded`: a second thread will use it."""
        ...

    def within(self, seconds: float) -> AbstractContextManager[None]:
        """Return a context in which no wait for another rank is longer than this. Not collective."""
        ...

    def lost(self, error: BaseException) -> bool:
        """Return whether an error means that another rank, or the connection to it, is lost."""
        ...

    def agree(self, what: str, *, fine: bool) -> bool:
        """Return whether everything is fine on every rank. All ranks get the same answer, even if some are lost."""
        ...

    def leave(self) -> None:
        """Prepare the end of this process: set a deadline for the last time that it waits for the other ranks."""
        ...

    def abort(self, code: int) -> None:
        """End every rank at once with an exit code. Does not return where there are other ranks."""
        ...
