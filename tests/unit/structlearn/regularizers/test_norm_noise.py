"""Noise behind BatchNorms: its distribution, and where it does not act."""

import pytest
import torch
from devices import rng_state, set_rng_state
from torch import nn

from structlearn.regularizers import NormNoise


def test_each_unit_draws_its_means_and_each_sample_its_own_shift_and_scale_around_them():
    """The normalised map is -1 and 1, so that its two positions show shift and scale."""
    torch.manual_seed(0)
    net, x = nn.BatchNorm1d(500, eps=1e-12), torch.tensor([-1.0, 1.0]).expand(400, 500, 2)
    NormNoise(net)
    low, high = net(x).detach().unbind(-1)
    shift, scale = (high + low) / 2, (high - low) / 2
    for means, (least, most) in ((shift.mean(0), (-0.5, 0.5)), (scale.mean(0), (1.0, 1.25))):
        torch.testing.assert_close(means.sort().values, torch.linspace(least, most, 500), rtol=0, atol=0.05)
    assert float(shift.std(0).mean()) == pytest.approx(0.1 / 3**0.5, rel=0.01)
    assert float(scale.std(0).mean()) == pytest.approx(0.1, rel=0.01)
    assert (net(x).mean((0, 2)) - shift.mean(0)).abs().mean() > 0.25, "the next step has other means"


def test_it_follows_torchs_random_state_and_acts_only_while_the_network_learns():
    torch.manual_seed(0)
    net, x = nn.BatchNorm2d(3, track_running_stats=False), torch.randn(4, 3, 2, 2)
    plain = net(x)
    noise, state = NormNoise(net), rng_state()
    first = net(x)
    set_rng_state(state)
    assert torch.equal(net(x), first)
    assert not torch.allclose(first, plain)
    with torch.no_grad():
        assert torch.equal(net(x), plain)
    assert torch.equal(net.eval()(x), plain)
    noise.remove()
    assert torch.equal(net.train()(x), plain)


def test_mistakes_are_told():
    with pytest.raises(ValueError, match="this model has none"):
        NormNoise(nn.LayerNorm(3))
    net = nn.BatchNorm1d(3)
    with pytest.raises(ValueError, match="scale must be at least 1"):
        NormNoise(net, scale=0.5)
    NormNoise(net)
    with pytest.raises(ValueError, match="attach it once"):
        NormNoise(net)
