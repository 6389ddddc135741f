"""The rounds of ``async_mean``, which the ranks' progress threads make while the ranks train.

Message order for one round, as in ``CompressedMean``:

1. A rank *joins* when its trainer has offered a change: it sends slice j of the change to rank j.
2. A rank without an offer joins with empty messages, once another has joined and a little more than the median rank's
   step time has passed since the last round. So no round waits for a slow step, and none is made while nobody trains.
3. A rank that has heard from all ranks sends each the mean of its slice.
4. A rank that has all slices of the mean keeps them for its trainer, and may join the next round.

Between two ranks, changes and means thus alternate, so they need no tag. One round is in flight at a time: on a slow
link rounds become rarer, and each carries more steps.

MPI sends from, and receives into, the pinned memory that the device copies. Each offer and each mean has memory of its
own, which torch reuses only when no request refers to it and its copies have ended. The owner's memory for the changes
serves all rounds: a rank sends its next change only after 4, and the owner's device has read the last one before 3.

To drain before a pause, every rank withdraws an offer that it has not sent. The ranks then tell each other how many
rounds they have joined, and complete the last of these.

Rejected: owners that each close their rounds by their own clock. Every slice then needs its own bookkeeping, and means
pile up without limit for a process that is frozen.
"""

import statistics
import struct
import threading
import time
from collections import deque
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Final

import numpy as np
import torch
from torch import Tensor

from structlearn.arguments.method_defaults import CODEC_BLOCK
from structlearn.hpc.exchange.compressed.slice_owner import HEADER_BYTES, HostCopy, SliceOwner
from structlearn.hpc.exchange.messages.message_format import Bytes
from structlearn.hpc.exchange.messages.progress_thread import (
    DUTY_EXPECTING,
    DUTY_TRANSFERRING,
    Transport,
    TransportOptions,
    cancel_receives,
    pop_completed_receives,
)

if TYPE_CHECKING:
    from structlearn.hpc.comm.communicator import ReceiveRequest, Request

clock = time.monotonic
"""Measures steps and the waits for them. A simulation replaces it."""
MAX_BACKLOG: Final = 8
"""The encoded means that a rank keeps during one long step. It adds up older ones, so that its memory is limited."""
PATIENCE: Final = 1.15
"""How long a rank waits for its own next step before it joins without one, in steps of the median rank."""
_POLLS_PER_STEP: Final = 24
_HEADER: Final = struct.Struct("<He")
"""Precedes a change: the number of its steps, which is 0 in an empty message, and the seconds of the last."""
assert _HEADER.size == HEADER_BYTES
_MAX_HEADER_VALUE: Final = 60_000


@dataclass
class Arrivals:
    """The rounds that have ended since the trainer last asked. All tensors are on the host."""

    rounds: int = 0
    means: list[Tensor] = field(default_factory=list)
    """The encoded means of the newest rounds, in order."""
    older_sum: Tensor | None = None
    """The sum of the decoded means before those."""
    last_steps: int = 0
    """The steps of all ranks in the last mean."""
    include_offer: bool = False
    """Whether one of the means contains this rank's offer."""
    bytes_sent: int = 0


class MeanTransport(Transport):
    """The rounds of one rank.

    Args:
        options: the channel, deadline and progress mode.
        rank: this rank.
        owner: its slice. It may be replaced during a pause.
    """

    def __init__(self, options: TransportOptions, rank: int, owner: SliceOwner) -> None:
        super().__init__(options)
        self.owner = owner
        self._rank, self._size = rank, options.world_size
        self._others = [(rank + distance) % self._size for distance in range(1, self._size)]
        self._offer: tuple[HostCopy, int] | None = None
        self._arrivals, self._arrivals_lock = Arrivals(), threading.Lock()
        self._round: Iterator[None] | None = None
        self._num_joined = self._bytes_sent = 0
        self._is_draining = False
        self._step_times: dict[int, float] = {}
        """The seconds of each rank's last known step."""
        self._last_step_s = self._median_step_s = self._stepped_at = self._round_ended_at = 0.0
        self._posted: list[tuple[ReceiveRequest, ReceiveRequest]] = []
        self._sending: deque[Request] = deque()
        self._steps: dict[int, int] = {}
        """The steps in each change that has arrived, and is not averaged yet, by rank."""
        self._num_matched, self._num_received = [0] * self._size, [0] * self._size
        """The messages of each rank that have begun to arrive, and that are complete. Every second one is a mean."""
        self._num_slices_missing = 0
        self._changes = self._mean = np.zeros(0, np.uint8)

    # --- the trainer's side ----------------------------------------------------------------------------

    def start(self) -> None:
        """Start making rounds, or resume after a pause."""
        self._is_draining, self._changes = False, self.owner.changes.numpy()
        self._stepped_at = self._round_ended_at = clock()
        while len(self._posted) < len(self._others):
            self._post_receive()
        super().start()

    def note_step(self) -> None:
        """Time the step that has just ended."""
        now = clock()
        self._last_step_s, self._stepped_at = now - self._stepped_at, now

    def offer(self, change: Tensor, steps: int) -> None:
        """Give the next round the encoded change of this many steps. The last offer must have returned in a mean."""
        sizes = [(rows.stop - rows.start) * self.owner.codec.block_bytes for rows in self.owner.slices]
        room_for_header = change.new_zeros(HEADER_BYTES)
        parts = [part for payload in change.view(-1).split(sizes) for part in (room_for_header, payload)]
        self._offer = HostCopy(torch.cat(parts)), steps
        self._wake_thread()

    def has_offer_returned(self) -> bool:
        """Return whether a mean that the trainer has not taken yet contains its offer."""
        return self._arrivals.include_offer

    def take_arrivals(self) -> Arrivals:
        """Return the rounds that have ended since the last call."""
        with self._arrivals_lock:
            arrivals, self._arrivals = self._arrivals, Arrivals()
        return arrivals

    def drain(self, apply_received: Callable[[], None]) -> None:
        """Complete every round that any rank has joined, and withdraw an offer that is in none. Collective."""
        self._stop_thread()
        self._offer, self._is_draining = None, True
        joined = np.zeros(self._size, np.int64)
        joined[self._rank] = self._num_joined
        self._poll_until(self._channel.all_reduce_(joined).done, apply_received, "count the rounds of the mean")

        def is_complete() -> bool:
            return self._num_joined == joined.max() and self._round is None and not self._sending

        self._poll_until(is_complete, apply_received, "complete the last mean")
        self.close()  # a cut changes the size of the messages
        self._poll_until(self.agreement.is_quiescent, apply_received, "sum the consensus sketches")
        self._poll_until(self._channel.barrier().done, apply_received, "end the rounds of the mean")

    def close(self) -> None:
        """Cancel the unmatched receives."""
        self._stop_thread()
        cancel_receives(self._posted)

    # --- rounds ----------------------------------------------------------------------------------------

    def _progress_messages(self) -> float:
        duty_cycle = self._progress_receives()
        if self._round is None and self._should_join():
            self._round = self._make_round()
        if self._round is not None:
            next(self._round, None)
        while self._sending and self._sending[0].done():
            self._sending.popleft()
        is_transferring = duty_cycle == DUTY_TRANSFERRING or self._sending or self._waiting
        self._min_sleep_s = 0.0 if is_transferring else self._median_step_s / _POLLS_PER_STEP
        return max(duty_cycle, DUTY_EXPECTING)

    def _should_join(self) -> bool:
        if self._offer is not None and self._offer[0].is_ready():
            return True
        if not self._steps:
            return False
        self._update_median_step()
        waited = clock() - max(self._round_ended_at, self._stepped_at)  # an offer follows soon after a step
        patience_s = min(PATIENCE * self._median_step_s, self._deadline_s / 2)  # the ranks that have joined are waiting
        return self._is_draining or waited > patience_s

    def _update_median_step(self) -> None:
        self._median_step_s = statistics.median_low(self._step_times.values() or [0.0])

    def _make_round(self) -> Iterator[None]:
        """Make one round, yielding whenever it must wait."""
        mean = self.owner.host_bytes(self.owner.slices[-1].stop, self.owner.codec.block_bytes)
        self._mean, self._num_slices_missing, self._bytes_sent = mean.numpy(), len(self._others), 0
        self._num_joined += 1
        has_offer = self._send_change()
        yield from self._wait_until(lambda: len(self._steps) == self._size, "send its change to the mean")

        steps, self._steps = sum(self._steps.values()), {}
        self._update_median_step()  # it also sets the time between two polls
        own = self.owner.start_mean(mean[self.owner.slices[self._rank]])
        yield from self._wait_until(own.is_ready, "free this rank's device")
        message = self._slice_of_mean(self._rank)
        for rank in self._others:
            self._send(message, rank)
        yield from self._wait_until(lambda: not self._num_slices_missing, "return its slice of the mean")

        self._keep_for_trainer(mean, steps, has_offer=has_offer)
        self._round, self._round_ended_at = None, clock()

    def _wait_until(self, is_done: Callable[[], bool], label: str) -> Iterator[None]:
        since = time.monotonic()
        while not is_done():
            self._check_deadline(since, label)
            yield

    def _send_change(self) -> bool:
        """Send each rank its slice of the offer, or an empty message. Return whether there was an offer."""
        messages, steps = [np.empty(HEADER_BYTES, np.uint8)] * self._size, 0
        if self._offer is not None and self._offer[0].is_ready():
            block_bytes = self.owner.codec.block_bytes
            starts = [rank * HEADER_BYTES + rows.start * block_bytes for rank, rows in enumerate(self.owner.slices)]
            messages, steps = np.split(self._offer[0].tensor.numpy(), starts[1:]), self._offer[1]
            self._offer = None
        packed = _HEADER.pack(min(steps, _MAX_HEADER_VALUE), min(self._last_step_s, _MAX_HEADER_VALUE))
        header = np.frombuffer(packed, np.uint8)
        for message in messages:
            message[:HEADER_BYTES] = header
        for rank in self._others:
            self._send(messages[rank], rank)
        own = messages[self._rank]
        self._changes[self._rank, : len(own)] = own
        self._read_change(self._rank)
        return steps > 0

    def _keep_for_trainer(self, mean: Tensor, steps: int, *, has_offer: bool) -> None:
        with self._arrivals_lock:
            arrivals = self._arrivals
            arrivals.rounds += 1
            arrivals.means.append(mean)
            arrivals.last_steps = steps
            arrivals.include_offer |= has_offer
            arrivals.bytes_sent += self._bytes_sent
            if len(arrivals.means) <= MAX_BACKLOG:
                return
            oldest = arrivals.means.pop(0)
            if arrivals.older_sum is None:
                arrivals.older_sum = oldest.new_zeros((len(oldest), CODEC_BLOCK), dtype=torch.float32)
            self.owner.rounds.add_sum_(arrivals.older_sum, oldest[None])

    # --- messages --------------------------------------------------------------------------------------

    def _send(self, message: Bytes, to: int) -> None:
        self._sending.append(self._channel.send(message, to))
        self._bytes_sent += message.nbytes

    def _post_receive(self) -> None:
        request = self._channel.receive(self._place_message)
        self._posted.append((request, request))

    def _place_message(self, sender: int) -> Bytes:
        """Return the memory for a rank's next message. Its last one may still be arriving."""
        is_mean = self._num_matched[sender] % 2
        self._num_matched[sender] += 1
        return self._slice_of_mean(sender) if is_mean else self._changes[sender, :]

    def _slice_of_mean(self, rank: int) -> Bytes:
        return self._mean[self.owner.slices[rank]].reshape(-1)

    def _progress_receives(self) -> float:
        while True:
            found, duty_cycle = pop_completed_receives(self._posted)
            if not found:
                return duty_cycle
            for request in found:
                sender = request.sender()
                assert sender is not None
                if self._num_received[sender] % 2:
                    self._num_slices_missing -= 1
                else:
                    self._read_change(sender)
                self._num_received[sender] += 1
                self._post_receive()

    def _read_change(self, sender: int) -> None:
        steps, seconds = _HEADER.unpack_from(self._changes[sender].data)
        self._steps[sender] = steps
        if steps:
            self._step_times[sender] = seconds
        else:
            self._changes[sender] = 0  # which every codec decodes to zeros
