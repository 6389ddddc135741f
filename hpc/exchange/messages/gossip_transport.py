"""Gossip messages: from any rank to any other, without a reply.

GoSGD sends its pushes this way, and the default gossip its offers and replies, which carry no push-sum weight.

Message order for one push:

1. The sender's trainer halves its push-sum weight, packs the outbox, and calls ``push``. If no outbox is free, because
   its messages are still in flight, it skips the push instead.
2. The sender's progress thread sends the outbox once it is in host memory, and frees it when the send completes.
3. The receiver's progress thread receives it into a free inbox, and appends that to ``arrived``. Messages from one
   sender keep their order. Without a free inbox, the message waits at the sender.
4. After its next step, the receiver's trainer mixes the message in, and calls ``release`` to free the inbox.

To drain before a pause, every rank stops pushing, and keeps receiving and mixing while it

5. completes its last sends,
6. learns how many messages were sent to it, by a reduce-scatter of the send counts,
7. receives that many, and waits for a pending sum of sketches,
8. passes a non-blocking barrier.
"""

import time
from collections import deque
from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING

import numpy as np

from structlearn.hpc.exchange.messages.message_format import Message
from structlearn.hpc.exchange.messages.progress_thread import (
    DUTY_EXPECTING,
    DUTY_IDLE,
    Transport,
    TransportOptions,
    cancel_receives,
    pop_completed_receives,
)

if TYPE_CHECKING:
    from structlearn.hpc.comm.communicator import ReceiveRequest, Request


class GossipTransport(Transport):
    """The gossip messages of one rank.

    Args:
        options: the channel, deadline and progress mode.
        outbox: the message to send from; it may be replaced at any time.
        inboxes: the messages to receive into.
        max_sending: the number of messages that may be in flight, each from another outbox. They are freed in order.
    """

    def __init__(
        self, options: TransportOptions, outbox: Message, inboxes: Sequence[Message], max_sending: int = 1
    ) -> None:
        super().__init__(options)
        self.outbox = outbox
        self.arrived: deque[Message] = deque()
        self._empty: deque[Message] = deque(inboxes)
        self._consumed: deque[Message] = deque()
        self._posted: list[tuple[ReceiveRequest, Message]] = []
        self._max_sending = max_sending
        self._pushed: deque[tuple[int, int, Message]] = deque()
        """(receiver, bytes, outbox) of the messages whose sends are not complete."""
        self._sending: deque[tuple[Request, float]] = deque()
        """(request, start time) of the first of them."""
        self._sent = np.zeros(options.world_size, np.int64)
        self._received = 0

    # --- the trainer's side ----------------------------------------------------------------------------

    @property
    def num_in_flight(self) -> int:
        """The number of pushed messages whose sends are not complete."""
        return len(self._pushed)

    def can_send(self) -> bool:
        """Return whether an outbox can be packed, that is, its last message is no longer in flight."""
        return self.num_in_flight < self._max_sending

    def push(self, to: int, size: int) -> None:
        """Send the first ``size`` bytes of the outbox to a rank, as soon as they are in host memory."""
        self._pushed.append((to, size, self.outbox))
        self._sent[to] += 1
        self._wake_thread()

    def release(self, message: Message) -> None:
        """Free an inbox whose message has been mixed."""
        message.mark_consumed()
        self._consumed.append(message)

    def drain(self, apply_received: Callable[[], None]) -> None:
        """Deliver and mix every message in flight. Collective; no rank may push any more.

        A gossip message never triggers another (Blot 2018), so the send counts are final once no rank pushes. Counting
        is therefore enough to detect termination, without acknowledgements or Safra's algorithm.
        """
        self._stop_thread()
        self._poll_until(lambda: not self._pushed, apply_received, "send the last gossip message")
        expected = np.zeros(1, np.int64)
        request = self._channel.count_incoming(self._sent, expected)
        self._poll_until(request.done, apply_received, "count gossip messages")
        self._poll_until(lambda: self._received >= int(expected[0]), apply_received, "receive the last gossip messages")
        apply_received()
        self._poll_until(self.agreement.is_quiescent, apply_received, "sum the consensus sketches")
        request = self._channel.barrier()
        self._poll_until(request.done, apply_received, "end gossip")
        self._sent = np.zeros_like(self._sent)
        self._received = 0

    def close(self) -> None:
        """Cancel the unmatched receives. Called after :meth:`drain`."""
        self._stop_thread()
        cancel_receives(self._posted)

    # --- progress --------------------------------------------------------------------------------------

    def _progress_messages(self) -> float:
        return max(self._progress_receives(), self._progress_send())

    def _progress_receives(self) -> float:
        while self._consumed and self._consumed[0].is_reusable():
            self._empty.append(self._consumed.popleft())
        while self._empty:
            message = self._empty.popleft()
            self._posted.append((self._channel.receive(message.bytes), message))
        found, duty_cycle = pop_completed_receives(self._posted)
        for message in found:
            self._received += 1
            message.arrived_ns = time.time_ns()
            message.start_device_copy()
            self.arrived.append(message)
        return duty_cycle

    def _progress_send(self) -> float:
        while len(self._sending) < len(self._pushed):
            to, size, message = self._pushed[len(self._sending)]
            if not message.ready():
                break
            self._sending.append((self._channel.send(message.bytes[:size], to), time.monotonic()))
        while self._sending and self._sending[0][0].done():
            self._sending.popleft()
            self._pushed.popleft()
        if self._sending:
            self._check_deadline(self._sending[0][1], f"receive a gossip message (rank {self._pushed[0][0]})")
        return DUTY_EXPECTING if self._pushed else DUTY_IDLE
