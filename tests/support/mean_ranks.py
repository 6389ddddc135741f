"""Ranks of `async_mean`: one thread steps them and moves their messages. A test restores the transport's clock."""

import torch
from devices import ON_CUDA
from torch import nn

from structlearn.hpc.config.loading import validate_config
from structlearn.hpc.exchange import PauseSchedule, build_exchange
from structlearn.hpc.exchange.compressed import mean_transport
from tests.support import channel

SIZES = [700, 324]
NUMEL = sum(SIZES)


class Ranks:
    def __init__(self, size, *, momentum=0.0, dtype=torch.float64, start=0.0, seed=0, delay_s=0.0, **options):
        self.generator, self.steps, self.now = torch.Generator().manual_seed(seed), [0] * size, 0.0
        self.models = [
            nn.ParameterList([torch.full((each,), start, dtype=dtype) for each in SIZES]) for _ in range(size)
        ]
        self.made = torch.zeros(NUMEL, dtype=torch.float64)
        section = {"name": "async_mean", "progress": "inline", "consensus_every": None}
        config = validate_config({"exchange": section | options})
        self.world = channel.World(size, seed, delay_s)
        mean_transport.clock = lambda: self.now

        def build(comm):
            model = self.models[comm.rank]
            optimizer = torch.optim.SGD(model.parameters(), momentum=momentum)
            return build_exchange(config, comm, model, optimizer, PauseSchedule(10**6, None, size))

        self.exchanges = channel.together(self.world, build)
        self.resume()

    @property
    def weights(self):
        return torch.stack([torch.cat(list(each)).detach().double() for each in self.models])

    def noise(self):
        return torch.randn(NUMEL, generator=self.generator, dtype=torch.float64)

    def step(self, rank, change=None):
        change = self.noise() if change is None else change
        self.made += change
        for parameter, part in zip(self.models[rank], change.split(SIZES), strict=True):
            parameter.detach().add_(part)
        self.steps[rank] += 1
        self.exchanges[rank].after_step(self.steps[rank])

    def tick(self, changes):
        """Step the ranks that have a change, and let the round end, as the threads would before the next step."""
        self.now += 1
        for rank, change in changes.items():
            self.step(rank, change)
        for exchange in self.exchanges * 5:
            if ON_CUDA:
                torch.cuda.synchronize()
            exchange.transport.progress()

    def resume(self):
        channel.together(self.world, lambda comm: self.exchanges[comm.rank].resume(0, self.steps[comm.rank]))

    def quiesce(self):
        def drain(comm):
            exchange, step = self.exchanges[comm.rank], self.steps[comm.rank]
            while exchange.check_pause(step, requested=True) is None:
                exchange.transport.progress()
            exchange.check_pause(step, requested=False)
            exchange.quiesce()

        channel.together(self.world, drain)

    def assert_nothing_is_lost(self):
        torch.testing.assert_close(self.weights.sum(0), self.made, rtol=0, atol=1e-4)  # means are decoded in float32
