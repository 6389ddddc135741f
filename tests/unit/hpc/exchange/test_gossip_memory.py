"""Gossip and means of a model that is larger than the limit of a message: what is allocated, sent and conserved."""

import copy
import time
from types import SimpleNamespace

import pytest
import torch
from torch import nn

from structlearn.hpc import exchange
from structlearn.hpc.comm import coalesce, flat_buffer
from structlearn.hpc.comm.single_process import SingleProcess
from structlearn.hpc.config.run_config import Config
from structlearn.hpc.config.sections.exchange import Gossip, NoExchange, PerSyn
from structlearn.hpc.exchange import gossip, push_sum
from structlearn.hpc.exchange.messages import message_format
from structlearn.hpc.exchange.messages.exchanged_tensors import weights_and_buffers
from structlearn.hpc.exchange.messages.flat_layout import tensors_by_key
from structlearn.hpc.exchange.messages.slices import slice_views, split_slices, tensor_aligned_ends
from structlearn.hpc.recovery.merge_ranks import WeightedMean
from structlearn.schedule_free import ScheduleFreeAdamW
from tests.support import channel
from tests.support.channel import World, together
from tests.support.gossip_ranks import NEVER, Net, Run, bits

GIB = 2**30
NUMEL = 81
"""Of ``Net``."""


@pytest.fixture
def small_messages(monkeypatch):
    """``Net`` takes several messages, and the CPU stands for a device: values pass through a staging buffer."""
    monkeypatch.setattr(gossip, "MAX_MESSAGE_BYTES", 64)
    monkeypatch.setattr(message_format, "_needs_staging", lambda _device: True)


@pytest.mark.cpu("it mocks the buffers, and meta stands for the device")
@pytest.mark.parametrize("shrinks", [False, True])
@pytest.mark.parametrize(("rho", "payload"), [(0.01, "float32"), (0.1, "float32"), (1, "float32"), (1, "int8")])
def test_a_billion_parameters_with_leads_take_at_most_a_gib_of_pinned_and_of_device_memory(
    rho, payload, shrinks, monkeypatch
):
    with torch.device("meta"):
        model = nn.Sequential(*(nn.Linear(4096, 4096, bias=False) for _ in range(60)))
    on_host, on_device, get = [], {}, message_format.Workspace.get

    def host_buffer(capacity, *, pinned):
        on_host.append(capacity)
        return SimpleNamespace(payload=torch.empty(capacity, dtype=torch.uint8, device="meta"))

    def counted(self, *args):
        tensor = get(self, *args)
        on_device[self, tensor.dtype] = tensor.untyped_storage().nbytes()
        return tensor

    monkeypatch.setattr(message_format, "HostBuffer", host_buffer)
    monkeypatch.setattr(message_format.Workspace, "get", counted)
    monkeypatch.setattr(gossip.GossipStrategy, "_untrained_tensors", lambda _self: frozenset())  # by address
    comm = channel.Rank(World(2), 0)
    strategy = gossip.GossipStrategy(
        comm, model, ScheduleFreeAdamW(model.parameters()), Gossip(rho=rho, payload=payload, consensus_every=None),
        exchange.PauseSchedule(1, None, 2), seed=0, deadline_s=1, shrinks=shrinks,
    )  # fmt: skip
    strategy._open_transport(SimpleNamespace(channel=None, world_size=2, deadline_s=1, decide_pause=None, threaded=0))
    messages = strategy._outboxes + strategy._inboxes
    pinned = [size for size, message in zip(on_host, messages, strict=True) if message._workspace is None]
    per_copy = 8 * 60 * 4096**2 // (4 if payload == "int8" else 1)
    assert len(pinned) == 3
    assert max(pinned) + 128 <= GIB / 4
    assert sum(on_device.values()) <= 1.01 * GIB
    assert 2.9 * rho * per_copy <= sum(on_host) <= 3.1 * rho * per_copy + GIB


@pytest.mark.usefixtures("small_messages")
@pytest.mark.parametrize(
    "keys", [{"rho": 1.0}, {"rho": 0.3, "slices": 2, "progress": "thread"}, {"rho": 0.1, "momentum": "mix"}]
)
def test_split_slices_conserve_the_mass_and_the_mean(keys):
    def body(comm):
        run = Run(comm, 30, **keys)
        before = run.mean()
        for _ in range(2):
            run.until_pause(lambda: 0.0005 * comm.rank)
            run.check()
            run.restart()
        assert len(run.exchange.push_sum_weights) >= 6
        torch.testing.assert_close(run.mean(), before, rtol=0, atol=1e-5)
        run.exchange.close()
        return run.exchange.counters.received

    assert sum(together(World(3, delay_s=0.001), body)) > 0


@pytest.mark.usefixtures("small_messages")
@pytest.mark.parametrize(("rho", "payload"), [(1.0, "float32"), (0.4, "float32"), (0.1, "float32"), (1.0, "int8")])
def test_rho_is_the_fraction_of_the_model_that_is_sent_in_a_step(rho, payload):
    steps = 60

    def body(comm):
        run = Run(comm, rho=rho, payload=payload)
        before = run.mean()
        run.exchange.resume(0, 0)
        for _ in range(steps):
            run.step()
            for _ in range(2):  # a link that delivers within a step
                comm.barrier("step")
                run.exchange._transport.progress()
        counters = copy.copy(run.exchange.counters)
        while run.step(requested=True) is None:
            time.sleep(0.001)
        run.exchange.quiesce()
        torch.testing.assert_close(run.mean(), before, rtol=0, atol=0.1 if payload == "int8" else 1e-5)
        torch.testing.assert_close(
            weights_and_buffers(run.model)[0].flatten().double(), run.mean()[:35], atol=0.05, rtol=0
        )
        run.exchange.close()
        return counters, len(run.exchange.push_sum_weights)

    for counters, slices in together(World(2), body):
        assert counters.skipped == 0
        assert counters.sent / slices / steps == pytest.approx(rho, abs=0.03)


def test_a_checkpoint_with_whole_messages_keeps_them_and_can_be_merged(monkeypatch):
    def body(comm):
        # If both ranks sent, their weights could end equal, depending on the order of the threads.
        run = Run(comm, 10, slices=2, rho=1e-9 if comm.rank else 1.0)
        run.until_pause()
        run.exchange.close()
        return run, run.exchange.state_dict(), run.mean()

    runs, states, (expected, _) = zip(*together(World(2), body), strict=True)
    monkeypatch.setattr(gossip, "MAX_MESSAGE_BYTES", 64)
    fresh = Run(SingleProcess(), slices=2)
    assert len(fresh.exchange.push_sum_weights) == 6
    values = weights_and_buffers(fresh.model)
    shares = {rank: fresh.exchange.consensus_weights(state, rank, 2) for rank, state in enumerate(states)}
    mean = WeightedMean(fresh.model, shares, fresh.exchange)
    for (name, _), value in tensors_by_key(fresh.model).items():
        mean.load_into(value, name, [run.model.state_dict()[name] for run in runs])
    torch.testing.assert_close(torch.cat([each.reshape(-1) for each in values]), expected.float())
    fresh.exchange.load_state_dict(states[0])
    assert fresh.exchange.state_dict() == states[0]
    assert fresh.exchange.push_sum_weights != [push_sum.INITIAL_WEIGHT] * 2


def test_aligned_slices_are_split_between_tensors():
    values = [torch.zeros(size) for size in (3, 3, 3, 20, 0, 4, 4, 1)]
    ends, origins = split_slices(values, tensor_aligned_ends(values, 2), 8)
    assert [sum(map(len, part)) for part in slice_views(values, ends)] == [6, 3, 20, 8, 1]
    assert origins == [0, 0, 1, 1, 1]
    assert split_slices(values, [3, 8], 100) == ([3, 8], [0, 1])


@pytest.mark.parametrize("section", [PerSyn(tau=1), NoExchange(), Gossip(rho=NEVER)])
def test_means_and_the_consensus_go_through_a_buffer_of_limited_size_with_the_same_bits(section, monkeypatch):
    sizes, init = [], flat_buffer.FlatBuffer.__init__

    def counted(self, *args, **options):
        init(self, *args, **options)
        sizes.append(self.flat.numel())

    def body(comm):
        model = Net(comm.rank)
        optimizer, schedule = torch.optim.SGD(model.parameters()), exchange.PauseSchedule(9, None, 3)
        strategy = exchange.build_exchange(Config(exchange=section), comm, model, optimizer, schedule)
        with strategy.consensus():
            consensus = bits(model)
        if isinstance(section, PerSyn):
            strategy.after_step(1)
        return consensus, bits(model), strategy.counters.bytes_sent

    monkeypatch.setattr(flat_buffer.FlatBuffer, "__init__", counted)
    whole = together(World(3), body)
    assert max(sizes) == NUMEL
    sizes.clear()
    monkeypatch.setattr(coalesce, "MAX_PACKED_NUMEL", 6)
    torch.testing.assert_close(together(World(3), body), whole, rtol=0, atol=0)
    assert max(sizes) <= 6
