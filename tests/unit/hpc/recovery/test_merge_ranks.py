"""One network of many, against means by hand; and where in the epoch another number of ranks goes on."""

from copy import deepcopy
from types import SimpleNamespace
from typing import Any

import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st
from torch import nn

from structlearn.hpc import exchange
from structlearn.hpc.comm.single_process import SingleProcess
from structlearn.hpc.config.run_config import Config
from structlearn.hpc.config.sections.exchange import Downpour, Easgd, Gossip, NoExchange, PerSyn, Sync
from structlearn.hpc.exchange import PauseSchedule, push_sum, weights_and_buffers
from structlearn.hpc.exchange.downpour import DownpourStrategy
from structlearn.hpc.exchange.no_exchange import NoExchangeStrategy as NoneStrategy
from structlearn.hpc.files.checkpoints.manager import LoadedCheckpoint
from structlearn.hpc.methods.torch_state import split_state_dict
from structlearn.hpc.recovery.merge_ranks import load_consensus
from structlearn.hpc.recovery.resume import redistribute_steps
from structlearn.hpc.state.run_state import RunProgress
from structlearn.hpc.state.training_state import split_training_state
from structlearn.hpc.task.recurrent_state import RecurrentState
from structlearn.methods.ema import MovingAverage, ema
from structlearn.methods.method import Setting
from structlearn.training.core import TrainingCore

pytestmark = pytest.mark.placed

RANKS = 3
STRATEGIES = {
    "none": NoExchange(),
    "sync": Sync(),
    "persyn": PerSyn(tau=2),
    "gossip": Gossip(rho=0.5),
    "easgd in step": Easgd(tau=2, mode="sync"),
    "easgd": Easgd(tau=2),
    "downpour": Downpour(tau=2),
    "a master by itself": Easgd(tau=2, master="own"),
}
MASSES = [push_sum.INITIAL_WEIGHT // 2, push_sum.INITIAL_WEIGHT, 3 * push_sum.INITIAL_WEIGHT // 2]


def parts(seed: int, config: Any) -> tuple[nn.Module, torch.optim.Optimizer, exchange.Exchange]:
    """What a rank has made of the seed's random numbers: a network, its optimiser after a step, a strategy."""
    chance = torch.Generator().manual_seed(seed)
    model = nn.Sequential(nn.Linear(3, 4), nn.BatchNorm1d(4), nn.Linear(4, 2))
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.9)
    for parameter in model.parameters():
        parameter.grad = torch.rand(parameter.shape, generator=chance)
    optimizer.step()
    for value in weights_and_buffers(model):
        value.copy_(torch.rand(value.shape, generator=chance))
    model[1].num_batches_tracked.fill_(seed)
    return (
        model,
        optimizer,
        exchange.build_exchange(Config(exchange=config), SingleProcess(), model, optimizer, PauseSchedule(9, None, 1)),
    )


def momenta(optimizer: torch.optim.Optimizer) -> list[torch.Tensor]:
    return [state["momentum_buffer"] for state in optimizer.state.values()]


def mean(rows: list[list[torch.Tensor]], weights: list[float]) -> list[torch.Tensor]:
    columns = zip(*rows, strict=True)
    return [sum(w * v.double() for w, v in zip(weights, column, strict=True)).float() for column in columns]


def assert_same(found: list[torch.Tensor], expected: list[torch.Tensor]) -> None:
    for one, other in zip(found, expected, strict=True):
        torch.testing.assert_close(one, other, rtol=2e-7, atol=0)


@pytest.mark.parametrize("name", STRATEGIES)
def test_the_merged_network_is_what_the_ranks_stood_for(name):
    config = STRATEGIES[name]
    ranks = [parts(0 if name == "sync" else seed, config) for seed in range(RANKS)]
    centre = [value.flatten() for value in weights_and_buffers(parts(50, config)[0])]
    by_itself = name == "a master by itself"
    own: list[dict[str, Any]] = []
    for rank, (model, optimizer, strategy) in enumerate(ranks):
        if name == "sync":  # what each measures by itself
            model[1].running_mean.fill_(rank)
        parameters, buffers = split_state_dict(model)
        network = {"parameters": parameters, "optimizer": optimizer.state_dict()}
        if by_itself and rank == 0:
            network["optimizer"] = {**network["optimizer"], "state": {}}
        state = strategy.state_dict() | ({"masses": [MASSES[rank]]} if name == "gossip" else {})
        if name == "easgd in step":
            views = zip(centre, weights_and_buffers(model), strict=True)
            state["centre"] = [flat.view(value.shape) for flat, value in views]
        elif "centre" in state:
            state["centre"] = torch.cat(centre) if rank == 0 else None
        own.append({"network": network, "buffers": buffers, "exchange": state, "taken": 10 + rank})
    shared = {"network": own[0]["network"]} if name == "sync" else {}
    if name == "sync":
        own = [{key: value for key, value in state.items() if key != "network"} for state in own]

    model, optimizer, strategy = parts(99, config)
    loaded = LoadedCheckpoint(7, shared, None, RANKS, deepcopy(own).__getitem__)  # the optimizer keeps what is read
    assert load_consensus(loaded, model, optimizer, strategy) == 10 + 11 + 12

    weights = {"none": [1.0, 0.0, 0.0], "gossip": [1 / 6, 1 / 3, 1 / 2]}.get(name, [1 / 3] * 3)
    expected = mean([weights_and_buffers(model) for model, _, _ in ranks], weights)
    if "centre" in own[0]["exchange"]:
        expected = [flat.view(value.shape) for flat, value in zip(centre, expected, strict=True)]
    assert_same(weights_and_buffers(model), expected)
    if name == "sync":
        assert all(torch.equal(*pair) for pair in zip(model.parameters(), ranks[0][0].parameters(), strict=True))
    plain = {"none": [1.0, 0.0, 0.0]}.get(name, [0.0, 0.5, 0.5] if by_itself else [1 / 3] * 3)
    assert_same(momenta(optimizer), mean([momenta(optimizer) for _, optimizer, _ in ranks], plain))
    assert model[1].num_batches_tracked == (0 if name in {"none", "sync"} else RANKS - 1)


@pytest.mark.parametrize("name", STRATEGIES)
def test_the_merged_average_is_the_mean_of_the_ranks_averages(name):
    own, averages, shared = [], [], {}
    for rank in range(RANKS):
        model, optimizer, strategy = parts(0 if name == "sync" else rank, STRATEGIES[name])
        if name == "sync":
            model[1].running_mean.fill_(rank)
        training = TrainingCore(model, [ema(decay=0.9)], Setting())
        training.begin(optimizer)
        average = training.average
        average.steps = 0 if name == "a master by itself" and rank == 0 else 7 + rank
        of_all, of_rank = split_training_state(training, replicated=name == "sync")
        state = strategy.state_dict() | ({"masses": [MASSES[rank]]} if name == "gossip" else {})
        own.append({**of_rank, "exchange": state, "taken": average.steps})
        shared = shared or of_all
        averages.append(weights_and_buffers(model))
    model, optimizer, strategy = parts(99, STRATEGIES[name])
    merged = MovingAverage(model, 0.9)
    load_consensus(LoadedCheckpoint(7, shared, None, RANKS, own.__getitem__), model, optimizer, strategy, merged)
    weights = {"none": [1.0, 0.0, 0.0], "gossip": [1 / 6, 1 / 3, 1 / 2], "a master by itself": [0.0, 0.5, 0.5]}
    expected = mean(averages, weights.get(name, [1 / 3] * 3))
    assert_same(list(merged.values.values()), expected)
    merged.finalize(model)
    assert_same(weights_and_buffers(model), expected)
    assert merged.steps == (7 if name == "none" else 9)


@pytest.mark.parametrize("name", ["easgd in step", "easgd", "downpour"])
def test_one_rank_alone_stood_for_its_own_network(name):
    before, optimizer, strategy = parts(0, STRATEGIES[name])
    parameters, buffers = split_state_dict(before)
    network = {"parameters": parameters, "optimizer": optimizer.state_dict()}
    own = {"network": network, "buffers": buffers, "exchange": strategy.state_dict(), "taken": 5}
    model, optimizer, strategy = parts(1, STRATEGIES[name])
    assert load_consensus(LoadedCheckpoint(5, {}, None, 1, lambda _: own), model, optimizer, strategy) == 5
    assert all(
        torch.equal(*pair) for pair in zip(model.state_dict().values(), before.state_dict().values(), strict=True)
    )


def shared_out(strategy: Any, steps: int, epoch: int, total: int, before: int) -> Any:
    state = SimpleNamespace(
        progress=RunProgress(epoch=epoch), steps_per_epoch=steps, recurrent_state=RecurrentState(None)
    )
    redistribute_steps(state, SimpleNamespace(comm=strategy.comm, exchange=strategy, config=Config()), total, before)
    return state


WORLDS = {
    "epoch": st.integers(0, 5),
    "before": st.integers(1, 100),
    "within": st.integers(0, 99),
    "steps": st.integers(1, 50),
    "ranks": st.integers(2, 9),
}


@given(**WORLDS)
def test_ranks_in_step_go_on_at_a_step_of_the_same_epoch(epoch, before, within, steps, ranks):
    within %= before
    strategy = NoneStrategy.__new__(NoneStrategy)
    strategy.comm, strategy.num_workers = SimpleNamespace(size=ranks), ranks
    state = shared_out(strategy, steps, epoch, epoch * before + within, before)
    assert state.local_steps == state.progress.step == epoch * steps + steps * within // before < (epoch + 1) * steps


@given(**WORLDS, own=st.booleans())
def test_ranks_at_their_own_speed_go_on_with_the_same_part_of_the_epoch(epoch, before, within, steps, ranks, own):
    workers, taken = ranks - own, []
    for rank in range(ranks):
        strategy = DownpourStrategy.__new__(DownpourStrategy)
        strategy.comm = SimpleNamespace(rank=rank, size=ranks)
        strategy.num_workers, strategy.is_worker = workers, rank >= own
        taken.append(shared_out(strategy, steps, epoch, epoch * before + within, before).local_steps)
    assert sum(taken) == workers * steps * (epoch * before + within) // before
    assert max(taken) - min(taken[own:]) <= 1
    assert not (own and taken[0])
