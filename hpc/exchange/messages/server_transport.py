"""Requests and replies between workers and the parameter server on rank 0.

Message order for one request (the worker's ``_RequestState`` is in brackets):

1. The trainer packs its weights into the worker's buffer [PACKED], and keeps training.
2. The worker's progress thread sends the buffer to the server [SENDING].
3. The server receives it into a free slot. Without one, the request waits in the worker's memory.
4. Once the send is complete, the worker starts a receive into the same buffer [REQUESTED].
5. The server updates the center, overwrites the request with the reply, and sends that back. The slot is then free.
6. The reply arrives [REPLIED]. After its next step, the trainer applies it and releases the buffer [FREE].

The worker on rank 0 skips MPI: its request is handled in place. No tags are needed, because rank 0 receives only
requests, and the other ranks only replies. No rank's memory grows with the number of workers.

To drain before a pause, each worker applies its last reply and enters a non-blocking barrier, while the server keeps
serving. Nothing is in flight once the barrier completes.
"""

import time
from collections.abc import Callable, Sequence
from enum import Enum
from typing import TYPE_CHECKING, Any, Final

import numpy as np

from structlearn.hpc.exchange.messages.message_format import HostBuffer, Message, MessageHeader
from structlearn.hpc.exchange.messages.progress_thread import (
    DUTY_EXPECTING,
    DUTY_IDLE,
    DUTY_TRANSFERRING,
    POLL_S,
    Transport,
    TransportOptions,
    pop_completed_receives,
)

if TYPE_CHECKING:
    from structlearn.hpc.comm.communicator import ReceiveRequest, Request

SERVER_RANK: Final = 0
_SERVER: Final = f"rank {SERVER_RANK}, the parameter server"

Floats = np.ndarray[Any, np.dtype[np.floating[Any]]]

UpdateRule = Callable[[Floats, Floats], None]
"""Updates the center with a request, and overwrites the request with the reply; both in place."""


class ParameterServer:
    """The center variable in host memory, and the rule by which requests update it.

    The reply overwrites the request. So the server holds one center and a fixed number of messages, however many
    workers there are. The arithmetic uses numpy, which runs in the calling thread; torch would start a second thread
    pool next to the trainer's.

    Args:
        center: w_0, flat; updated in place, by one request at a time.
        rule: the function that handles a request.
        structure: the model's structure version, which the workers must match.
    """

    def __init__(self, center: Floats, rule: UpdateRule, structure: int = 0) -> None:
        self.center, self._rule, self._structure_version = center, rule, structure
        self.events: list[tuple[int, int]] | None = None
        """If set to a list, collects (worker, its step) for each request, in the order of handling."""

    def handle_request(self, buffer: HostBuffer) -> int:
        """Overwrite the request in a buffer with its reply, and return the rank to send it to. Raises RunError."""
        header = buffer.read_header()
        header.check_structure(self._structure_version)
        numbers = buffer.payload.numpy().view(self.center.dtype)
        with np.errstate(invalid="ignore"):  # inf - inf, in masks
            self._rule(self.center, numbers)
        buffer.write_header(
            MessageHeader(0, header.step, 0, time.time_ns(), structure=self._structure_version), len(buffer.bytes)
        )
        if self.events is not None:
            self.events.append((header.sender, header.step))
        return header.sender


class _RequestState(Enum):
    FREE = "free"
    PACKED = "packed"
    SENDING = "sending"
    REQUESTED = "requested"
    REPLIED = "replied"


class ServerTransport(Transport):
    """The messages of one rank, which is a worker, the parameter server, or both.

    Args:
        options: the channel, deadline and progress mode.
        buffer: the message for this rank's requests and replies; None if it is not a worker.
        server: the parameter server; None on all other ranks.
        slots: the buffers that the server receives requests into.
    """

    def __init__(
        self,
        options: TransportOptions,
        *,
        buffer: Message | None,
        server: ParameterServer | None = None,
        slots: Sequence[HostBuffer] = (),
    ) -> None:
        super().__init__(options)
        self.buffer, self.server = buffer, server
        self.bytes_sent = 0
        """Bytes sent through MPI."""
        self._state = _RequestState.FREE
        self._request: Request | None = None
        self._reply: ReceiveRequest | None = None
        self._since = 0.0
        self._empty = list(slots)
        self._posted: list[tuple[ReceiveRequest, HostBuffer]] = []
        self._replies: list[tuple[Request, HostBuffer, int, float]] = []

    # --- the worker's side -----------------------------------------------------------------------------

    def can_send(self) -> bool:
        """Return whether the buffer can be packed, that is, the last reply has been applied."""
        return self._state is _RequestState.FREE

    def send_request(self) -> None:
        """Send the packed buffer, as soon as it is in host memory."""
        self._since = time.monotonic()
        self._state = _RequestState.PACKED
        self._wake_thread()

    def has_reply(self) -> bool:
        """Return whether the buffer holds the reply."""
        return self._state is _RequestState.REPLIED

    def release(self) -> None:
        """Free the buffer, after the reply has been applied."""
        self._state = _RequestState.FREE

    def drain(self, apply_received: Callable[[], None]) -> None:
        """Apply the last reply, and serve until every worker has its own. Collective; no rank may send new requests."""
        self._stop_thread()
        self._poll_until(self.can_send, apply_received, f"reply to the last request ({_SERVER})")
        self._poll_until(self.agreement.is_quiescent, apply_received, "sum the consensus sketches")
        request = self._channel.barrier()
        self._poll_until(request.done, apply_received, "receive the server's last reply")
        # The replies have been delivered, but their sends may not have been tested yet.
        self._poll_until(lambda: not self._replies, apply_received, "receive the server's last reply")

    def close(self) -> None:
        """Cancel the unmatched receives. Called after :meth:`drain`."""
        self._stop_thread()
        for request, slot in self._posted:
            request.cancel()
            self._empty.append(slot)
        self._posted.clear()

    def serve(self) -> None:
        """Make progress, then sleep briefly. Called on a dedicated server rank."""
        self.progress()
        time.sleep(POLL_S)

    # --- progress --------------------------------------------------------------------------------------

    def _progress_messages(self) -> float:
        serving = self._progress_server(self.server) if self.server is not None else DUTY_IDLE
        requesting = self._progress_worker(self.buffer) if self.buffer is not None else DUTY_IDLE
        return max(serving, requesting)

    def _progress_server(self, server: ParameterServer) -> float:
        """Handle the requests that have arrived."""
        for reply in [reply for reply in self._replies if reply[0].done()]:
            self._replies.remove(reply)
            self._empty.append(reply[1])
        while self._empty:
            slot = self._empty.pop()
            self._posted.append((self._channel.receive(slot.bytes), slot))
        found, duty_cycle = pop_completed_receives(self._posted)
        for slot in found:
            to = server.handle_request(slot)
            self._replies.append((self._channel.send(slot.bytes, to), slot, to, time.monotonic()))
            self.bytes_sent += len(slot.bytes)
        for _, _, to, since in self._replies:
            self._check_deadline(since, f"receive the server's reply (rank {to})")
        return max(duty_cycle, DUTY_EXPECTING) if self._replies else duty_cycle

    def _progress_worker(self, buffer: Message) -> float:
        """Make progress on this worker's request or reply."""
        if self._state is _RequestState.PACKED:
            if not buffer.ready():
                return DUTY_EXPECTING
            if self.server is not None:
                self.server.handle_request(buffer.host_buffer)
                self._state = _RequestState.REPLIED
                return DUTY_IDLE
            self._request, self._state = self._channel.send(buffer.bytes, SERVER_RANK), _RequestState.SENDING
            self.bytes_sent += len(buffer.bytes)
        if self._request is not None and self._request.done():
            self._request, self._state = None, _RequestState.REQUESTED
            self._reply = self._channel.receive(buffer.bytes)
        elif self._reply is not None and self._reply.done():
            self._reply, self._state = None, _RequestState.REPLIED
        if self._request is None and self._reply is None:
            return DUTY_IDLE
        self._check_deadline(self._since, f"reply to a request ({_SERVER})")
        return DUTY_TRANSFERRING if self._reply is not None and self._reply.sender() is not None else DUTY_EXPECTING
