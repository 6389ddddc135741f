"""The measurement of the link, on simulated links with a clock of their own."""

from types import SimpleNamespace
from unittest.mock import Mock

import pytest
import torch

from structlearn.hpc.auto_exchange import choice
from structlearn.hpc.comm.torch_communicator import TorchCommunicator
from structlearn.hpc.config.exchange_choice.candidates import CANDIDATES, recommend_exchange
from structlearn.hpc.config.exchange_choice.throughput_model import Link, Workload


class ShapedLink:
    """Two ranks behind a token bucket. One message, by its number, is delayed by a tenth of a second."""

    size = 2

    def __init__(self, bandwidth, latency_s, burst, hiccup):
        self.bandwidth, self.latency_s, self.burst, self.hiccup = bandwidth, latency_s, burst, hiccup
        self.now, self.tokens, self.messages = 0.0, burst, 0

    def supports_device(self, device):
        return True

    def start_mean(self, values, label):
        self.messages += 1
        self.tokens -= values.nbytes
        self.now += 2 * self.latency_s + max(0, -self.tokens) / self.bandwidth + 0.1 * (self.messages == self.hiccup)
        self.tokens = max(0, self.tokens)
        return SimpleNamespace(wait=lambda: None)

    def start_max(self, value, label):
        self.now += self.latency_s
        return SimpleNamespace(wait=lambda: value)


@pytest.mark.parametrize("hiccup", [0, 2, 11])
@pytest.mark.parametrize(
    ("bandwidth", "latency_s", "burst"),
    [(3e5, 1e-4, 2**17), (6e5, 1e-4, 2**18), (25e6, 5e-5, 2**20), (12e6, 0.01, 0), (1e9, 2e-5, 0), (2e11, 5e-6, 0)],
)
def test_the_sustained_bandwidth_is_found_quickly(bandwidth, latency_s, burst, hiccup, monkeypatch):
    comm = ShapedLink(bandwidth, latency_s, burst, hiccup)
    monkeypatch.setattr(choice, "perf_counter", lambda: comm.now)
    link = choice.measure_link(comm, torch.device("cpu"))
    assert (link.bandwidth, link.latency_s) == pytest.approx((bandwidth, latency_s), rel=0.02)
    assert comm.now < 0.8  # on the simulated clock


def test_beside_nccl_gossip_is_judged_by_the_link_between_the_hosts(monkeypatch):
    host, nccl = ShapedLink(1e6, 1e-4, 0, 0), Link(5e-6, 2e11, 1e-5)
    comm = Mock(TorchCommunicator, host=host, size=2, has_channels=True, all_gather=lambda value, _: [value] * 2)
    monkeypatch.setattr(choice, "perf_counter", lambda: host.now)
    measure = choice.measure_link
    monkeypatch.setattr(choice, "measure_link", lambda ranks, device: nccl if ranks is comm else measure(ranks, device))
    monkeypatch.setattr(choice, "measure_workload", lambda *_: Workload(slowest=3, gpu=True))
    monkeypatch.setattr(choice, "measure_codecs", lambda *_: {})
    built = Mock(model=torch.nn.Linear(2, 2), training=Mock(cuts=Mock(final_fraction=1.0)))
    work, link = choice.measure(Mock(), built, Mock(), comm, list(CANDIDATES))
    assert link.for_strategy("gossip").bandwidth == pytest.approx(1e6, rel=0.02)
    assert link.for_strategy("persyn").bandwidth == nccl.bandwidth
    assert recommend_exchange(work, nccl, 2).first_fit.candidate.name == "async_mean"
    assert recommend_exchange(work, link, 2).first_fit.candidate.tau == 7  # half of the 13 steps of a message


def test_cuda_aware_mpi_carries_compressed_messages_through_the_host(monkeypatch):
    monkeypatch.setattr(choice, "measure_link", lambda _, device: device.type)
    assert choice.measure_detours(Mock(device_pointers=True)) == dict.fromkeys(
        ("gossip", "async_mean", "persyn"), "cpu"
    )
    assert choice.measure_detours(Mock(device_pointers=False)) == {}
