"""Interfaces for communication between ranks.

The communicators are ``SingleProcess``, ``MpiCommunicator``, ``UlfmCommunicator``, which can lose ranks, and
``GlooCommunicator`` under torchrun. ``TorchCommunicator`` adds NCCL or gloo to one of them. Ranks exchange arrays and
JSON, never pickles.
"""

import math
import time
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import TYPE_CHECKING, Any, Protocol

from structlearn.hpc.comm.deadlines import ConnectionLostError, rank_timeout, set_exit_alarm

if TYPE_CHECKING:  # import torch lazily: ranks connect before loading it, which takes seconds
    import numpy as np
    import torch

type Buffer = np.ndarray[Any, np.dtype[Any]]

_POLL_S = 0.0002


class PendingMax:
    """Handle of a maximum over ranks that is in flight.

    Args:
        buffer: its only element becomes the maximum. The handle keeps it alive.
        wait: waits until it has.
    """

    def __init__(self, buffer: "Buffer | torch.Tensor | list[int]", wait: Callable[[], None]) -> None:
        self._buffer, self._wait = buffer, wait

    def wait(self) -> int:
        """Wait for the maximum and return it."""
        self._wait()
        return int(self._buffer[0])


class PendingMean(Protocol):
    """Handle of a mean over ranks, or of an all-to-all, that is in flight."""

    def done(self) -> bool:
        """Make progress, and return whether the result is ready."""
        ...

    def wait(self) -> None:
        """Wait until the result is ready."""
        ...


class Request(Protocol):
    """Handle of a message or a collective in flight. It makes progress only inside :meth:`done`."""

    def done(self) -> bool:
        """Make progress, and return whether the operation is complete."""
        ...

    def cancel(self) -> None:
        """Cancel a receive for which no message was sent."""
        ...


class ReceiveRequest(Request, Protocol):
    """Handle of a receive in flight."""

    def sender(self) -> int | None:
        """Return the sender's rank, or None while no message has been matched."""
        ...


class SizedReceive(ReceiveRequest, Protocol):
    """Handle of a receive that allocates its buffer once it has matched a message."""

    buffer: Buffer | None


class Channel(Protocol):
    """Non-blocking messages between ranks, on a dedicated communicator.

    Buffers are contiguous numpy arrays, and belong to MPI until the request is done. Use from one thread at a time.
    """

    def send(self, message: Buffer, to: int) -> Request:
        """Send bytes to a rank."""
        ...

    def receive(self, into: Buffer | Callable[[int], Buffer]) -> ReceiveRequest:
        """Receive a message from any rank. It must fit into the buffer.

        A function is called once, with the sender's rank, and returns the buffer. The calls for one sender follow the
        order of its messages.
        """
        ...

    def receive_any_size(self) -> SizedReceive:
        """Receive a message of less than 2 GiB from any rank."""
        ...

    def all_reduce_(self, values: Buffer) -> Request:
        """Sum values over ranks, in place. Collective; calls are matched by their order."""
        ...

    def count_incoming(self, sent: Buffer, expected: Buffer) -> Request:
        """Count the messages sent to this rank, given how many it has ``sent`` to each rank. Collective."""
        ...

    def barrier(self) -> Request:
        """Start a barrier, which is done when every rank has called it. Collective."""
        ...


class AllToAll(Protocol):
    """All-to-all collectives on a dedicated group: they may start at any time between those of the communicator."""

    def start(self, out: "torch.Tensor", into: "torch.Tensor", label: str) -> PendingMean:
        """Start sending row j of ``out`` to rank j, and receiving row j of ``into`` from rank j. Collective.

        One is in flight at a time, and both tensors belong to it until it is done. Nothing waits for the device: the
        transfer follows the kernels that were queued before this call, and precedes those queued once it is done.

        Args:
            out: bytes, (ranks, n), on any device, with contiguous rows. An expanded row makes this an all-gather.
            into: contiguous bytes of the same shape, on the same device.
            label: names the operation in the timeout error.
        """
        ...


class Communicator(ABC):
    """The process group of one run.

    All ranks call the collectives in the same order. ``abort``, ``is_rank_failure``, ``supports_device`` and
    ``cuda_aware`` are local. Every wait has a deadline, and ``label`` names the operation in the timeout error.
    """

    rank: int
    size: int
    local_rank: int
    local_size: int
    vendor = "none"
    transport: str
    """The path that tensors take; ``select_backend`` adds the reason."""
    has_channels = False
    """Whether :meth:`open_channel` works: only with MPI."""
    device_pointers = False
    """Whether sums and means accept CUDA tensors; False until ``backend_selection.py`` has tested it."""
    _deadline_s = math.inf

    def cuda_aware(self) -> bool:
        """Return whether the MPI library reports CUDA support."""
        return False

    def supports_device(self, device: "torch.device") -> bool:
        """Return whether sums and means accept tensors on this device. If not, copy them to the host first."""
        return device.type == "cpu" or self.device_pointers

    def is_stream_ordered(self, device: "torch.device") -> bool:
        """Return whether sums and means on this device are queued behind the current stream, and need no polling.

        The kernels that write their tensor then need not have finished, and ``wait`` blocks only the current stream.
        MPI is unaware of streams, and makes progress only when it is polled.
        """
        return False

    @abstractmethod
    def all_reduce_(self, values: "torch.Tensor", label: str) -> None:
        """Sum a contiguous tensor over ranks, in place. The result is bit-identical on all ranks.

        :meth:`supports_device` must accept the tensor's device, and all kernels that write it must have finished.
        """

    @abstractmethod
    def start_mean(self, values: "torch.Tensor", label: str) -> PendingMean:
        """Start averaging a contiguous tensor over ranks, in place. The result is bit-identical on all ranks.

        :meth:`supports_device` must accept the tensor's device, and all kernels that write it must have finished.
        The tensor belongs to MPI until the mean is ready. MPI adds values in rank order. 16-bit values are added and
        divided in float32 and rounded once; those that are infinite before or after rounding become nan.
        """

    @abstractmethod
    def broadcast_(self, values: "torch.Tensor", label: str, root: int = 0) -> None:
        """Broadcast a contiguous CPU tensor from rank ``root``, in place."""

    @abstractmethod
    def start_max(self, value: int, label: str) -> PendingMax:
        """Start computing the maximum of an integer over ranks, without blocking."""

    @abstractmethod
    def all_gather(self, value: Any, label: str) -> list[Any]:
        """Return every rank's JSON-serializable value, in rank order, on all ranks."""

    @abstractmethod
    def barrier(self, label: str) -> None:
        """Wait until every rank has called this."""

    @abstractmethod
    def subgroup(self, members: list[int]) -> Communicator:
        """Return a communicator of some ranks, given in rising order. Only these call it, right after a collective."""

    @abstractmethod
    def open_channel(self, *, threaded: bool = True) -> Channel:
        """Open a channel that is isolated from all other messages. ``threaded``: a second thread will use it."""

    @abstractmethod
    def open_all_to_all(self, purpose: str = "") -> AllToAll:
        """Open a group for all-to-all collectives.

        It may be that of an earlier call with the same `purpose`, whose user must be done. With NCCL, all purposes
        share one, so each rank must start its collectives on the device in the same order.
        """

    def poll_until(self, done: Callable[[], bool], label: str) -> None:
        """Call a function that drives a channel until it returns true, with the deadline. Not collective."""
        start = time.monotonic()
        while not done():
            waited = time.monotonic() - start
            if waited > self._deadline_s:
                raise rank_timeout(waited, label, self._deadline_s)
            time.sleep(_POLL_S)

    @contextmanager
    def limit_deadline(self, seconds: float) -> Iterator[None]:
        """Return a context that caps every wait for another rank at ``seconds``. Not collective."""
        before, self._deadline_s = self._deadline_s, min(seconds, self._deadline_s)
        try:
            yield
        finally:
            self._deadline_s = before

    def extend_deadline(self, seconds: float) -> None:
        """Wait this long for another rank from now on. The timeout of torch's own groups stays. Not collective."""
        self._deadline_s = seconds

    def call_before_shutdown(self, function: Callable[[], None]) -> None:
        """Call a function if the user's script shuts down the library that connects the ranks, while it still works."""

    def is_rank_failure(self, error: BaseException) -> bool:
        """Return whether an error means that another rank, or the connection to it, has failed."""
        return isinstance(error, ConnectionLostError)

    def mark_failed(self, ranks: list[int]) -> bool:
        """Stop waiting for these ranks; return False if the others cannot continue without them. Local, any thread."""
        return False

    def agree(self, label: str, *, fine: bool) -> bool:
        """Return whether ``fine`` is true on every rank. All ranks get the same result, even if some have failed."""
        self.barrier(label)  # an error on any rank ends all of them, so those that get here are fine
        return fine

    def set_exit_deadline(self) -> None:
        """Set a deadline for the last wait for other ranks, at process exit.

        ``MPI_Finalize`` and the shutdown of torch's groups have none. A rank that is stopped, or hangs during torch's
        shutdown, would block the others forever.
        """
        set_exit_alarm(self._deadline_s)

    def claim_error_report(self) -> bool:
        """Return whether this rank is to report its error: not if another rank is known to have done so. Local."""
        return True  # the first rank to abort ends the others before they can report

    @abstractmethod
    def abort(self, code: int) -> None:
        """Terminate all ranks with an exit code. Does not return if there are other ranks."""


def uses_nccl(comm: Communicator, device: "torch.device") -> bool:
    """Return whether collectives on this device are kernels, which the host only queues."""
    return device.type == "cuda" and comm.is_stream_ordered(device)


def sum_over_ranks_(comm: Communicator, values: "torch.Tensor", label: str) -> None:
    """Sum a small contiguous tensor on any device, in place. With NCCL the host does not wait for the device."""
    sent = values if uses_nccl(comm, values.device) else values.cpu()
    comm.all_reduce_(sent, label)
    if sent is not values:
        values.copy_(sent)


def find_differing_ranks(comm: Communicator, value: Any, label: str) -> list[int]:
    """Return the ranks whose JSON-serializable value is not that of rank 0. Collective: all ranks get the same list."""
    values = comm.all_gather(value, label)
    return [rank for rank, theirs in enumerate(values) if theirs != values[0]]
