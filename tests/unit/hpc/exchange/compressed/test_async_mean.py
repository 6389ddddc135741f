"""`async_mean` among simulated ranks: one thread steps them and moves their messages, in a seeded order."""

import random

import pytest
import torch
from devices import ON_CUDA
from torch import nn

from structlearn.hpc.config.loading import validate_config
from structlearn.hpc.exchange import PauseSchedule, build_exchange
from structlearn.hpc.exchange.compressed import mean_transport
from structlearn.hpc.exchange.compressed.async_mean import momentum_of
from structlearn.hpc.exchange.messages import flat_weights
from structlearn.hpc.runtime.errors import RankTimeoutError, RunError
from structlearn.schedule_free.optimizer import ScheduleFreeAdamW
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


@pytest.fixture(autouse=True)
def _restore_clock(monkeypatch):
    monkeypatch.setattr(mean_transport, "clock", mean_transport.clock)


@pytest.mark.parametrize(("size", "compress"), [(2, "int4"), (3, "int8"), (4, "int4"), (7, "int4")])
def test_no_change_is_lost_or_counted_twice_in_any_order_of_steps_and_messages(size, compress, monkeypatch):
    monkeypatch.setattr(flat_weights, "BUCKET_NUMEL", 512)  # five blocks in two buckets, so fewer than seven ranks
    monkeypatch.setattr(flat_weights, "CPU_CHUNK_NUMEL", 512)
    ranks, draw = Ranks(size, momentum=0.9, seed=size, delay_s=0.0005, compress=compress), random.Random(size)
    for events in (300, 1, 0, 7, 60):
        for _ in range(events):
            ranks.now += draw.random()
            if draw.random() < 0.3:
                ranks.step(draw.randrange(size))
            else:
                draw.choice(ranks.exchanges).transport.progress()
        ranks.quiesce()
        ranks.assert_nothing_is_lost()
        assert len({each.counters.received for each in ranks.exchanges}) == 1
        ranks.resume()
    assert ranks.exchanges[0].counters.received > 1


@pytest.mark.parametrize(("momentum", "lookahead"), [(0.0, 2.0), (0.9, 2.0), (0.5, 0.0)])
def test_the_weights_are_the_earlier_means_the_own_last_step_and_the_offset(momentum, lookahead):
    ranks = Ranks(3, momentum=momentum, lookahead=lookahead, compress="int8")
    steps = torch.randn(4, 3, NUMEL, generator=ranks.generator, dtype=torch.float64)
    for each in steps:
        ranks.tick(dict(enumerate(each)))
    mean, own = steps[-2].mean(0), steps[-2]
    offset = momentum * (mean - own) + lookahead * mean if momentum else 0
    torch.testing.assert_close(ranks.weights, steps[:-1].mean(1).sum(0) + steps[-1] + offset, rtol=0, atol=0.12)


def test_under_schedule_free_the_weights_hold_half_of_the_own_last_step_until_a_pause():
    ranks = Ranks(3, compress="int8")
    for exchange in ranks.exchanges:
        exchange._optimizer = ScheduleFreeAdamW(exchange.model.parameters())
    steps = torch.randn(3, 3, NUMEL, generator=ranks.generator, dtype=torch.float64)
    for each in steps:
        ranks.tick(dict(enumerate(each)))
    torch.testing.assert_close(ranks.weights, steps[:-1].mean(1).sum(0) + steps[-1] / 2, rtol=0, atol=0.06)
    ranks.quiesce()
    ranks.assert_nothing_is_lost()


def test_a_change_during_a_pause_is_not_extrapolated():
    ranks = Ranks(2, momentum=0.9, compress="int8")
    ranks.tick(dict.fromkeys(range(2)))
    ranks.quiesce()
    for model in ranks.models:
        for parameter in model:
            nn.init.ones_(parameter)
    ranks.resume()
    for _ in range(4):
        ranks.tick(dict.fromkeys(range(2), 0 * ranks.made))
        assert (ranks.weights - 1).abs().max() < 0.1


def test_a_round_sends_four_bits_a_weight_each_way_and_none_is_made_while_nobody_trains():
    ranks = Ranks(4)
    for changes in [dict.fromkeys(range(4))] * 3 + [{}] * 3:
        ranks.tick(changes)
    ranks.quiesce()
    counters = ranks.exchanges[1].counters
    assert (counters.sent, counters.received, counters.skipped) == (3, 3, 0)
    assert counters.bytes_sent == 3 * 3 * (4 + 129 + 129)


def test_ranks_mix_while_one_is_stuck_in_a_step_and_it_catches_up_from_limited_memory():
    ranks, rounds = Ranks(3), 2 * mean_transport.MAX_BACKLOG
    for _ in range(2 * rounds):
        ranks.tick({0: None, 1: None})  # the third rank's patience ends in every second tick
    assert ranks.exchanges[0].counters.received == rounds - 1
    assert len(ranks.exchanges[2].transport._arrivals.means) == mean_transport.MAX_BACKLOG
    for _ in range(6):
        ranks.tick(dict.fromkeys(range(3), 0 * ranks.made))
    torch.testing.assert_close(ranks.weights, (ranks.made / 3).expand(3, -1), rtol=0, atol=1e-3)


def test_a_long_first_step_does_not_slow_down_later_polls():
    ranks = Ranks(2)
    for exchange in ranks.exchanges:
        exchange._inline = False  # like a thread that sleeps until its own rank offers a change
    ranks.now += 100
    ranks.step(0)
    if ON_CUDA:
        torch.cuda.synchronize()
    for exchange in ranks.exchanges:
        exchange.transport.progress()
    ranks.tick({1: None})
    for _ in range(3):
        ranks.tick({0: None, 1: None})
    assert ranks.exchanges[1].transport._min_sleep_s < 0.1  # of a step


def test_ranks_in_steps_longer_than_the_deadline_join_before_it_ends():
    ranks = Ranks(3)
    deadline_s = ranks.exchanges[0].transport._deadline_s
    ranks.now += 2 * deadline_s
    ranks.tick(dict.fromkeys(range(3)))
    ranks.tick({0: None})
    ranks.now += 0.9 * deadline_s
    ranks.tick({})
    assert ranks.exchanges[0].transport.take_arrivals().include_offer


def test_a_frozen_process_holds_up_no_step_and_ends_in_a_timeout():
    ranks = Ranks(2)
    ranks.tick({})
    for _ in range(20):
        ranks.step(0)
    ranks.assert_nothing_is_lost()
    assert ranks.exchanges[0].counters.skipped == 19
    if ON_CUDA:
        torch.cuda.synchronize()
    channel.shorten_deadline(ranks.exchanges[0], -1.0)
    with pytest.raises(RankTimeoutError, match="to send its change to the mean"):
        ranks.step(0)


def test_rounding_to_bfloat16_is_not_sent_as_a_step():
    ranks = Ranks(4, momentum=0.9, dtype=torch.bfloat16, start=1.0)
    still = dict.fromkeys(range(4), 0 * ranks.made)
    for _ in range(8):  # each mean is a quarter of the smallest change that a weight can hold
        ranks.tick(still | {0: torch.full_like(ranks.made, 2**-7)})
        ranks.tick(still)
    ranks.quiesce()
    assert (ranks.weights == 1 + 2 * 2**-7).all()


def test_survivors_keep_their_steps_of_an_incomplete_round_without_the_offset():
    ranks = Ranks(3, momentum=0.9, compress="int8")
    for _ in range(2):
        ranks.tick(dict.fromkeys(range(3)))
    mean, last = ranks.made / 3, ranks.noise()
    ranks.step(0, last)
    ranks.exchanges[0].abandon_communication()
    torch.testing.assert_close(ranks.weights[0], mean + last, rtol=0, atol=0.06)


def test_a_weight_that_is_unfrozen_later_is_refused():
    ranks = Ranks(2)
    ranks.quiesce()
    for exchange in ranks.exchanges:
        exchange._frozen = frozenset({"1"})
        exchange.reset_to_model()
    ranks.resume()
    with pytest.raises(RunError, match="1 was unfrozen"):
        ranks.step(0)


def test_the_momentum_is_read_from_the_optimizer():
    weights = [nn.Parameter(torch.zeros(1))]
    assert momentum_of(torch.optim.SGD(weights, momentum=0.8)) == 0.8
    assert momentum_of(torch.optim.AdamW(weights, betas=(0.7, 0.99))) == 0.7
    assert momentum_of(torch.optim.Adagrad(weights)) == 0
