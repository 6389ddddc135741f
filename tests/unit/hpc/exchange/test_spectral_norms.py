"""An exchange that changes a rank's weights also updates spectral norm's vectors, before the next forward pass."""

import threading
import time

import pytest
import torch
from torch import nn
from torch.nn.utils.parametrizations import spectral_norm

from structlearn.hpc.config.loading import validate_config
from structlearn.hpc.exchange import PauseSchedule, build_exchange
from tests.support import channel

RANKS, STEPS = 2, 12
SECTIONS = {
    "local_sgd": {"name": "persyn", "tau": 2, "compress": "none"},
    "compressed local_sgd": {"name": "persyn", "tau": 2, "compress": "int8"},
    "easgd in step": {"name": "easgd", "tau": 2, "mode": "sync"},
    "easgd": {"name": "easgd", "tau": 2},
    "downpour": {"name": "downpour", "tau": 2},
    "gossip": {"name": "gossip", "rho": 1.0, "compress": "none", "progress": "inline"},
    "compressed gossip": {"name": "gossip", "rho": 1.0, "compress": "int8", "progress": "inline"},
    "async_mean": {"name": "async_mean", "progress": "inline"},
}


def ratio_after_15_iterations(weight, start):
    """Return what power iteration from a left vector gives, over the true singular value, in closed form."""
    vectors, values, _ = torch.linalg.svd(weight.detach().double(), full_matrices=False)
    shares, relative = (vectors.T @ start.double()) ** 2, values / values[0]
    return ((shares @ relative**60) / (shares @ relative**58)).sqrt().item()


@pytest.mark.cpu("the ranks are threads that do not wait for a device")
@pytest.mark.parametrize("name", SECTIONS)
def test_mixed_weights_are_divided_by_their_largest_singular_value(name):
    config = validate_config({"exchange": SECTIONS[name]})
    layers = [spectral_norm(nn.Linear(6, 4, bias=False)) for _ in range(RANKS)]
    layers[1].load_state_dict(layers[0].state_dict())
    gradients = torch.randn(RANKS, STEPS, 4, 1) * torch.randn(RANKS, STEPS, 1, 6)
    barrier = threading.Barrier(RANKS, timeout=channel.PATIENCE_S)
    deadline = time.monotonic() + channel.PATIENCE_S

    def train(comm):
        """Return the estimate over the true singular value and its closed form, after each step that mixed weights."""
        layer = layers[comm.rank]
        weight, norm = layer.parametrizations.weight.original, layer.parametrizations.weight[0]
        optimizer = torch.optim.SGD([weight], lr=1.0)
        exchange = build_exchange(config, comm, layer, optimizer, PauseSchedule(10**6, None, RANKS))
        exchange.resume(0, 0)
        ratios, step = [], 0
        while step < STEPS or not any(comm.all_gather(bool(ratios), "ask whether any weights were mixed")):
            assert time.monotonic() < deadline, "no message has come"
            weight.grad = gradients[comm.rank, step % STEPS].clone()
            step += 1
            exchange.after_backward()
            optimizer.step()
            unmixed, start = weight.detach().clone(), norm._u.clone()
            barrier.wait()
            exchange.after_step(step)
            if not torch.allclose(weight, unmixed, atol=1e-4):
                ratio = (norm._u @ weight @ norm._v / torch.linalg.matrix_norm(weight, 2)).item()
                ratios.append((ratio, ratio_after_15_iterations(weight, start)))
        while exchange.check_pause(step, requested=True) is None:
            step += 1
            exchange.after_step(step)
        exchange.quiesce()
        exchange.close()
        return ratios

    ratios = [ratio for of_rank in channel.together(channel.World(RANKS), train) for ratio in of_rank]
    assert ratios
    for ratio, closed_form in ratios:
        # The threads' timing decides the weights, so the old vector can be nearly orthogonal to the new one.
        expected = pytest.approx(closed_form, abs=1e-3) if closed_form < 0.901 else pytest.approx(1.0, abs=0.1)
        assert ratio == expected
