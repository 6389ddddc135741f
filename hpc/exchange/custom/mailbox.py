"""Messages of any size and structure between single ranks.

A message is the length of its header in 8 bytes, the header in JSON, and the bytes of its tensors. The trainer packs
and unpacks it. Whoever polls the mailbox sends and receives it: the progress thread, or a trainer that waits.

To drain before a pause, every rank keeps receiving and applying messages while it

1. learns how many messages were sent to it, by a reduce-scatter of the send counts,
2. receives that many,
3. sums over all ranks the replies that were sent since 1, and returns to 1 if there are any,
4. completes its own sends, and passes a barrier.
"""

import json
import math
import time
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any, Final

import numpy as np
import torch
from torch import Tensor

from structlearn.hpc.comm.communicator import Channel, ReceiveRequest, Request, SizedReceive
from structlearn.hpc.exchange.messages.progress_thread import (
    DUTY_EXPECTING,
    Transport,
    TransportOptions,
    cancel_receives,
    pop_completed_receives,
)
from structlearn.hpc.runtime.errors import RunError
from structlearn.torch_utils.state_tree import flatten_state, unflatten_state

MAX_MESSAGE_BYTES: Final = 2**31 - 1
"""The largest size that every MPI library can report to a receiver."""
MAX_WAITING_BYTES: Final = 2**28
"""A slow rank takes no further messages while this much waits for its trainer. Senders then skip theirs."""
MAX_REPLY_ROUNDS: Final = 64
_WORD: Final = 8


def _padded(nbytes: int) -> int:
    return -(-nbytes // _WORD) * _WORD


def pack_message(message: Any) -> tuple[Tensor, Any]:
    """Return a message as bytes on the host, and the CUDA event after which they are there, if it needs one."""
    skeleton, tensors = flatten_state(message)
    layout = {name: [str(tensor.dtype).removeprefix("torch."), tensor.shape] for name, tensor in tensors.items()}
    header = json.dumps([skeleton, layout], separators=(",", ":")).encode()
    start = len(header).to_bytes(_WORD, "little") + header
    parts = [torch.frombuffer(bytearray(start), dtype=torch.uint8), *tensors.values()]
    sizes = [_padded(part.nbytes) for part in parts]
    if sum(sizes) > MAX_MESSAGE_BYTES:
        raise ValueError(f"it has {sum(sizes):,} bytes")
    device = next((part.device for part in parts if part.is_cuda), None)
    packed = torch.zeros(sum(sizes), dtype=torch.uint8, device="cpu", pin_memory=device is not None)
    for place, part in zip(packed.split(sizes), parts, strict=True):
        place[: part.nbytes].view(part.dtype).view(part.shape).copy_(part, non_blocking=True)
    return packed, None if device is None else torch.cuda.current_stream(device).record_event()


def unpack_message(packed: Tensor, device: torch.device) -> Any:
    """Return the message that :func:`pack_message` was given, with its tensors on a device."""
    end = _WORD + int.from_bytes(packed[:_WORD].numpy().tobytes(), "little")
    skeleton, layout = json.loads(packed[_WORD:end].numpy().tobytes())
    tensors = {}
    for name, (dtype_name, shape) in layout.items():
        dtype, start = getattr(torch, dtype_name), _padded(end)
        end = start + math.prod(shape) * dtype.itemsize
        # A copy, because torch cannot save views of one storage that differ in their dtype.
        tensors[name] = packed[start:end].view(dtype).view(shape).to(device, non_blocking=True, copy=True)
    return unflatten_state(skeleton, tensors)


@dataclass(eq=False)
class Outgoing:
    """A message whose send is not complete."""

    packed: Tensor
    ready: Any
    """The CUDA event after which ``packed`` may be read, or None."""
    to: int
    step: int = 0
    request: Request | None = None
    since: float = field(default_factory=time.monotonic)


class Mailbox:
    """One rank's messages. The trainer appends to ``outgoing``, and takes (source, bytes) from ``arrived``."""

    def __init__(self, channel: Channel) -> None:
        self._channel = channel
        self.outgoing: list[Outgoing] = []
        self.arrived: deque[tuple[int, Tensor]] = deque()
        self.num_received = 0
        self._posted: list[tuple[ReceiveRequest, SizedReceive]] = []

    def progress(self, max_waiting_bytes: float = math.inf) -> float:
        """Send and receive without blocking, and return the duty cycle for polling."""
        for message in self.outgoing.copy():
            if message.request is None:
                if message.ready is not None and not message.ready.query():
                    break  # later messages must not overtake it
                message.request = self._channel.send(message.packed.numpy(), message.to)
            if message.request.done():
                self.outgoing.remove(message)
        duty_cycle = self._receive(max_waiting_bytes - sum(len(packed) for _, packed in self.arrived.copy()))
        return max(duty_cycle, DUTY_EXPECTING) if self.outgoing else duty_cycle

    def _receive(self, room: float) -> float:
        while True:
            if room > 0 and all(request.sender() is not None for request, _ in self._posted):
                receive = self._channel.receive_any_size()
                self._posted.append((receive, receive))
            completed, duty_cycle = pop_completed_receives(self._posted)
            if not completed:
                return duty_cycle
            for receive in completed:
                source = receive.sender()
                assert source is not None
                assert receive.buffer is not None
                self.arrived.append((source, torch.from_numpy(receive.buffer)))
                self.num_received += 1
                room -= len(receive.buffer)

    def close(self) -> None:
        """Cancel the unmatched receive."""
        cancel_receives(self._posted)


class MailboxTransport(Transport):
    """A mailbox that the progress thread polls. ``name`` is that of the exchange, for errors."""

    def __init__(self, options: TransportOptions, name: str) -> None:
        super().__init__(options)
        self.mailbox, self._name = Mailbox(options.channel), name
        self._sent = np.zeros(options.world_size, np.int64)

    def push(self, message: Outgoing) -> None:
        """Start sending a message."""
        self.mailbox.outgoing.append(message)
        self._sent[message.to] += 1
        self._wake_thread()

    def drain(self, apply_received: Callable[[], None]) -> None:
        """Deliver and apply every message in flight, and the replies to these. Collective."""
        self._stop_thread()
        label = f"complete the messages of {self._name}"
        for _ in range(MAX_REPLY_ROUNDS):
            if not self._deliver_sent(apply_received, label):
                self._poll_until(self.agreement.is_quiescent, apply_received, "sum the consensus sketches")
                self._poll_until(self._channel.barrier().done, apply_received, label)
                return
        raise RunError(
            f"{self._name} still replies to messages after {MAX_REPLY_ROUNDS} rounds, so the ranks cannot pause; "
            f"on_message must not answer a reply"
        )

    def _deliver_sent(self, apply_received: Callable[[], None], label: str) -> int:
        """Deliver the messages that were sent so far, and return the number of all ranks' replies."""
        counted, expected = self._sent.copy(), np.zeros(1, np.int64)
        self._poll_until(self._channel.count_incoming(counted, expected).done, apply_received, label)
        self._poll_until(lambda: self.mailbox.num_received >= int(expected[0]), apply_received, label)
        apply_received()
        replies = (self._sent - counted).sum(keepdims=True)
        self._poll_until(self._channel.all_reduce_(replies).done, apply_received, label)
        if not replies[0]:
            self._poll_until(lambda: not self.mailbox.outgoing, apply_received, label)
        return int(replies[0])

    def close(self) -> None:
        """Cancel the unmatched receive. Called after :meth:`drain`."""
        self._stop_thread()
        self.mailbox.close()

    def _progress_messages(self) -> float:
        duty_cycle = self.mailbox.progress(MAX_WAITING_BYTES)
        if self.mailbox.outgoing:
            oldest = self.mailbox.outgoing[0]
            self._check_deadline(oldest.since, f"receive a message of {self._name} (rank {oldest.to})")
        return duty_cycle
