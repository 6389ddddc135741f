"""The correction for skewed data among simulated ranks. Asynchronous ones step in a seeded order, and cannot wait."""

import copy
import random
from unittest.mock import patch

import pytest
import torch
from devices import DEVICE, ON_CUDA
from torch import nn
from torch.nn.utils import parameters_to_vector

from structlearn.hpc.config.checks.method_checks import method_problems
from structlearn.hpc.config.loading import validate_config
from structlearn.hpc.exchange import PauseSchedule, build_exchange
from structlearn.hpc.exchange.compressed import mean_transport
from structlearn.hpc.exchange.exchange_replicas import ExchangeReplicas
from structlearn.hpc.exchange.messages.flat_layout import CutTransform
from structlearn.schedule_free.rank_factor import choose_rank_factor
from structlearn.structure import Plan, Structure
from tests.support import channel

EXCHANGES = ["persyn", "gossip", "async_mean"]
NUMEL = 20 * 24 + 24 * 10
SKEWED = {"name": "dirichlet", "alpha": 0.1}


def noise(*seeds):
    generator = torch.Generator("cpu").manual_seed(hash(seeds) % 2**31)
    return torch.randn(NUMEL, generator=generator, device="cpu").to(DEVICE)


def vector(tensors):
    return parameters_to_vector(tensors).detach().clone()


class Ranks:
    """Ranks whose gradients are `gradient(rank, step, weights)`."""

    def __init__(self, name, size, gradient, *, kind=torch.optim.SGD, lr=0.01, knows_shares=True, **options):
        self.gradient, self.steps, self.now, self.world = gradient, [0] * size, 0.0, channel.World(size)
        self.loss_scale, self.draw, self.given = 1.0, random.Random(0), [None] * size
        model = nn.Sequential(nn.Linear(20, 24, bias=False), nn.Tanh(), nn.Linear(24, 10, bias=False)).to(DEVICE)
        for parameter in model.parameters():
            nn.init.zeros_(parameter)
        self.models = [copy.deepcopy(model) for _ in range(size)]
        self.optimizers = [kind(each.parameters(), lr=lr) for each in self.models]
        section = {"name": name, "consensus_every": None} | ({} if name == "persyn" else {"progress": "inline"})
        data = {"partition": options.pop("partition", SKEWED if knows_shares else None)}
        config = validate_config({"exchange": section | options, "data": data})
        mean_transport.clock = lambda: self.now

        def build(comm):
            parts = self.models[comm.rank], self.optimizers[comm.rank], PauseSchedule(10**6, None, size)
            return build_exchange(config, comm, *parts, knows_shares=knows_shares)

        self.exchanges = channel.together(self.world, build)

    def on_all(self, body):
        return channel.together(self.world, lambda comm: body(comm.rank, self.exchanges[comm.rank]))

    def step(self, rank):
        parameters, exchange = list(self.models[rank].parameters()), self.exchanges[rank]
        weights = vector(parameters)
        gradient = self.gradient(rank, self.steps[rank], weights)[: len(weights)] * self.loss_scale
        for parameter, part in zip(parameters, gradient.split([each.numel() for each in parameters]), strict=True):
            parameter.grad = part.view_as(parameter).clone()
        exchange.loss_scale = self.loss_scale
        exchange.after_backward()
        torch.foreach.div_([each.grad for each in parameters], self.loss_scale)
        self.given[rank] = vector([each.grad for each in parameters])
        if self.given[rank].isfinite().all():
            self.optimizers[rank].step()
        self.steps[rank] += 1
        exchange.after_step(self.steps[rank])

    def train(self, ticks, speeds=None):
        """Train, and then pause. An asynchronous rank takes a step in a tick with the probability of its speed."""
        self.on_all(lambda rank, exchange: exchange.resume(0, self.steps[rank]))
        if not self.exchanges[0].is_asynchronous:
            self.on_all(lambda rank, exchange: [*(self.step(rank) for _ in range(ticks)), exchange.quiesce()])
            return self
        for _ in range(ticks):
            self.now += 1
            for rank in self.draw.sample(range(len(self.steps)), len(self.steps)):
                if self.draw.random() < (speeds or {}).get(rank, 1):
                    self.step(rank)
                    self.exchanges[rank].transport.agreement.report[0] = self.steps[rank]
            for exchange in self.exchanges * 3:
                if ON_CUDA:
                    torch.cuda.synchronize()
                exchange.transport.progress()

        def drain(rank, exchange):
            while exchange.check_pause(self.steps[rank], requested=True) is None:
                exchange.transport.progress()
            exchange.check_pause(self.steps[rank], requested=False)
            exchange.quiesce()

        self.on_all(drain)
        return self

    def cut(self):
        for model, optimizer, exchange in zip(self.models, self.optimizers, self.exchanges, strict=True):
            model.zero_grad()
            structure = Structure(model, torch.zeros(2, 20, device=DEVICE))
            (name,) = structure.widths
            exchange.restructure(CutTransform(structure.apply(Plan({name: tuple(range(0, 24, 2))})), {}))
            optimizer.param_groups[0]["params"] = list(model.parameters())

    def load(self, other, edit=lambda state: state):
        self.steps = list(other.steps)
        for rank, exchange in enumerate(self.exchanges):
            self.models[rank].load_state_dict(other.models[rank].state_dict())
            exchange.load_state_dict(edit(copy.deepcopy(other.exchanges[rank].state_dict())))
        return self

    @property
    def weights(self):
        return torch.stack([vector(each.parameters()) for each in self.models])

    @property
    def corrections(self):
        return torch.stack([each.state_dict()["correction"]["values"].flatten() for each in self.exchanges])


@pytest.fixture(autouse=True)
def _restore_clock(monkeypatch):
    monkeypatch.setattr(mean_transport, "clock", mean_transport.clock)


def skewed(rank, step, weights):
    return noise(rank) + 0.5 * noise(rank, step) + 0.1 * vector([weights, noise(0)])[:NUMEL]


def alike(rank, step, _weights):
    return noise(0) + 3 * noise(rank, step)


@pytest.mark.parametrize("seed", range(4))
@pytest.mark.parametrize("name", EXCHANGES)
def test_the_corrections_sum_to_zero_through_pauses_overflows_and_a_cut(name, seed):
    draw, size = random.Random(seed), 2 + seed

    def gradient(rank, step, weights):
        values = skewed(rank, step, weights)
        return values.masked_fill(noise(step) > 1, torch.inf) if (rank + step) % 7 == 6 else values

    ranks = Ranks(name, size, gradient)
    for stage in range(5):
        ranks.loss_scale = 2.0 ** draw.randrange(16)
        ranks.train(draw.randrange(1, 7) + 6 * (not stage), {rank: draw.uniform(0.4, 1) for rank in range(size)})
        if stage == 2:
            ranks.cut()
        assert ranks.corrections.abs().max() > 0.5
        assert ranks.corrections.sum(0).abs().max() < 1e-5


def test_a_cut_keeps_a_rank_without_gradients_in_step():
    ranks = Ranks("persyn", 3, skewed, tau=8, compress="sign")
    ranks.exchanges[0].after_backward = lambda: None
    ranks.train(2).cut()
    assert len({each.state_dict()["correction"]["age"] for each in ranks.exchanges}) == 1


def test_the_gradients_follow_the_formula_up_to_the_rounding_of_four_bits():
    def gradient(rank, step, _weights):
        return noise(rank) + noise(rank, step)

    ranks, corrections, window = Ranks("persyn", 3, gradient), torch.zeros(3, NUMEL, device=DEVICE), []
    for step in range(13):
        window.append(torch.stack([gradient(rank, step, None) for rank in range(3)]))
        expected = window[-1] - corrections
        assert (torch.stack(ranks.train(1).given) - expected).norm() < 0.13 * expected.norm()
        if step < 8 or len(window) == 2:
            offers, window = torch.stack(window).mean(0) - corrections, []
            corrections += 0.7 * (offers - offers.mean(0))
    assert ranks.exchanges[0].counters.bytes_sent == 3 * (13 * 33 + 10 * 129)


@pytest.mark.parametrize("name", EXCHANGES)
def test_adam_finds_the_mean_of_the_ranks_optima_even_if_the_odd_rank_is_slow(name):
    """The optima are 0, 0 and 3. A vote ends near their median."""

    def found(**options):
        ranks = Ranks(name, 3, lambda rank, _, x: x - 3 * (rank == 2), kind=torch.optim.Adam, lr=0.05, **options)
        return float(ranks.train(120, {2: 0.4}).weights.mean())

    assert found() == pytest.approx(1, abs=0.05)
    assert found(correction=False) < 0.7


@pytest.mark.parametrize("name", ["gossip", "async_mean"])
def test_ranks_train_on_beside_one_that_takes_no_step(name):
    ranks = Ranks(name, 3, skewed).train(10, {0: 0})
    assert ranks.steps == [0, 10, 10]
    assert not ranks.corrections.any()  # the round that it has not joined counts on no rank
    assert ranks.train(6).corrections.any()


def test_after_a_rank_loss_no_backward_pass_polls_the_abandoned_round():
    ranks = Ranks("gossip", 2, skewed).train(3)
    ranks.on_all(lambda rank, exchange: exchange.resume(0, ranks.steps[rank]))
    ranks.step(0)
    ranks.exchanges[0].abandon_communication()
    with patch.object(channel.Rows, "done", side_effect=ConnectionError):
        ranks.models[0](torch.ones(20, device=DEVICE)).sum().backward()


@pytest.mark.parametrize(
    ("options", "stops"),
    [
        ({}, [1, 8, 9, 10]),
        ({"tau": 3, "compress": "sign"}, [3, 4, 5, 28, 31]),
        ({"knows_shares": False}, [5, 16, 17, 27]),
    ],
)
def test_local_sgd_resumes_bit_for_bit(options, stops):
    whole, parts = Ranks("persyn", 3, skewed, **options).train(36), Ranks("persyn", 3, skewed, **options)
    for stop in [*stops, 36]:
        parts = Ranks("persyn", 3, skewed, **options).load(parts.train(stop - parts.steps[0]))
    assert whole.corrections.any()
    assert torch.equal(parts.weights, whole.weights)
    assert torch.equal(parts.corrections, whole.corrections)


@pytest.mark.parametrize("name", EXCHANGES)
def test_it_starts_from_zero_after_a_recovery_on_other_ranks_and_from_a_state_without_it(name):
    before = Ranks(name, 3, skewed).train(8)
    old = Ranks(name, 3, skewed).load(before, lambda state: {k: v for k, v in state.items() if k != "correction"})
    fewer = Ranks(name, 2, skewed)
    fewer.on_all(lambda _, exchange: exchange.inherit_states((each.state_dict() for each in before.exchanges), 3))
    for exchange in before.exchanges:
        exchange.reset_to_model()
    for ranks in (before, old, fewer):
        assert not ranks.corrections.any()
        assert ranks.train(8).corrections.abs().max() > 0.5
        assert ranks.corrections.sum(0).abs().max() < 1e-5


def test_a_missing_or_sparse_gradient_stays_so_and_the_other_rank_gets_the_mean_as_under_all_reduce():
    ranks = Ranks("persyn", 2, None)

    def body(rank, exchange):
        first, second = ranks.models[rank].parameters()
        exchange.resume(0, 0)
        for step in range(1, 13):
            first.grad, second.grad = None if rank else torch.ones_like(first), torch.ones_like(second).to_sparse()
            exchange.after_backward()
            exchange.after_step(step)
        exchange.quiesce()
        return first.grad, second.grad

    (used, sparse), (unused, _) = ranks.on_all(body)
    assert unused is None
    assert sparse.to_dense().eq(1).all()
    torch.testing.assert_close(used, torch.full_like(used, 0.5), rtol=0, atol=0.03)


def test_the_scale_that_a_grad_scaler_leaves_to_a_fused_optimizer_is_removed_first():
    plain, fused = Ranks("persyn", 2, skewed), Ranks("persyn", 2, None)

    def scaled(rank, step, weights):
        fused.optimizers[rank].grad_scale = torch.full((), 1024.0, device=DEVICE)
        return 1024 * skewed(rank, step, weights)

    fused.gradient = scaled
    assert torch.equal(fused.train(5).weights, plain.train(5).weights)


@pytest.mark.parametrize("name", EXCHANGES)
def test_a_probe_switches_it_on_only_if_the_gradients_differ(name):
    for gradient, is_on in ((skewed, True), (alike, False)):
        ranks = Ranks(name, 3, gradient, knows_shares=False)
        for _ in range(4):  # the first pauses come before the slow rank has its window
            ranks.train(18, {1: 0.4})
        assert [each.correction.is_on for each in ranks.exchanges] == [is_on] * 3


@pytest.mark.parametrize(("size", "gradient", "has_factor"), [(3, skewed, True), (4, skewed, False), (4, alike, True)])
def test_corrected_gossip_lets_auto_raise_its_rate_only_if_all_ranks_are_neighbors(size, gradient, has_factor):
    ranks = Ranks("gossip", size, gradient, knows_shares=False, peers="ring")
    replicas = ExchangeReplicas(ranks.exchanges[0])
    assert choose_rank_factor(replicas, None).value > 1
    ranks.train(20)
    assert (choose_rank_factor(replicas, None).value > 1) == has_factor


def test_equal_data_train_as_without_it_until_they_begin_to_differ():
    def gradient(rank, step, weights):
        return (alike if step < 100 else skewed)(rank, step, weights)

    probed, plain = (Ranks("persyn", 2, gradient, knows_shares=False, correction=each) for each in (None, False))
    assert torch.equal(probed.train(40).weights, plain.train(40).weights)
    assert probed.exchanges[0].counters.bytes_sent == plain.exchanges[0].counters.bytes_sent
    assert probed.train(240).corrections.any()


@pytest.mark.parametrize(
    ("name", "options", "is_on"),
    [
        ("persyn", {}, True),
        ("persyn", {"correction": False}, False),
        ("persyn", {"partition": None}, False),
        ("gossip", {"partition": {"name": "random"}}, False),
        ("gossip", {"partition": None, "correction": True}, True),
        ("async_mean", {"partition": {"name": "shares:by_author"}}, True),
        ("async_mean", {"knows_shares": False, "correction": True}, True),
        ("persyn", {"tau": 2, "compress": "none"}, False),
        ("persyn", {"tau": 2, "compress": "sign", "outer_momentum": 0.9}, False),
        ("persyn", {"tau": 2, "compress": "sign", "outer_momentum": 0.9, "correction": True}, True),
    ],
)
def test_it_follows_the_partition_unless_the_option_says_otherwise(name, options, is_on):
    ranks = Ranks(name, 2, lambda rank, *_: noise(rank), **options).train(8)
    assert torch.equal(ranks.given[0], noise(0)) != is_on


def test_a_published_exchange_refuses_it():
    config = validate_config({"exchange": {"name": "gossip", "compress": "none", "correction": True}})
    assert [problem.partition(":")[0] for problem in method_problems(config, 2)] == ["exchange.correction"]
