"""Asynchronous exchanges count the steps of their rounds, and warn of a slow network, but not of slow ranks."""

import pytest

from structlearn.hpc.exchange import asynchronous_base
from tests.support.stepped_ranks import NAMES, SteppedRanks


@pytest.fixture(autouse=True)
def _judge_early(monkeypatch):
    monkeypatch.setattr(asynchronous_base, "MIN_JUDGED_STEPS", 10)


def train(ranks, rounds, steps_per_round):
    for _ in range(rounds):
        for _ in range(steps_per_round):
            ranks.step()
        ranks.deliver()


@pytest.mark.parametrize("name", NAMES)
@pytest.mark.parametrize(("rounds", "length", "warns"), [(12, 1, False), (2, 6, True), (1, 6, False), (1, 12, True)])
def test_a_round_lasts_until_the_network_delivers_and_enough_long_ones_warn(name, rounds, length, warns):
    ranks = SteppedRanks(name)
    train(ranks, rounds, length)
    assert ranks.steps_per_round() == [length, length]
    first, second = ranks.warnings()
    assert first == second
    assert bool(first) == warns


@pytest.mark.parametrize("name", NAMES)
def test_a_slow_rank_causes_no_warning(name):
    ranks = SteppedRanks(name)
    for step in range(32):
        ranks.step([0] if step % 8 else [0, 1])
        ranks.deliver()
    assert ranks.steps_per_round()[1] == 1
    assert ranks.warnings() == [None, None]


def test_a_slow_rank_that_only_replies_causes_no_warning():
    ranks = SteppedRanks("compressed gossip")
    for step in range(1, 33):
        ranks.step([0] if step % 8 else [0, 1])
        ranks.deliver()
    assert ranks.steps_per_round()[0] == 8
    assert not ranks.exchanges[1].counters.rounds
    assert ranks.warnings() == [None, None]


def test_rare_requests_may_take_long():
    ranks = SteppedRanks("easgd", tau=7)
    train(ranks, 1, 6)
    train(ranks, 3, 7)
    assert ranks.steps_per_round() == [7, 7]
    assert ranks.warnings() == [None, None]


def test_the_worker_beside_the_server_does_not_hide_a_slow_network():
    ranks = SteppedRanks("easgd")
    ranks.world.held.add((1, 0))
    train(ranks, 12, 1)
    assert ranks.steps_per_round() == [1, 12]
    assert all(ranks.warnings())


def test_a_state_from_before_rounds_were_counted_loads():
    ranks = SteppedRanks("async_mean")
    old = {"sent": 5, "received": 6, "skipped": 7, "bytes_sent": 8, "mass": 0.5, "seconds_blocked": 0.25}
    ranks.exchanges[0].load_state_dict({"counters": old})
    assert ranks.exchanges[0].counters.as_row() == old
    train(ranks, 2, 3)
    assert ranks.exchanges[0].counters.as_row()["steps_per_round"] == 3
