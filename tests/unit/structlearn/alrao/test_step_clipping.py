"""The bound on the step of a unit."""

import copy

import pytest
import torch
from torch import nn

from structlearn.alrao import SGD, Adam


def network() -> nn.Module:
    torch.manual_seed(0)
    return nn.Sequential(
        nn.Conv2d(2, 5, 3), nn.BatchNorm2d(5), nn.ReLU(), nn.Flatten(), nn.Linear(5 * 16, 7), nn.ReLU(), nn.Linear(7, 3)
    )


def step(net: nn.Module, optimizer: torch.optim.Optimizer) -> None:
    torch.manual_seed(1)
    optimizer.zero_grad()
    net(torch.randn(4, 2, 6, 6)).square().sum().backward()
    optimizer.step()


@pytest.mark.parametrize("kind", [SGD, Adam])
def test_no_layer_makes_longer_steps(kind: type[SGD]) -> None:
    free, clipped = network(), network()
    before = copy.deepcopy(clipped)
    optimizer = kind(free, lr_min=1e-4, lr_max=10, seed=3)
    step(free, optimizer)
    step(clipped, kind(clipped, lr_min=1e-4, lr_max=10, seed=3, clip_units=0.3))
    fell = 0
    for layer in ("0", "4", "6"):
        start, made, wanted = (net.get_submodule(layer) for net in (before, clipped, free))
        rates = optimizer.rates[layer]
        along = (wanted.weight - start.weight).flatten(1) / -rates[:, None]
        usual = along.square().sum(1).mean().sqrt()
        length = start.weight.flatten(1).square().sum(1).mean().sqrt().clamp(min=1.0)
        highest = 0.3 * length / along.shape[1] ** 0.5 / usual
        fell += int((rates > highest).sum())
        expected = -torch.minimum(rates, highest)
        torch.testing.assert_close(
            (made.weight - start.weight).flatten(1), along * expected[:, None], rtol=1e-3, atol=1e-6
        )
        slope = (wanted.bias - start.bias) / -rates
        torch.testing.assert_close(made.bias - start.bias, slope * expected, rtol=1e-3, atol=1e-6)
    assert 0 < fell < 15


def test_short_steps_keep_their_bits() -> None:
    free, clipped = network(), network()
    step(free, SGD(free, lr_max=1e-4))
    step(clipped, SGD(clipped, lr_max=1e-4, clip_units=0.3))
    assert all(torch.equal(*both) for both in zip(free.parameters(), clipped.parameters(), strict=True))


@pytest.mark.parametrize("kind", [SGD, Adam])
def test_a_unit_that_is_not_finite_spoils_no_other(kind: type[SGD]) -> None:
    net = network()
    optimizer = kind(net, clip_units=1.0)
    net(torch.randn(4, 2, 6, 6)).square().sum().backward()
    net[4].weight.grad[2, 1] = torch.nan
    optimizer.step()
    assert net[4].weight.isfinite().all(1).tolist() == [unit != 2 for unit in range(7)]
    assert all(each.isfinite().all() for name, each in net.named_parameters() if name != "4.weight")


def test_a_state_of_before_the_bound_is_loaded() -> None:
    net = network()
    optimizer = SGD(net, clip_units=0.3)
    state = copy.deepcopy(optimizer.state_dict())
    del state["param_groups"][0]["clip_units"]
    optimizer.load_state_dict(state)
    step(net, optimizer)
    assert optimizer.param_groups[0]["clip_units"] == 0.3


def test_the_bound_is_positive() -> None:
    with pytest.raises(ValueError, match="clip_units"):
        SGD(network(), clip_units=0.0)
