"""The experiment on many ranks has a baseline that is all-reduce, and a simulation that keeps its times."""

import time
from functools import partial

import numpy as np
import pytest
import torch

from experiments.methods.many_ranks.host_lead import Host, train_with_lead
from experiments.methods.many_ranks.plan import Results, Run
from experiments.methods.many_ranks.simulation import PACE_S, simulate
from experiments.methods.many_ranks.training import train_baseline, train_rank

RUN = Run("cnn", ranks=4, rate=0.1, steps=8)


@pytest.fixture
def splits():
    return dict.fromkeys(["train", "valid", "test"], (torch.randn(64, 768), torch.randint(10, (64,))))


def simulated(run, splits):
    return simulate(partial(train_rank, run, splits, PACE_S), run.ranks, delay=0.1, limit=200)[0]


def test_the_baseline_computes_what_all_reduce_computes(splits):
    on_ranks = simulated(RUN, splits)
    assert train_baseline(RUN, splits)["test_loss"] == pytest.approx(on_ranks["test_loss"], abs=2e-4)
    assert on_ranks["bytes_fraction"] == 1


@pytest.mark.parametrize("side", ["async_mean", "gossip", "local_sgd"])
def test_a_simulated_run_is_repeatable_and_sees_the_samples_of_all_reduce(side, splits):
    run = RUN._replace(side=side, slow=True)
    row = simulated(run, splits)
    assert row == simulated(run, splits)
    assert run.steps <= row["steps_made"] <= run.steps + 1


def test_a_device_clock_changes_a_run_only_through_an_unbounded_lead(splits):
    run = RUN._replace(side="async_mean", delay=0.1)
    level = train_with_lead(run, splits, Host(0, bounded=False))
    assert level["test_loss"] == simulated(run, splits)["test_loss"]
    bounded, ahead = (train_with_lead(run, splits, Host(1, bounded)) for bounded in (True, False))
    assert bounded["steps_per_round"] < 1.5 < ahead["steps_per_round"]


def test_a_simulated_message_arrives_after_its_delay():
    def program(comm):
        channel, inbox = comm.open_channel(threaded=False), np.zeros(1, np.uint8)
        channel.send(np.array([7 + comm.rank], np.uint8), 1 - comm.rank)
        request = channel.receive(inbox)
        time.sleep(1.9 * PACE_S)
        is_early = request.done()
        time.sleep(0.2 * PACE_S)
        return is_early, request.done(), inbox[0]

    assert simulate(program, 2, delay=2, limit=3) == [(False, True, 8), (False, True, 7)]


def test_two_writers_see_each_others_runs(tmp_path):
    first, second = Results(tmp_path), Results(tmp_path)
    first.add(Run("cnn", 4, 0.1), {"valid_loss": 2.0})
    second.add(Run("cnn", 4, 0.2, lookahead=2), {"valid_loss": 1.0})
    assert first.best_baseline("cnn", 4) == Run("cnn", 4, 0.2, lookahead=2)
