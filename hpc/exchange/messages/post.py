"""Gossip messages: from any rank to any other, without a reply.

Message order for one push:

1. The sender's trainer halves its push-sum weight, packs the outbox, and calls ``push``. If the previous message is
   still in flight, it skips the push instead.
2. The sender's progress thread sends the outbox once it is in host memory, and frees it when the send completes.
3. The receiver's progress thread receives it into a free inbox, and appends that to ``arrived``. Messages from one
   sender keep their order. Without a free inbox, the message waits at the sender.
4. After its next step, the receiver's trainer mixes the message in, and calls ``release`` to free the inbox.

To drain before a pause, every rank stops pushing, and keeps receiving and mixing while it

5. completes its last send,
6. learns how many messages were sent to it, by a reduce-scatter of the send counts,
7. receives that many, and waits for a pending sum of sketches,
8. passes a non-blocking barrier.
"""

import time
from collections import deque
from collections.abc import Callable, Sequence

import numpy as np

from structlearn.hpc.comm.communicator import Arrival, Channel, Flight
from structlearn.hpc.exchange.messages.agenda import Pause
from structlearn.hpc.exchange.messages.agreement import Report
from structlearn.hpc.exchange.messages.traffic import EXPECTING, IDLE, Traffic, arrived
from structlearn.hpc.exchange.messages.wire import Message, now_ns


class Post(Traffic):
    """The gossip messages of one rank.

    Args:
        channel: the channel between the ranks.
        outbox: the message to send from; it may be replaced at any time.
        inboxes: the messages to receive into.
        size: number of ranks.
        deadline_s: longest wait for another rank, in seconds.
        decide: see :class:`~structlearn.hpc.exchange.messages.pause_agreement.PauseAgreement`.
        threaded: make progress in a thread; otherwise only calls of :meth:`progress` do.
    """

    def __init__(
        self,
        channel: Channel,
        outbox: Message,
        inboxes: Sequence[Message],
        size: int,
        deadline_s: float,
        decide: Callable[[Report, Report], Pause | None],
        *,
        threaded: bool,
    ) -> None:
        super().__init__(channel, size, deadline_s, decide, threaded=threaded)
        self.outbox = outbox
        self.arrived: deque[Message] = deque()
        self._empty: deque[Message] = deque(inboxes)
        self._read: deque[Message] = deque()
        self._posted: list[tuple[Arrival, Message]] = []
        self._sending: Flight | None = None
        self._to: tuple[int, int, Message] | None = None
        self._since_send = 0.0
        self._sent = np.zeros(size, np.int64)
        self._received = 0

    # --- the trainer's side ----------------------------------------------------------------------------

    def free(self) -> bool:
        """Return whether the outbox can be packed, that is, its last message is no longer in flight."""
        return self._to is None

    def push(self, to: int, size: int) -> None:
        """Send the first ``size`` bytes of the outbox to a rank, as soon as they are in host memory."""
        self._to = (to, size, self.outbox)
        self._sent[to] += 1
        self._ring()

    def release(self, message: Message) -> None:
        """Free an inbox whose message has been mixed."""
        message.hand_over()
        self._read.append(message)

    def settle(self, mix: Callable[[], None]) -> None:
        """Deliver and mix every message in flight. Collective; no rank may push any more.

        A gossip message never triggers another (Blot 2018), so the send counts are final once no rank pushes. Counting
        is therefore enough to detect termination, without acknowledgements or Safra's algorithm.
        """
        self._stop_thread()
        self._until(self.free, mix, "send the last gossip message")
        expected = np.zeros(1, np.int64)
        flight = self._channel.expect(self._sent, expected)
        self._until(flight.done, mix, "count gossip messages")
        self._until(lambda: self._received >= expected[0], mix, "receive the last gossip messages")
        mix()
        self._until(self.agreement.at_rest, mix, "add up what all offered")
        flight = self._channel.barrier()
        self._until(flight.done, mix, "end gossip")
        self._sent = np.zeros_like(self._sent)
        self._received = 0

    def close(self) -> None:
        """Cancel the unmatched receives. Called after :meth:`drain`."""
        self._stop_thread()
        for flight, _ in self._posted:
            flight.cancel()
        self._posted.clear()

    # --- progress --------------------------------------------------------------------------------------

    def _move(self) -> float:
        return max(self._receive(), self._send())

    def _receive(self) -> float:
        while self._read and self._read[0].reusable():
            self._empty.append(self._read.popleft())
        while self._empty:
            message = self._empty.popleft()
            self._posted.append((self._channel.receive(message.bytes), message))
        found, share = arrived(self._posted)
        for message in found:
            self._received += 1
            message.arrived_ns = now_ns()
            message.land()
            self.arrived.append(message)
        return share

    def _send(self) -> float:
        if self._to is None:
            return IDLE
        if self._sending is None:
            to, size, message = self._to
            if not message.ready():
                return EXPECTING
            self._sending, self._since_send = self._channel.send(message.bytes[:size], to), time.monotonic()
        if self._sending.done():
            self._sending = self._to = None
            return IDLE
        self._watch(self._since_send, f"take a gossip message (rank {self._to[0]})")
        return EXPECTING
