"""Transport between workers and the parameter server."""

import time
from collections.abc import Callable, Sequence
from enum import Enum

from structlearn.hpc.comm.communicator import Arrival, Channel, Flight
from structlearn.hpc.exchange.messages.agenda import Pause
from structlearn.hpc.exchange.messages.agreement import Report
from structlearn.hpc.exchange.messages.desk import Desk
from structlearn.hpc.exchange.messages.traffic import EXPECTING, IDLE, MOVING, POLL_S, Traffic, arrived
from structlearn.hpc.exchange.messages.wire import Envelope, Message

MASTER = 0
"""The rank of the parameter server."""


class _Stage(Enum):
    FREE = "free"
    PACKED = "packed"
    SENDING = "sending"
    ASKED = "asked"
    ANSWERED = "answered"


class Star(Traffic):
    """The messages of one rank, which is a worker, the parameter server, or both.

    Args:
        channel: the channel between the ranks.
        size: number of ranks.
        deadline_s: longest wait for another rank, in seconds.
        decide: see :class:`~structlearn.hpc.exchange.messages.pause_agreement.PauseAgreement`.
        threaded: make progress in a thread; otherwise only calls of :meth:`progress` do.
        buffer: the message for this rank's requests and replies; None if it is not a worker.
        server: the parameter server; None on all other ranks.
        slots: the buffers that the server receives requests into.
    """

    def __init__(
        self,
        channel: Channel,
        size: int,
        deadline_s: float,
        decide: Callable[[Report, Report], Pause | None],
        *,
        threaded: bool,
        box: Message | None,
        desk: Desk | None = None,
        slots: Sequence[Envelope] = (),
    ) -> None:
        super().__init__(channel, size, deadline_s, decide, threaded=threaded)
        self.box, self.desk = box, desk
        self.bytes_sent = 0
        """Bytes sent through MPI."""
        self._stage = _Stage.FREE
        self._request: Flight | None = None
        self._reply: Arrival | None = None
        self._since = 0.0
        self._empty = list(slots)
        self._posted: list[tuple[Arrival, Envelope]] = []
        self._answers: list[tuple[Flight, Envelope, int, float]] = []

    # --- the worker's side -----------------------------------------------------------------------------

    def free(self) -> bool:
        """Return whether the buffer can be packed, that is, the last reply has been applied."""
        return self._stage is _Stage.FREE

    def ask(self) -> None:
        """Send the packed buffer, as soon as it is in host memory."""
        self._since = time.monotonic()
        self._stage = _Stage.PACKED
        self._ring()

    def answered(self) -> bool:
        """Return whether the buffer holds the reply."""
        return self._stage is _Stage.ANSWERED

    def release(self) -> None:
        """Free the buffer, after the reply has been applied."""
        self._stage = _Stage.FREE

    def settle(self, mix: Callable[[], None]) -> None:
        """Apply the last reply, and serve until every worker has its own. Collective; no rank may send new requests."""
        self._stop_thread()
        self._until(self.free, mix, f"answer the last request (rank {MASTER}, the master)")
        self._until(self.agreement.at_rest, mix, "add up what all offered")
        flight = self._channel.barrier()
        self._until(flight.done, mix, "take the master's last answer")
        self._until(lambda: not self._answers, mix, "take the master's last answer")  # delivered, but not yet tested

    def close(self) -> None:
        """Cancel the unmatched receives. Called after :meth:`drain`."""
        self._stop_thread()
        for flight, envelope in self._posted:
            flight.cancel()
            self._empty.append(envelope)
        self._posted.clear()

    def attend(self) -> None:
        """Make progress, then sleep briefly. Called on a dedicated server rank."""
        self.pump()
        time.sleep(POLL_S)

    # --- progress --------------------------------------------------------------------------------------

    def _move(self) -> float:
        serving = self._serve(self.desk) if self.desk is not None else IDLE
        asking = self._ask(self.box) if self.box is not None else IDLE
        return max(serving, asking)

    def _serve(self, desk: Desk) -> float:
        """Handle the requests that have arrived."""
        for answer in [answer for answer in self._answers if answer[0].done()]:
            self._answers.remove(answer)
            self._empty.append(answer[1])
        while self._empty:
            envelope = self._empty.pop()
            self._posted.append((self._channel.receive(envelope.bytes), envelope))
        found, share = arrived(self._posted)
        for envelope in found:
            to = desk.answer(envelope)
            self._answers.append((self._channel.send(envelope.bytes, to), envelope, to, time.monotonic()))
            self.bytes_sent += len(envelope.bytes)
        for _, _, to, since in self._answers:
            self._watch(since, f"take the master's answer (rank {to})")
        return max(share, EXPECTING) if self._answers else share

    def _ask(self, box: Message) -> float:
        """Make progress on this worker's request or reply."""
        if self._stage is _Stage.PACKED:
            if not box.ready():
                return EXPECTING
            if self.desk is not None:
                self.desk.answer(box.envelope)
                self._stage = _Stage.ANSWERED
                return IDLE
            self._request, self._stage = self._channel.send(box.bytes, MASTER), _Stage.SENDING
            self.bytes_sent += len(box.bytes)
        if self._request is not None and self._request.done():
            self._request, self._stage = None, _Stage.ASKED
            self._reply = self._channel.receive(box.bytes)
        elif self._reply is not None and self._reply.done():
            self._reply, self._stage = None, _Stage.ANSWERED
        if self._request is None and self._reply is None:
            return IDLE
        self._watch(self._since, f"answer a request (rank {MASTER}, the master)")
        return MOVING if self._reply is not None and self._reply.sender() is not None else EXPECTING
