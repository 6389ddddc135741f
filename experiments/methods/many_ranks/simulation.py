"""Any number of ranks in one process. Only the communicator, the clock and the progress thread are replaced.

Every message, and every collective once its last rank has joined, takes the same delay. Bandwidth has no limit.
"""

import json
from collections import Counter, deque
from collections.abc import Callable
from contextlib import ExitStack
from dataclasses import dataclass, field
from functools import partial
from typing import Any, Final
from unittest.mock import patch

import numpy as np
import torch

from experiments.methods.many_ranks.virtual_clock import VirtualClock
from structlearn.hpc.comm.communicator import PendingMax
from structlearn.hpc.comm.single_process import SingleProcess
from structlearn.hpc.exchange.compressed import mean_transport

PACE_S: Final = 0.1
"""The virtual length of a step."""
POLL_S: Final = PACE_S / 10
"""The time between two polls of a rank."""


@dataclass
class _Collective:
    clock: VirtualClock
    values: dict[int, Any] = field(default_factory=dict)
    receivers: list[Callable[[Any], object]] = field(default_factory=list)
    is_complete: bool = False

    def complete(self, combine: Callable[[list[Any]], Any]) -> None:
        result = combine([self.values[rank] for rank in sorted(self.values)])
        for receive in self.receivers:
            receive(result)
        self.is_complete = True

    def done(self) -> bool:
        return self.is_complete

    def wait(self) -> None:
        while not self.is_complete:
            self.clock.sleep(POLL_S)


class Network:
    """The messages and collectives in flight between all ranks."""

    def __init__(self, size: int, delay_s: float) -> None:
        self.size, self.delay_s, self.clock = size, delay_s, VirtualClock()
        self.inboxes: list[deque[tuple[float, int, np.ndarray]]] = [deque() for _ in range(size)]
        """The time of arrival, the sender and the bytes of each rank's messages."""
        self._calls: Counter[tuple[str, int]] = Counter()
        self._open: dict[tuple[str, int], _Collective] = {}

    def join(
        self, group: str, rank: int, value: Any, combine: Callable[[list[Any]], Any], receive: Callable[[Any], object]
    ) -> _Collective:
        """Join a group's next collective, which passes the combined values of all ranks to `receive`."""
        self._calls[group, rank] += 1
        key = group, self._calls[group, rank]
        collective = self._open.setdefault(key, _Collective(self.clock))
        collective.values[rank] = value
        collective.receivers.append(receive)
        if len(collective.values) == self.size:
            self.clock.call_later(self.delay_s, partial(self._open.pop(key).complete, combine))
        return collective


class _Send:
    def done(self) -> bool:
        return True


class _Receive:
    def __init__(self, network: Network, rank: int, into: np.ndarray | Callable[[int], np.ndarray]) -> None:
        self._clock, self._inbox, self._into = network.clock, network.inboxes[rank], into
        self._sender: int | None = None

    def done(self) -> bool:
        if self._sender is None and self._inbox and self._inbox[0][0] <= self._clock.monotonic():
            _, self._sender, message = self._inbox.popleft()
            buffer = self._into(self._sender) if callable(self._into) else self._into
            buffer[: len(message)] = message
        return self._sender is not None

    def sender(self) -> int | None:
        return self._sender

    def cancel(self) -> None:
        assert self._sender is None, "a matched message cannot be canceled"


class _Channel:
    def __init__(self, network: Network, rank: int) -> None:
        self._network, self._rank, self._join = network, rank, partial(network.join, "channel", rank)

    def send(self, message: np.ndarray, to: int) -> _Send:
        network = self._network
        network.inboxes[to].append((network.clock.monotonic() + network.delay_s, self._rank, message.copy()))
        return _Send()

    def receive(self, into: np.ndarray | Callable[[int], np.ndarray]) -> _Receive:
        return _Receive(self._network, self._rank, into)

    def all_reduce_(self, values: np.ndarray) -> _Collective:
        return self._join(values, sum, partial(values.__setitem__, ...))

    def count_incoming(self, sent: np.ndarray, expected: np.ndarray) -> _Collective:
        return self._join(sent, sum, lambda total: expected.fill(total[self._rank]))

    def barrier(self) -> _Collective:
        return self._join(None, list, lambda _: None)


class _AllToAll:
    def __init__(self, network: Network, rank: int) -> None:
        self._rank, self._join = rank, partial(network.join, "all-to-all", rank)

    def start(self, out: torch.Tensor, into: torch.Tensor, _label: str) -> _Collective:
        return self._join(out, torch.stack, lambda rows: into.copy_(rows[:, self._rank]))


class SimulatedRank(SingleProcess):
    """The communicator of one rank, with the operations that the compared exchanges use."""

    has_channels = True

    def __init__(self, network: Network, rank: int) -> None:
        self.rank, self.size, self.clock = rank, network.size, network.clock
        self._network, self._join = network, partial(network.join, "world", rank)

    def poll(self, progress: Callable[[], object], until: Callable[[], bool]) -> None:
        """Call `progress` regularly, in place of a progress thread. The ranks' polls are evenly staggered."""

        def poll_once() -> None:
            if not until():
                progress()
                self.clock.call_later(POLL_S, poll_once)

        self.clock.call_later(POLL_S * self.rank / self.size, poll_once)

    def all_reduce_(self, values: torch.Tensor, _label: str) -> None:
        """Sum over the ranks, in place."""
        self._join(values.detach(), sum, values.detach().copy_).wait()

    def broadcast_(self, values: torch.Tensor, _label: str, root: int = 0) -> None:
        """Take the values of rank `root`."""
        self._join(values, lambda of_ranks: of_ranks[root], values.copy_).wait()

    def start_max(self, value: int, _label: str) -> PendingMax:
        """Start a maximum over the ranks."""
        result: list[int] = []
        return PendingMax(result, self._join(value, max, result.append).wait)

    def all_gather(self, value: Any, _label: str) -> list[Any]:
        """Return the value of each rank."""
        result: list[str] = []
        self._join(value, json.dumps, result.append).wait()
        return json.loads(result[0])

    def barrier(self, label: str) -> None:
        """Wait for all ranks."""
        self.all_gather(None, label)

    def open_channel(self, *, threaded: bool = True) -> _Channel:
        """Return this rank's only channel."""
        assert not threaded, "a real progress thread would not follow the virtual clock"
        return _Channel(self._network, self.rank)

    def open_all_to_all(self) -> _AllToAll:
        """Return this rank's only group for all-to-all collectives."""
        return _AllToAll(self._network, self.rank)


def simulate(program: Callable[[SimulatedRank], Any], ranks: int, delay: float, limit: float) -> list[Any]:
    """Run a program on each rank, and return the results. A message's `delay` and the time `limit` are in steps."""
    network = Network(ranks, delay * PACE_S)
    clock = network.clock
    with ExitStack() as patches:
        patches.enter_context(patch("time.sleep", lambda seconds: clock.sleep(max(seconds, POLL_S))))
        patches.enter_context(patch.object(mean_transport, "clock", clock.monotonic))
        return clock.run([partial(program, SimulatedRank(network, rank)) for rank in range(ranks)], limit * PACE_S)
