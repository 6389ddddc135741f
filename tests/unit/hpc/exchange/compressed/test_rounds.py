"""A round's results do not depend on how the weights are divided into parts and chunks."""

import random

import pytest
import torch
from torch import nn

from structlearn.hpc.config.loading import validate_config
from structlearn.hpc.exchange import PauseSchedule, build_exchange
from structlearn.hpc.exchange.compressed import mean_transport
from structlearn.hpc.exchange.compressed.codecs import CODECS
from structlearn.hpc.exchange.compressed.rounds import Rounds
from structlearn.hpc.exchange.messages import flat_weights
from structlearn.hpc.exchange.messages.flat_layout import CutTransform
from structlearn.structure import Plan, Structure
from tests.support import channel
from tests.support.random_passes import PASSES, run_pass

pytestmark = pytest.mark.cpu


def assert_same(found, expected):
    torch.testing.assert_close(found, expected, rtol=0, atol=0, equal_nan=True)


@pytest.mark.parametrize("compress", CODECS)
@pytest.mark.parametrize("name", PASSES)
def test_short_chunks_change_no_bit_of_a_random_pass(name, compress, monkeypatch):
    rounds = Rounds(CODECS[compress])
    expected = [run_pass(name, rounds, seed) for seed in range(5)]
    monkeypatch.setattr(flat_weights, "CPU_CHUNK_NUMEL", 1024)
    assert_same([run_pass(name, rounds, seed) for seed in range(5)], expected)


def odd_model(dtype):
    torch.manual_seed(0)
    layers = [nn.Conv2d(3, 7, 3), nn.Flatten(), nn.Linear(7, 131), nn.Tanh(), nn.Linear(131, 23)]
    return nn.Sequential(*layers).to(dtype, memory_format=torch.channels_last)


class Ranks:
    """Ranks that take seeded steps."""

    def __init__(self, monkeypatch, exchange, dtype, size):
        self.models, self.dtype = [odd_model(dtype) for _ in range(size)], dtype
        self.world, self.steps = channel.World(size), 0
        config = validate_config({"exchange": {"consensus_every": None, **exchange}})
        self.is_asynchronous = config.exchange.is_asynchronous

        def build(comm):
            model = self.models[comm.rank]
            optimizer = torch.optim.SGD(model.parameters(), momentum=0.9)
            return build_exchange(config, comm, model, optimizer, PauseSchedule(10**6, None, comm.size))

        monkeypatch.setattr(mean_transport, "clock", lambda: self.steps)
        self.exchanges = channel.together(self.world, build)

    def together(self, body):
        channel.together(self.world, lambda comm: body(self.exchanges[comm.rank]))

    def step(self):
        self.steps += 1
        for model in self.models:
            for weight in model.parameters():
                weight.detach().add_(torch.randn_like(weight), alpha=0.01)
        if not self.is_asynchronous:
            self.together(lambda exchange: exchange.after_step(self.steps))
            return
        for exchange in random.Random(self.steps).sample(self.exchanges, len(self.exchanges)):
            exchange.after_step(self.steps)
        for exchange in self.exchanges * 5:
            exchange.transport.progress()

    def pause(self, exchange):
        if self.is_asynchronous:
            while exchange.check_pause(self.steps, requested=True) is None:
                exchange.transport.progress()
            exchange.check_pause(self.steps, requested=False)
        exchange.quiesce()

    def train_with_cuts(self):
        for width in (131, 66):
            self.together(lambda exchange: exchange.resume(0, self.steps))
            for _ in range(5):
                self.step()
            self.together(self.pause)
            for model, exchange in zip(self.models, self.exchanges, strict=True):
                structure = Structure(model, torch.zeros(2, 3, 3, 3, dtype=self.dtype))
                (name,) = (name for name, units in structure.widths.items() if units == width)
                exchange.restructure(CutTransform(structure.apply(Plan({name: tuple(range(0, width, 2))})), {}))
        return [model.state_dict() for model in self.models]


@pytest.mark.parametrize(("dtype", "size"), [(torch.float32, 3), (torch.bfloat16, 2), (torch.float16, 3)])
@pytest.mark.parametrize(
    "exchange",
    [{"name": "persyn"}, {"name": "gossip", "progress": "inline"}, {"name": "async_mean", "progress": "inline"}],
    ids=lambda exchange: exchange["name"],
)
def test_weights_that_change_in_place_get_the_bits_of_copied_ones_through_cuts(exchange, dtype, size, monkeypatch):
    monkeypatch.setattr(flat_weights, "BUCKET_NUMEL", 2000)
    expected = Ranks(monkeypatch, exchange, dtype, size).train_with_cuts()
    monkeypatch.setattr(flat_weights, "CPU_MIN_VIEWED_NUMEL", 256)
    assert_same(Ranks(monkeypatch, exchange, dtype, size).train_with_cuts(), expected)
