"""A queue of kernels for each simulated rank, so that its host can run ahead as that of a GPU does.

Values are computed at once. The queue decides only when the host may continue, and when a message may leave.
"""

import threading
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from typing import Any
from unittest.mock import patch

from experiments.methods.many_ranks.virtual_clock import VirtualClock
from structlearn.hpc.exchange.compressed import mean_transport
from structlearn.hpc.exchange.compressed.slice_owner import HostCopy
from structlearn.hpc.exchange.messages import host_lead
from structlearn.hpc.exchange.messages.message_format import Message

_this_rank = threading.local()


@dataclass(frozen=True)
class _Event:
    clock: VirtualClock
    due: float

    def query(self) -> bool:
        return self.clock.monotonic() >= self.due

    def synchronize(self) -> None:
        if not self.query():
            self.clock.sleep(self.due - self.clock.monotonic())

    def wait(self) -> None:
        """Order the stream behind this event, which it already is."""


class DeviceClock:
    """The compute stream of the rank whose thread creates it.

    Args:
        clock: the virtual clock.
        lead_s: a launch blocks while the queue holds more work than this.
        optimizer_share: the part of a step that follows the backward pass.
    """

    def __init__(self, clock: VirtualClock, lead_s: float, optimizer_share: float) -> None:
        self._clock, self._lead_s, self.optimizer_share = clock, lead_s, optimizer_share
        self._busy_until = 0.0
        _this_rank.device = self

    def launch(self, seconds: float) -> None:
        """Queue kernels that take this long."""
        self._busy_until = max(self._busy_until, self._clock.monotonic()) + seconds
        _Event(self._clock, self._busy_until - self._lead_s).synchronize()

    def record_event(self) -> _Event:
        """Return an event behind the queued kernels."""
        return _Event(self._clock, self._busy_until)


def _then_record_event(method: Callable[..., None]) -> Callable[..., None]:
    def queued(self: Any, *arguments: Any) -> None:
        method(self, *arguments)
        self._event = _this_rank.device.record_event()

    return queued


class _QueuedOffer(HostCopy):
    __init__ = _then_record_event(HostCopy.__init__)


@contextmanager
def device_events(*, is_bounded: bool) -> Iterator[None]:
    """Give the package the events that it has on a GPU. Unless the lead `is_bounded`, the host gets none to wait for.

    The owner of a slice has its own stream, so its mean is not queued.
    """
    with ExitStack() as patches:
        patches.enter_context(patch.object(mean_transport, "HostCopy", _QueuedOffer))
        patches.enter_context(patch.object(Message, "pack", _then_record_event(Message.pack)))
        patches.enter_context(patch.object(Message, "mark_consumed", _then_record_event(lambda _: None)))
        if is_bounded:
            patches.enter_context(patch.object(host_lead, "record_event", lambda _: _this_rank.device.record_event()))
        yield
