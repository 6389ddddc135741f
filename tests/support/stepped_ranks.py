"""Asynchronous ranks without progress threads: a test decides when they step, and when their messages move."""

import torch
from devices import DEVICE
from torch import nn

from structlearn import CustomExchange
from structlearn.hpc.config.loading import validate_config
from structlearn.hpc.exchange import PauseSchedule, build_exchange
from tests.support import channel


class SendsAfterStep(CustomExchange):
    is_asynchronous = True

    def after_step(self):
        self.send(torch.ones(3, device=DEVICE), to=1 - self.rank)

    def on_message(self, message, source):
        pass


class SendsAfterBackward(SendsAfterStep):
    after_backward = SendsAfterStep.after_step

    def after_step(self):
        pass


SECTIONS = {
    "async_mean": {"name": "async_mean"},
    "compressed gossip": {"name": "gossip"},
    "exact gossip": {"name": "gossip", "rho": 1.0, "compress": "none"},
    "easgd": {"name": "easgd", "tau": 1},
    "downpour": {"name": "downpour", "tau": 1},
}
CUSTOM = {"custom": SendsAfterStep, "custom gradients": SendsAfterBackward}
NAMES = [*SECTIONS, *CUSTOM]


class Rank(channel.Rank):
    has_channels = True


class SteppedRanks:
    """Two ranks of an exchange that wants to send after every step."""

    def __init__(self, name, **options):
        self.world, self.steps = channel.World(2, eager=0), [0, 0]
        models = [nn.ParameterList([torch.zeros(600, device=DEVICE)]) for _ in range(2)]

        def start(comm):
            if name in CUSTOM:
                config = validate_config({}).with_exchange(CUSTOM[name]()._as_method())
            else:
                config = validate_config({"exchange": SECTIONS[name] | {"consensus_every": None} | options})
            model = models[comm.rank]
            optimizer = torch.optim.SGD(model.parameters())
            exchange = build_exchange(config, comm, model, optimizer, PauseSchedule(10**6, None, 2))
            exchange.resume(0, 0)
            exchange.transport._stop_thread()
            return exchange

        self.exchanges = channel.together(self.world, start, Rank)

    def step(self, ranks=(0, 1)):
        for rank in ranks:
            self.steps[rank] += 1
            self.exchanges[rank].after_backward()
            self.exchanges[rank].after_step(self.steps[rank])

    def deliver(self):
        """Let the messages get as far as they can without another step."""
        for exchange in self.exchanges * 6:
            if torch.cuda.is_available():
                torch.cuda.synchronize()
            exchange.transport.progress()

    def steps_per_round(self):
        return [exchange.counters.steps_per_round for exchange in self.exchanges]

    def warnings(self):
        return channel.together(self.world, lambda comm: self.exchanges[comm.rank].slow_rounds_warning())
