"""A rank that gossips with others, which are threads of this process."""

import json
import time
from collections import defaultdict

import pytest
import torch
from torch import nn

from structlearn.hpc import exchange
from structlearn.hpc.config.run_config import Config
from structlearn.hpc.config.sections.compute import Compute
from structlearn.hpc.config.sections.exchange import Gossip
from structlearn.hpc.exchange import push_sum
from structlearn.hpc.exchange.messages.exchanged_tensors import weights_and_buffers
from structlearn.hpc.exchange.messages.pause_schedule import Pause, PauseSchedule
from structlearn.hpc.exchange.messages.slices import slice_views
from structlearn.hpc.exchange.study.replay import EventKind
from tests.support import channel

NEVER = 1e-12  # a rho at which nobody pushes


class Net(nn.Module):
    """Weights, filters that lie channels last, float buffers and an integer one."""

    def __init__(self, seed):
        super().__init__()
        generator = torch.Generator().manual_seed(seed)
        self.linear = nn.Linear(5, 7)
        self.filters = nn.Conv2d(2, 3, 2).to(memory_format=torch.channels_last)
        self.norm = nn.BatchNorm1d(3)
        with torch.no_grad():
            for value in weights_and_buffers(self):
                value.copy_(torch.randn(value.shape, generator=generator))


class Run:
    """One rank with its network, optimizer and exchange."""

    def __init__(self, comm, steps=10**6, every=None, *, seed=0, lr=0.0, deadline_s=channel.PATIENCE_S, **keys):
        self.comm, self.taken, self.epoch = comm, 0, 0
        self.model = Net(seed * 100 + comm.rank)
        self.optimizer = torch.optim.SGD(self.model.parameters(), lr=lr, momentum=0.9)
        self.put_gradients()
        keys = {"rho": 0.5, "progress": "inline", "consensus_every": None, **keys}
        self.config = Config(seed=seed, exchange=Gossip(**keys), compute=Compute(deadline_s=deadline_s))
        self.agenda = (steps, every, comm.size)
        self.events = []
        self.exchange = self.made()

    def put_gradients(self):
        for place, parameter in enumerate(self.model.parameters()):
            parameter.grad = torch.full_like(parameter, 1.0 + place + 10 * self.comm.rank)

    def made(self):
        built = exchange.build_exchange(self.config, self.comm, self.model, self.optimizer, PauseSchedule(*self.agenda))
        built.events = self.events
        return built

    def step(self, *, requested=False):
        self.optimizer.step()
        self.taken += 1
        self.exchange.after_step(self.taken)
        return self.exchange.check_pause(self.taken, requested=requested)

    def until_pause(self, pace=lambda: 0.0, asked_at=None):
        self.exchange.resume(self.epoch, self.taken)
        why = None
        while why is None:
            time.sleep(pace())
            why = self.step(requested=asked_at is not None and self.taken + 1 >= asked_at)
        self.exchange.quiesce()
        self.epoch += why is Pause.EPOCH
        return why

    def on(self, pace):
        """Train for ever."""
        while True:
            assert self.step() is None
            time.sleep(pace)

    def restart(self):
        state = json.loads(json.dumps(self.exchange.state_dict()))
        self.exchange.close()
        self.exchange = self.made()
        self.exchange.load_state_dict(state)
        assert self.exchange.state_dict() == state

    def weighted(self):
        """This rank's part of the weighted mean, in float64."""
        values = [value.double() for value in weights_and_buffers(self.model)]
        for part, units in zip(
            slice_views(values, len(self.exchange.push_sum_weights)), self.exchange.push_sum_weights, strict=True
        ):
            for view in part:
                view.mul_(units / (push_sum.INITIAL_WEIGHT * self.comm.size))
        return torch.cat([value.reshape(-1) for value in values])

    def mean(self):
        whole = self.weighted()
        self.comm.all_reduce_(whole, "the weighted mean")
        return whole

    def check(self):
        """Nothing is lost and nothing is made. Collective."""
        masses = self.comm.all_gather(self.exchange.push_sum_weights, "masses")
        assert [sum(units) for units in zip(*masses, strict=True)] == [push_sum.INITIAL_WEIGHT * self.comm.size] * len(
            masses[0]
        )
        counters = self.exchange.counters
        everyone = self.comm.all_gather((counters.sent, counters.received, counters.mass), "counters")
        assert sum(sent for sent, _, _ in everyone) == sum(received for _, received, _ in everyone)
        assert sum(share for _, _, share in everyone) == pytest.approx(1.0, abs=1e-12)
        shares = [units / (push_sum.INITIAL_WEIGHT * self.comm.size) for units in self.exchange.push_sum_weights]
        assert counters.mass == pytest.approx(sum(shares) / len(shares), rel=1e-12)


def moved(logs, kind):
    """The push-sum weights of all messages between each two ranks."""
    found = defaultdict(list)
    for log in logs:
        for what, rank, peer, _, units in log:
            if what == kind:
                found[(rank, peer) if kind is EventKind.SEND else (peer, rank)].append(units)
    return {pair: sorted(units) for pair, units in found.items()}


def bits(model):
    return [value.clone() for value in model.state_dict().values()]
