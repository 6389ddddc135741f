"""Asynchronous exchanges on a device whose queue holds a whole step. Time is counted in kernels, not in seconds."""

from unittest.mock import MagicMock, Mock

import numpy as np
import pytest
import torch

from structlearn.hpc.exchange.messages import host_lead
from structlearn.hpc.own_loop.rank_group import RankGroup
from tests.support import channel
from tests.support.stepped_ranks import NAMES, SteppedRanks

pytestmark = [pytest.mark.gpu, pytest.mark.placed]


class KernelQueue:
    """Runs a long kernel only once the host waits for it, or the queue is full. Messages travel during each."""

    def __init__(self, ranks, monkeypatch, capacity):
        self.launched = self.finished = 0
        self._ranks, self._capacity, self._is_delivering = ranks, capacity, False
        record, query = torch.cuda.Event.record, torch.cuda.Event.query

        def record_in_queue(event, stream=None):
            record(event, stream)
            event.due = 0 if self._is_delivering else self.launched  # progress threads use other streams

        def has_passed(event):
            return getattr(event, "due", 0) <= self.finished and query(event)

        monkeypatch.setattr(torch.cuda.Event, "record", record_in_queue)
        monkeypatch.setattr(torch.cuda.Event, "query", has_passed)
        monkeypatch.setattr(torch.cuda.Event, "synchronize", lambda event: self._run_until(event.due))

    def launch(self):
        self.launched += 1
        self._run_until(self.launched - self._capacity)

    def _run_until(self, count):
        while self.finished < count:
            self._is_delivering = True
            self._ranks.deliver()
            self._is_delivering = False
            self.finished += 1


@pytest.mark.parametrize("name", NAMES)
@pytest.mark.parametrize(("is_bounded", "length"), [(True, 1), (False, 2)], ids=["bounded", "unbounded"])
def test_a_round_takes_one_step_only_because_the_host_waits(name, is_bounded, length, monkeypatch):
    if not is_bounded:
        monkeypatch.setattr(host_lead, "record_event", lambda _: None)
    ranks = SteppedRanks(name)
    queue = KernelQueue(ranks, monkeypatch, capacity=1)
    for _ in range(8):
        queue.launch()
        ranks.step()
    assert [exchange.counters.sent > 4 for exchange in ranks.exchanges] == [is_bounded] * 2
    assert ranks.steps_per_round() == [length, length]


@pytest.mark.parametrize(("loop", "finished"), [("run", 1), ("own", 1), ("own with a closure", 2)])
def test_the_optimizers_kernels_stay_queued_unless_a_closure_hides_where_they_begin(loop, finished, monkeypatch):
    ranks = SteppedRanks("async_mean")
    queue, exchange = KernelQueue(ranks, monkeypatch, capacity=2), ranks.exchanges[0]
    queue.launch()
    if loop == "run":
        exchange.after_backward()
    else:
        group = RankGroup(exchange.comm, Mock(), 60, MagicMock())
        group._exchange, group._paused = exchange, False
        group.before_step(has_closure=loop != "own")
    queue.launch()
    exchange.after_step(1)
    assert queue.finished == finished


def test_a_mean_that_arrives_during_the_optimizers_kernels_is_applied_in_that_step(monkeypatch):
    ranks = SteppedRanks("async_mean")
    queue, exchange = KernelQueue(ranks, monkeypatch, capacity=2), ranks.exchanges[0]
    ranks.step()
    exchange.after_backward()
    queue.launch()
    exchange.after_step(2)
    assert exchange.counters.received == 1


def test_the_messages_of_a_mean_leave_from_and_arrive_in_pinned_memory(monkeypatch):
    ranks, buffers, take = SteppedRanks("async_mean"), [], channel.Receive.take

    def note_buffers(receive, send):
        take(receive, send)
        buffers.extend([send.buffer, receive.buffer])

    monkeypatch.setattr(channel.Receive, "take", note_buffers)
    ranks.step()
    ranks.deliver()
    assert len(buffers) == 8
    for buffer in buffers:
        owner = buffer
        while isinstance(owner, np.ndarray):
            owner = owner.base
        assert owner.is_pinned()
