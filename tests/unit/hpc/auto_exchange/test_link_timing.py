"""The measurement of the link, on simulated links with a clock of their own."""

from types import SimpleNamespace

import pytest
import torch

from structlearn.hpc.auto_exchange import link_timing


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
    monkeypatch.setattr(link_timing, "perf_counter", lambda: comm.now)
    link = link_timing.measure_link(comm, torch.device("cpu"))
    assert (link.bandwidth, link.latency_s) == pytest.approx((bandwidth, latency_s), rel=0.02)
    assert comm.now < 0.8  # on the simulated clock
