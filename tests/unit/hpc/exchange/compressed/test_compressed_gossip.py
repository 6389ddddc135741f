"""Compressed gossip among simulated ranks: one thread steps them in a seeded order, and none can wait."""

import random
from types import SimpleNamespace

import numpy as np
import pytest
import torch
from devices import ON_CUDA
from torch import nn

from structlearn.hpc.config.loading import validate_config
from structlearn.hpc.exchange import PauseSchedule, build_exchange
from structlearn.hpc.exchange.compressed import gossip
from structlearn.hpc.exchange.compressed.codecs import CODECS
from structlearn.hpc.exchange.compressed.gossip import OfferSchedule, neighbors_of
from structlearn.hpc.exchange.compressed.rounds import GossipPass, Outgoing, Rounds
from structlearn.hpc.exchange.messages import message_format
from structlearn.hpc.exchange.messages.flat_layout import CutTransform
from structlearn.hpc.exchange.messages.weight_parts import Part
from tests.support import channel

NUMEL = 500


class Ranks:
    def __init__(self, size, spread=0.0, **options):
        self.generator, self.draw, self.steps = torch.Generator().manual_seed(0), random.Random(0), [0] * size
        self.models = [nn.ParameterList([spread * self.noise()]) for _ in range(size)]
        section = {"name": "gossip", "rho": 1, "compress": "sign", "progress": "inline", "consensus_every": None}
        config = validate_config({"exchange": section | options})
        self.world = channel.World(size)

        def start(comm):
            exchange = build_exchange(config, comm, self.models[comm.rank], None, PauseSchedule(10**6, None, size))
            exchange.resume(0, 0)
            return exchange

        self.exchanges = channel.together(self.world, start)

    def noise(self):
        return torch.randn(NUMEL, generator=self.generator, dtype=torch.float64)

    @property
    def weights(self):
        return torch.stack([each[0].detach() for each in self.models])

    @property
    def spread(self):
        return float(self.weights.var(0, correction=0).mean().sqrt())

    def run(self, ticks, speeds=None, noise=0.0):
        """Return the sum of the ranks' own steps."""
        made = torch.zeros_like(self.models[0][0])
        for _ in range(ticks):
            for rank in self.draw.sample(range(len(self.models)), len(self.models)):
                if self.draw.random() < (speeds or {}).get(rank, 1):
                    made += (change := noise * self.noise()[: len(made)])
                    self.models[rank][0].detach().add_(change)
                    self.steps[rank] += 1
                    self.exchanges[rank].after_step(self.steps[rank])
                    if ON_CUDA:  # its thread would send the message as soon as that has left the device
                        torch.cuda.synchronize()
                        self.exchanges[rank]._transport.progress()
                else:
                    self.exchanges[rank]._transport.progress()  # as its thread would
        return made

    def quiesce(self):
        def drain(comm):
            exchange = self.exchanges[comm.rank]
            while exchange.check_pause(self.steps[comm.rank], requested=True) is None:
                exchange._transport.progress()
            exchange.quiesce()

        channel.together(self.world, drain)


@pytest.mark.parametrize(
    ("size", "options"), [(2, {}), (3, {"compress": "bf16"}), (7, {"compress": "int8", "rho": 0.4})]
)
def test_the_sum_of_the_weights_is_exact_and_every_message_arrives(size, options):
    ranks = Ranks(size, spread=1.0, **options)
    expected = ranks.weights.sum(0) + ranks.run(30, {0: 0.25}, noise=0.1)
    ranks.quiesce()
    torch.testing.assert_close(ranks.weights.sum(0), expected, rtol=0, atol=1e-12)
    counters = [each.counters for each in ranks.exchanges]
    assert sum(each.sent for each in counters) == sum(each.received for each in counters) > 5 * size
    assert [each.mass for each in counters] == [1 / size] * size


def test_after_a_cut_the_ranks_mix_the_remaining_weights_under_a_new_structure_version():
    ranks, kept = Ranks(2, spread=1.0, compress="bf16"), 200
    cut = CutTransform(SimpleNamespace(carry=lambda _, value: value[:kept].clone()), {})
    for model, exchange in zip(ranks.models, ranks.exchanges, strict=True):
        model[0] = nn.Parameter(cut.carry("0", model[0].detach()))
        exchange.restructure(cut)
    assert [each.structure_version for each in ranks.exchanges] == [1, 1]
    expected, spread = ranks.weights.sum(0), ranks.spread
    ranks.run(4)
    ranks.quiesce()
    torch.testing.assert_close(ranks.weights.sum(0), expected, rtol=0, atol=1e-12)
    assert ranks.spread < spread / 2


@pytest.mark.cpu
def test_the_length_of_the_chunks_changes_no_bit(monkeypatch):
    found = []
    for numel in (512, 256):
        monkeypatch.setattr("structlearn.hpc.exchange.messages.flat_weights.CPU_CHUNK_NUMEL", numel)
        ranks = Ranks(3, spread=1.0)
        ranks.run(10, noise=0.1)
        found.append(ranks.weights)
    assert torch.equal(*found)


def test_large_messages_share_one_buffer_on_the_device(monkeypatch):
    monkeypatch.setattr(message_format, "_needs_staging", lambda _device: True)
    monkeypatch.setattr(gossip, "MAX_MESSAGE_BYTES", 64)
    ranks = Ranks(3, spread=1.0, compress="int8")
    expected = ranks.weights.sum(0)
    ranks.run(15)
    ranks.quiesce()
    torch.testing.assert_close(ranks.weights.sum(0), expected, rtol=0, atol=1e-12)
    assert ranks.spread < 0.1
    transport = ranks.exchanges[0]._transport
    assert {each._staging.data_ptr() for each in ranks.exchanges[0]._inboxes} == {transport.outbox._staging.data_ptr()}


@pytest.mark.parametrize(("size", "peers"), [(2, "uniform"), (5, "ring"), (16, "uniform")])
def test_ranks_with_different_weights_come_to_agree(size, peers):
    ranks = Ranks(size, spread=1.0, peers=peers)
    ranks.run(100)
    assert ranks.spread < 0.02


@pytest.mark.parametrize("size", [16, pytest.param(64, marks=pytest.mark.slow)])
def test_noisy_ranks_of_unequal_speeds_stay_within_a_few_steps_of_each_other(size):
    ranks, speeds = Ranks(size), {rank: 0.25 + 0.75 * (rank % 4 > 0) for rank in range(size)}
    ranks.run(40, speeds, noise=1.0)
    early = ranks.spread
    ranks.run(40, speeds, noise=1.0)
    assert ranks.spread < min(1.15 * early, 3)  # without gossip it would be 8, and grow by 41 %


def test_the_others_keep_mixing_while_a_rank_stalls():
    ranks = Ranks(3, spread=1.0)
    ranks.run(120, {0: 0})
    assert (ranks.weights[1] - ranks.weights[2]).std() < 0.02
    ranks.run(80)
    assert ranks.spread < 0.02


@pytest.mark.parametrize("rho", [0.1, 0.5, 1])
def test_ranks_send_rho_messages_a_step(rho):
    ranks = Ranks(6, rho=rho)
    ranks.run(100, noise=1.0)
    sent = sum(each.counters.sent for each in ranks.exchanges)
    assert sent == pytest.approx(600 * rho, rel=0.1)
    assert sum(each.counters.bytes_sent for each in ranks.exchanges) == sent * (128 + 2 * 33)


@pytest.mark.parametrize(
    ("size", "gap"), [(2, 1), (3, 1), (4, 1), (5, 1), (9, 0.6), (16, 0.45), (64, 0.13), (99, 0.08)]
)
def test_the_graph_is_symmetric_has_at_most_four_neighbors_and_mixes(size, gap):
    graph = np.zeros((size, size))
    for rank in range(size):
        graph[rank, neighbors_of(rank, size, ring=False)] = 1
        assert set(neighbors_of(rank, size, ring=True)) == {(rank - 1) % size, (rank + 1) % size}
    assert (graph == graph.T).all()
    assert not graph.diagonal().any()
    assert (graph.sum(0) == min(4, size - 1)).all()
    assert 1 - np.linalg.eigvalsh(graph / graph.sum(0))[-2] >= gap


@pytest.mark.parametrize(("round_trip", "allowed"), [(2, 2), (3, 2), (4, 1), (20, 1)])
def test_two_offers_are_open_at_a_time_only_on_a_fast_link(round_trip, allowed):
    schedule, open_until, most = OfferSchedule([1, 2, 3, 4]), {}, []
    for step in range(300):
        for neighbor in [each for each, until in open_until.items() if until == step]:
            schedule.swapped(neighbor, open_until.pop(neighbor))
        if (neighbor := schedule.next_neighbor(step)) is not None:
            schedule.offered(neighbor, step)
            open_until[neighbor] = step + round_trip
        most.append(len(open_until))
    assert max(most[100:]) == allowed


def test_a_message_extrapolates_the_last_step():
    ranks = Ranks(2, compress="bf16")
    weights, exchange = ranks.models[0][0].detach(), ranks.exchanges[0]
    weights.add_(change := ranks.noise())
    exchange.after_step(1)
    sent = exchange._codec.decode(exchange._offers[1]).view(-1)[:NUMEL]
    torch.testing.assert_close(sent, (1 + gossip.LOOKAHEAD) * change.float(), rtol=0.01, atol=0)


def test_the_last_step_of_large_weights_is_measured_to_a_hundredth():
    codec, weights = CODECS["bf16"], torch.full((2, 256), 10.0)
    anchor, before_step, rows = weights.bfloat16(), torch.zeros_like(weights).bfloat16(), codec.encode(weights)
    work = GossipPass(anchor, before_step, [], Outgoing(anchor, rows, None), mixing=0.0, lookahead=64.0)
    for _ in range(3):
        weights.add_(0.001)
        Rounds(codec).gossip(Part(slice(0, 2), weights), work)
        step = (codec.decode(rows) - (weights - anchor)) / 64
        torch.testing.assert_close(step, torch.full_like(step, 0.001), rtol=0.01, atol=0)
