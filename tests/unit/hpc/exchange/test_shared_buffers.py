"""Buffers that training changes follow one rank, and constants are not sent. The ranks are threads."""

import copy

import pytest
import torch
from torch import nn

from structlearn.hpc.comm.communicator import PendingMax
from structlearn.hpc.config.loading import validate_config
from structlearn.hpc.exchange import Pause, PauseSchedule, build_exchange
from structlearn.hpc.runtime.errors import RunError
from tests.support import channel

pytestmark = pytest.mark.cpu("the ranks are threads that do not wait for a device")
RANKS, STEPS = 2, 6
INPUTS = torch.randn(RANKS, 64, 4, 3, generator=torch.Generator().manual_seed(0))


class Ready:
    def done(self):
        return True

    def wait(self):
        pass


class Logged(channel.Rank):
    """Has the collectives of synchronous steps too, and lists the labels of all."""

    def __init__(self, world, rank):
        super().__init__(world, rank)
        self.labels = []

    def _share(self, value, what):
        self.labels.append(what)
        return super()._share(value, what)

    def start_max(self, value, label):
        return PendingMax([max(self._share(value, label))], lambda: None)

    def start_mean(self, values, label):
        values.copy_(sum(self._share(values.clone(), label)) / self.size)
        return Ready()


class Stateful(nn.Module):
    """Changes its buffers in all ways, and reads them."""

    def __init__(self, *, creates=False):
        super().__init__()
        self.linear, self.norm, self.creates, self.calls = nn.Linear(3, 3), nn.BatchNorm1d(3), creates, 0
        for name in ("through_data", "assigned", "late", "running_mean"):
            self.register_buffer(name, torch.zeros(3))
        self.register_buffer("positives", torch.tensor(0), persistent=False)
        self.register_buffer("mask", torch.tensor([1.0, 0.0, 1.0]))
        self.register_buffer("optional", None, persistent=False)

    def forward(self, x):
        self.calls += 1
        if self.creates and self.calls == 2:
            self.register_buffer("created", x[2].clone())
        if self.optional is None:
            self.optional = x[1].clone()
        shift = self.through_data + self.assigned + self.late + self.running_mean + self.optional + self.positives / 50
        self.through_data.data.lerp_(x.mean(0), 0.5)
        self.running_mean.lerp_(x.mean(0), 0.1)
        self.assigned = x[0].clone()
        self.positives += (x > 0).sum()
        if self.calls == 4:
            self.late += x[3]
        return self.norm(self.linear(x * self.mask + shift).tanh())[0].sum()


def on_ranks(section, model, body):
    config, world = validate_config({"exchange": section}), channel.World(RANKS)
    models = [copy.deepcopy(model) for _ in range(RANKS)]

    def start(comm):
        own = models[comm.rank]
        optimizer = torch.optim.SGD(own.parameters(), lr=0.01)
        exchange = build_exchange(config, comm, own, optimizer, PauseSchedule(STEPS, None, RANKS))
        exchange.resume(0, 0)
        result = body(exchange, optimizer)
        exchange.close()
        return result

    return channel.together(world, start, Logged)


def train_epoch(exchange, optimizer):
    """Yield after each step."""
    step = 0
    while True:
        if exchange.is_worker:
            step += 1
            optimizer.zero_grad()
            exchange.model(INPUTS[exchange.comm.rank, step - 1]).sum().backward()
            exchange.after_backward()
            optimizer.step()
            exchange.after_step(step)
            exchange.share_buffers(step)
            yield
        else:
            exchange.serve()
        if pause := exchange.check_pause(step, requested=False):
            exchange.quiesce()
            if pause is Pause.EPOCH:
                return
            exchange.resume(0, step)


def buffers_of(model):
    return {name: each.clone() for name, each in model.named_buffers() if not name.startswith("norm.")}


def test_under_sync_every_step_is_that_of_ddp():
    model = Stateful(creates=True)
    found = on_ranks(
        {"name": "sync"}, model, lambda exchange, opt: [buffers_of(exchange.model) for _ in train_epoch(exchange, opt)]
    )
    other = copy.deepcopy(model)
    for step in range(STEPS):
        model(INPUTS[0, step]), other(INPUTS[1, step])
        model.running_mean.lerp_(other.running_mean, 0.5)
        for name, value in buffers_of(model).items():
            setattr(other, name, value)
        for of_rank in found:
            torch.testing.assert_close(of_rank[step], buffers_of(model))


SECTIONS = {
    "powersgd": {"name": "sync", "compress": "powersgd"},
    "none": {"name": "none"},
    "local_sgd": {"name": "persyn"},
    "persyn": {"name": "persyn", "tau": 4, "compress": "none"},
    "easgd in step": {"name": "easgd", "tau": 4, "mode": "sync"},
    "downpour": {"name": "downpour", "tau": 2, "master": "own"},
    "gosgd": {"name": "gossip", "rho": 1.0, "compress": "none"},
    "gossip": {"name": "gossip"},
    "async_mean": {"name": "async_mean"},
}


@pytest.mark.parametrize("name", SECTIONS)
def test_the_consensus_has_the_buffers_of_one_rank(name):
    def body(exchange, optimizer):
        list(train_epoch(exchange, optimizer))
        own = buffers_of(exchange.model)
        with exchange.consensus():
            merged = buffers_of(exchange.model)
        torch.testing.assert_close(buffers_of(exchange.model), own, rtol=0, atol=0)
        return own, merged

    (_, first), (own, second) = on_ranks(SECTIONS[name], Stateful(), body)
    torch.testing.assert_close(first, second)
    assert any(first["assigned"].equal(row) for row in INPUTS[:, :, 0].flatten(0, 1))
    assert name == "none" or own["optional"].equal(first["optional"])


def test_messages_of_a_fixed_layout_refuse_a_new_buffer():
    with pytest.raises(RunError, match="buffer created"):
        on_ranks(SECTIONS["easgd in step"], Stateful(creates=True), lambda *given: list(train_epoch(*given)))


class Masked(nn.Linear):
    def __init__(self):
        super().__init__(3, 3)
        self.register_buffer("mask", torch.ones(3).expand(4, 3))


@pytest.mark.parametrize("name", ["sync", "persyn"])
def test_constants_add_no_collective_to_a_step_after_the_first(name):
    def body(exchange, optimizer):
        labels, steps = exchange.comm.labels, train_epoch(exchange, optimizer)
        next(steps)
        labels.clear()
        return [list(labels) for _ in steps][-1]

    assert on_ranks({"name": name}, Masked(), body) == on_ranks({"name": name}, nn.Linear(3, 3), body)


class Cached(nn.Linear):
    def forward(self, x):
        self.register_buffer("cache", torch.arange(1 + int((x > 0).sum())), persistent=False)
        return super().forward(x)


def test_a_buffer_with_another_shape_on_each_rank_stays_there():
    def body(exchange, optimizer):
        return [len(exchange.model.cache) for _ in train_epoch(exchange, optimizer)]

    expected = 1 + (INPUTS[:, :STEPS] > 0).sum((2, 3))
    assert on_ranks({"name": "sync"}, Cached(3, 3), body) == expected.tolist()
