"""`auto` takes a factor on its rates from the exchange, and follows when the ranks change."""

import copy
import math

import pytest
import torch
from torch import nn

import structlearn
from structlearn import methods as m
from structlearn.hpc.config.loading import validate_config
from structlearn.hpc.exchange import PauseSchedule, build_exchange
from structlearn.hpc.exchange.exchange_replicas import ExchangeReplicas
from structlearn.hpc.exchange.gossip_mixing import mixing_steps_of_distances, mixing_steps_of_matrix
from structlearn.schedule_free.rank_factor import choose_rank_factor
from structlearn.training.weight_knobs import find_weight_knobs
from tests.support import channel

TOKENS = torch.arange(8)


def replicas_of(size, name="persyn", **options):
    """Return the ranks as the first one sees them. The others never answer, so no step may wait for them."""
    model, comm = nn.Linear(4, 4), channel.Rank(channel.World(size), 0)
    config = validate_config({"exchange": {"name": name, **options}})
    optimizer = torch.optim.SGD(model.parameters())
    return ExchangeReplicas(build_exchange(config, comm, model, optimizer, PauseSchedule(100, None, size)))


class Rank:
    def __init__(self, size, **options):
        torch.manual_seed(0)
        self.run = structlearn.prepare(nn.Sequential(nn.Embedding(900, 24), nn.Linear(24, 24)), m.auto(**options))
        self.model, self.optimizer, self.messages = self.run.model, self.run.optimizer(), []
        self.connect(size)

    def connect(self, size):
        self.run.rate_control.connect(replicas_of(size), lambda _, text: self.messages.append(text))
        return self

    def train(self, steps=1, loss_scale=1.0):
        for _ in range(steps):
            self.optimizer.zero_grad()
            (loss_scale * self.model(TOKENS).square().mean()).backward()
            self.optimizer.step()
        return self

    def load(self, other):
        self.run.load_state_dict(copy.deepcopy(other.run.state_dict()))
        return self

    @property
    def rate(self):
        return self.run.learning_rate


@pytest.mark.parametrize(
    ("exchange", "factor"),
    [
        ({"name": "async_mean"}, 4),
        ({"name": "persyn"}, 4),
        ({"name": "persyn", "tau": 32}, 1.4),
        ({"name": "persyn", "rate": 0.01}, 1),
        ({"name": "persyn", "tau": 2, "outer_momentum": 0.9}, 1),
        ({"name": "gossip"}, 2.9),
        ({"name": "gossip", "peers": "ring"}, 2.2),
        ({"name": "gossip", "rho": 0.125}, 1.4),
        ({"name": "gossip", "rho": 0.25, "slices": 2}, 1.4),
        ({"name": "gossip", "rho": 0.125, "peers": "ring"}, 1),
        ({"name": "none"}, 1),
        ({"name": "sync"}, 1),
        ({"name": "easgd", "tau": 1}, 1),
        ({"name": "downpour", "tau": 1}, 1),
    ],
    ids=str,
)
def test_the_factor_of_16_ranks_falls_with_slower_mixing(exchange, factor):
    assert choose_rank_factor(replicas_of(16, **exchange), None).value == pytest.approx(factor, abs=0.07)


def test_a_ring_mixes_alike_as_distances_and_as_a_matrix():
    expected = pytest.approx(4 / 0.5 * (11 + 1) / 6)
    assert mixing_steps_of_distances([1], 11, 0.5) == expected
    assert mixing_steps_of_matrix(torch.eye(11).roll(1, 1).tolist(), 0.5) == expected


def test_the_rate_and_the_rows_grow_with_the_ranks_and_the_account_says_so():
    one, many = Rank(1).train(), Rank(16).train()
    assert many.rate == pytest.approx(4 * one.rate)
    assert [rank.optimizer.describe_step(rank.model[1].weight) for rank in (one, many)] == ["Adam", "matrix"]
    (message,) = many.messages
    assert "a factor of 4, because 16 ranks" in message
    assert "for 128 rows" in many.optimizer.explain()
    assert "ranks" not in one.messages[0]


@pytest.mark.parametrize("decay", [None, 0.5])
def test_weights_decay_as_fast_as_on_one_rank(decay):
    one, many = (Rank(size, weight_decay=decay).train(8, loss_scale=0.0) for size in (1, 16))
    assert one.model[1].weight.norm() < 0.9995 * Rank(1).model[1].weight.norm()
    torch.testing.assert_close(many.model.state_dict(), one.model.state_dict(), rtol=1e-5, atol=0)


def test_automatic_weight_decay_measures_the_decay_that_acts():
    ranks = [Rank(size, weight_decay="auto", pretrained=True).train() for size in (1, 16)]
    one, many = (find_weight_knobs([], rank.optimizer)[0].measure() for rank in ranks)
    assert many == pytest.approx(one / 4, rel=0.01)


@pytest.mark.parametrize("size", [1, 4, 64])
def test_declared_ranks_replace_those_of_the_exchange(size):
    assert Rank(16, averaged_ranks=size).train(3).model[1].weight.equal(Rank(size).train(3).model[1].weight)


def test_opponents_get_no_factor():
    many, one = (Rank(ranks, adversarial=True).train(3) for ranks in (16, 1))
    assert many.model[1].weight.equal(one.model[1].weight)


def test_a_resume_on_as_many_ranks_is_exact_and_silent():
    first = Rank(16).train(6)
    resumed = Rank(16).load(first).train(3)
    assert resumed.model[1].weight.equal(first.train(3).model[1].weight)
    assert not resumed.messages


@pytest.mark.parametrize("size", [1, 9, 64])
def test_the_factor_follows_a_resume_and_a_change_of_the_ranks(size):
    first = Rank(16).train()
    expected = first.rate * math.sqrt(size / 16)
    for rank in (Rank(size).load(first), first.connect(size)):
        assert rank.train().rate == pytest.approx(expected, rel=1e-3)
        assert f"the learning rate is {expected:.2g} from now on" in rank.messages[-1]


def test_a_recovery_lowers_the_rate_with_its_factor():
    rank = Rank(16).train()
    before = rank.rate
    rank.run.rate_control.recover()
    assert rank.train().rate == pytest.approx(before / 3, rel=1e-3)
